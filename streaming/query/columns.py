"""A column name that the driver needs without importing the workers' code."""

FIGURES = "figures"
"""An extra output column with the batch statistics as JSON. It is set in one row of shard 0 and empty elsewhere."""
