"""Samples the end offsets of all event partitions every few milliseconds.

The samples divide a batch into slices, which puts a cause before its effect. `sampler` sends each `route` over
its `connections`. `policy` and `growth` decide what counts as a sample, and `interval` when the next one is due.
`slice_writer` appends the samples to the slice log, and `division` splits large ones.
"""
