"""The sequencer job: a Spark Structured Streaming query that reads Kafka topics and writes stamps and grants.

A custom data source (`source`) divides the topics into batches. The query (`query`) tallies them, folds the tallies
into its state, stamps the batches and writes the result to Kafka. This package only moves data and stores state: the
order itself is decided in `totalorder.sequencer`.

`runner.Sequencer` runs the job, with the start-up checks and background tasks in `driver`. `checkpoint` defines what
the job stores, and `recover` rebuilds a lost checkpoint from Kafka.
"""

import totalorder.jobs  # noqa: F401 (checks pyspark's version)
