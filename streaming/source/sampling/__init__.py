"""Samples the end offsets of all event partitions every few milliseconds.

The samples divide a batch into slices, which puts a cause before its effect. `sampler` sends the requests, `policy`
and `interval` decide what counts as a sample and when the next one is due, and `buffer` keeps them for the planner.
"""
