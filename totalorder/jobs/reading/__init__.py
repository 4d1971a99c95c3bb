"""Reads exact offset ranges of event partitions into columns.

`task` reads a plan through a pooled reader (`native`, or `fallback` in plain Python), verifies the topic ids
afterwards, and packs the result as chunks. Values are reduced to a checksum, so Spark never moves them.
"""
