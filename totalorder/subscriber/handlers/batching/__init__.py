"""Lets waiting events share a transaction, for `run(batch_size=...)` (docs/adr/0079).

`attempts` tries a batch, and commits a prefix of it. A batch never decides an event's fate: an event that fails in one
is attempted alone, as without batches. The `boundaries` keep each event from seeing that it shares its transaction.
`loop` forms batches in the total order. With `concurrency`, `scheduler` forms batches that have no key in common.
"""
