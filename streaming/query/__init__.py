"""The Structured Streaming query: source, stateful operator and sink.

`plan` builds the query. `processor` folds each trigger into the state, under one of the `operators`. `sink` writes the
result to Kafka. For a trigger of several cuts, it also runs the `stages` that read and stamp them in parallel.
`progress` reads the statistics of finished batches.
"""
