"""The live machine, which is pure. It follows the slices, collects the records of each and orders them.

It stops at a slice that only the stamps can order, and continues once a checkpoint shows that they have passed it.

- `queue` holds the slices and finds the stamps' place among them, from `checkpoints` and `floors`.
- `selection` chooses the partitions, and `buffers` holds their records. `takeovers` shows when those are in doubt.
- `run_builder` turns complete slices into `runs`, or reports one of the `obstacles`. `late` has what it left out.
- `large_slice` divides a slice that exceeds the buffers into parts.
- `lookup` and `keys` find the sort keys of events that their stamps deliver.
- `machine` takes all inputs, and offers the events.
"""
