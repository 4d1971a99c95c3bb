"""The columns of the operator's output, which is one row for each trigger."""

FIGURES = "figures"
"""The statistics of the trigger's batches, as JSON."""
JOBS = "jobs"
"""The stamping jobs of a trigger of several cuts. It is null for a lone cut."""
OUTPUT = f"{FIGURES} string, {JOBS} binary"
