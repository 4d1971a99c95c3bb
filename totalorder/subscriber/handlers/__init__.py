"""Runs the application's handlers for `run` (docs/adr/0054 and 0061). It knows the subscriber only through `host`.

`run` selects `sequential_loop` or `concurrent_loop`. Both use `attempts`, which calls a handler once in its transaction
and applies the pure `policy` to a failure.

With `concurrency`, the `feeder` takes events in the polling thread and acknowledges the finished prefix. The pure
`scheduler` decides which events may start, and `workers` run them in threads or tasks. With a position store, each
transaction leaves a mark (`positions.marks`), and `inherited` makes a later process skip the marked events.

With `batch_size`, the package `batching` extends both loops, so that waiting events share a transaction.
"""
