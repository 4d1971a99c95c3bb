"""A column name that the driver needs without importing the workers' code."""

FIGURES = "figures"
"""An extra output column with the statistics of the trigger's batches as JSON. It is empty except in the first row."""
