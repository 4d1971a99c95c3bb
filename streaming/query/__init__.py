"""The Structured Streaming query: source, stateful processor and Kafka sink.

`plan` builds the query. `processor` runs the pure sequencer once per shard and batch, under one of the `operators`.
`progress` reads the statistics of finished batches.
"""
