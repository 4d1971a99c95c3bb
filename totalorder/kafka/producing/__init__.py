"""Writes whole record batches in transactions, without a library call for each record (docs/adr/0051)."""
