"""Appends the events of a domain to a Delta table, exactly once, with Structured Streaming.

    spark-submit --packages DELTA delta_table.py shop orders,payments ./events localhost:9092

Each commit continues the order without a gap. A table has no order of its own, so read it with `ORDER BY g`. Each run
appends what is new and ends; remove the trigger to keep it running.
"""

import argparse

from pyspark.sql import SparkSession
from pyspark.sql.streaming.query import StreamingQuery

import totalorder.spark


def append(spark: SparkSession, servers: str, domain: str, topics: str, table: str) -> StreamingQuery:
    """Starts the query."""
    totalorder.spark.register(spark)
    events = (
        spark.readStream.format("totalorder")
        .option("kafka.bootstrap.servers", servers)
        .options(domain=domain, subscribe=topics, startingOffsets="earliest", maxOffsetsPerTrigger=5_000_000)
        .load()
    )
    writer = events.writeStream.format("delta").option("checkpointLocation", f"{table}/_checkpoint")
    return writer.trigger(availableNow=True).start(table)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("domain", "topics", "table", "servers"):
        parser.add_argument(name)
    given = parser.parse_args()
    session = (
        SparkSession.builder.config("spark.sql.extensions", "io.delta.sql.DeltaSparkSessionExtension")
        .config("spark.sql.catalog.spark_catalog", "org.apache.spark.sql.delta.catalog.DeltaCatalog")
        .getOrCreate()
    )
    append(session, given.servers, given.domain, given.topics, given.table).awaitTermination()
