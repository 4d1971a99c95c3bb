"""A PySpark data source that decides where each batch ends and reads its records. It replaces Spark's Kafka source.

A thread in a long-lived process on the driver's machine keeps sampling the end offsets of all partitions and appends
them to the slice log (`sampling`). `slice_feed` reads that log back, and the `planner` turns the slices since the
previous batch into a cut: the batch's end offsets and the slices within it. Spark writes the cut to its write-ahead
log, and the workers read exactly those offset ranges (`reading`). See "The cut" in docs/internals/protocol.md.

In identifiers and settings, a "look" is an offset sample and a "source" is one Kafka partition. An "index" refers to
the list of all partitions. A "place" is the (topic number, partition) by which the checkpoint names a partition.
"""
