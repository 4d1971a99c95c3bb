"""The Structured Streaming query: source, stateful processor and Kafka sink.

`plan` builds the query. `processor` runs the pure sequencer once per shard and batch, in `transformWithStateInPandas`.
`progress` reads the statistics of finished batches.
"""
