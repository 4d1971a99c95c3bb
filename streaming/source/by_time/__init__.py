"""Splits a large range of offsets by time. The sampler divides a large sample in this way, and the planner a backlog.

`splitter` is the entry point. It runs a `search` with Kafka's lookup of offsets by timestamp, and a `scan` of the
partitions in which a wrong timestamp misleads that lookup. Only `lookups` does I/O (ADR 75).
"""
