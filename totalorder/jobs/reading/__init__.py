"""Reads exact offset ranges of event partitions into columns.

`task` reads a plan through a pooled `reader`, and packs the result as chunks. Values are reduced to a checksum, so
Spark never moves them.
"""
