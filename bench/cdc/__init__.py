"""The benchmark of change data capture."""
