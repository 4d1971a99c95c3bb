"""The sequencer: puts events in one total order and computes their stamps.

This package is pure: it uses no clock, I/O, Spark or Kafka. `engine.step` runs the topic managers over one micro-batch
and returns the new state and the records to write. `order` defines the total order, which the code calls π. `state`
defines and serializes the state, and `snapshot` and `recovery` rebuild it from Kafka. `wire` holds the record formats,
and is the only part that subscribers import.

Field names follow docs/internals/protocol.md, which gives the reason for each rule: `g` is the global sequence number
(a position in the total order), `n` is the topic sequence number, and a topic's clock is its latest `n`.
"""
