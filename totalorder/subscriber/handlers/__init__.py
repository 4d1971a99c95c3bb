"""Runs the application's handlers for `run` (docs/adr/0054).

`attempts` calls a handler once, with its transaction, and decides about retries and parking. The sequential loop in
`api.handler_loop` and `concurrent_loop` both use it.

With `concurrency`, the `feeder` takes events in the polling thread and acknowledges the finished prefix. The pure
`scheduler` decides which events may start, and `workers` run them in threads or tasks. With a position store, each
transaction leaves a mark (`positions.marks`), and `inherited` makes a later process skip the marked events.
"""
