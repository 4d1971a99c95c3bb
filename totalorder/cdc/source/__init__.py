"""Reads the catalog of a source database, and finds what would not replicate exactly."""
