"""Decodes the record batches of a fetch response into blocks. Does no I/O."""
