"""Appends an ordered topic to a Delta table, exactly once, with Structured Streaming. It uses no code of totalorder.

    spark-submit --packages KAFKA_CONNECTOR,DELTA ordered_to_delta.py billing.events ./events localhost:9092

A table has no order of its own, so read it with `ORDER BY sequence`. That gives the total order for any number of
partitions. Each run appends what is new and ends; remove the trigger to keep it running.
"""

import argparse

from pyspark.sql import SparkSession
from pyspark.sql.streaming.query import StreamingQuery


def header(name: str) -> str:
    """Returns the SQL for the text of the last header with this name."""
    return f"CAST(try_element_at(filter(headers, h -> h.key = 'totalorder.{name}'), -1).value AS STRING)"


def append(spark: SparkSession, servers: str, topic: str, table: str) -> StreamingQuery:
    """Starts the query."""
    records = (
        spark.readStream.format("kafka")
        .option("kafka.bootstrap.servers", servers)
        .option("kafka.isolation.level", "read_committed")
        .option("subscribe", topic)
        .option("startingOffsets", "earliest")
        .option("includeHeaders", "true")
        .load()
    )
    events = records.where(f"{header('lost')} IS NULL").selectExpr(
        f"CAST({header('sequence')} AS BIGINT) AS sequence", f"{header('topic')} AS topic", "key", "value", "timestamp"
    )
    writer = events.writeStream.format("delta").option("checkpointLocation", f"{table}/_checkpoint")
    return writer.trigger(availableNow=True).start(table)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("topic", "table", "servers"):
        parser.add_argument(name)
    given = parser.parse_args()
    session = (
        SparkSession.builder.config("spark.sql.extensions", "io.delta.sql.DeltaSparkSessionExtension")
        .config("spark.sql.catalog.spark_catalog", "org.apache.spark.sql.delta.catalog.DeltaCatalog")
        .getOrCreate()
    )
    append(session, given.servers, given.topic, given.table).awaitTermination()
