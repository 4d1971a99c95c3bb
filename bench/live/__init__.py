"""Shared code for benchmarks that use a real broker and Spark.

`cluster` starts both, and `load` publishes and receives events in worker processes. `progress`, `memory` and `stamps`
collect the results.
"""
