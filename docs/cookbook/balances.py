"""Keeps a running balance for each account, and refuses withdrawals that would overdraw it.

    spark-submit balances.py totalorder ./checkpoint localhost:9092

The domain bank has the topics deposits and withdrawals. An event's key is the account, and its value is the amount.
With the source "kafka", the same query can only sort each batch by the producers' timestamps. Its result then depends
on their clocks and on where the batches end.
"""

import argparse
from collections.abc import Iterable, Iterator

import pandas as pd
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming.state import GroupState

import totalorder.spark


def update(key: tuple[str], parts: Iterable[pd.DataFrame], state: GroupState) -> Iterator[pd.DataFrame]:
    """Applies one account's events of one batch. The shuffle has lost their order, so it sorts all parts together."""
    balance, rows = state.get[0] if state.exists else 0, []
    for event in pd.concat(parts).sort_values("place").itertuples():
        is_refused = balance + event.amount < 0
        balance += 0 if is_refused else event.amount
        rows.append((key[0], event.place, balance, is_refused))
    state.update((balance,))
    yield pd.DataFrame(rows, columns=["account", "place", "balance", "refused"])


def balances(spark: SparkSession, source: str, servers: str) -> DataFrame:
    """Returns a stream with the balance after each event."""
    totalorder.spark.register(spark)
    events = (
        spark.readStream.format(source)
        .option("kafka.bootstrap.servers", servers)
        .options(domain="bank", subscribe="deposits,withdrawals", startingOffsets="earliest")
        .load()
        .selectExpr(
            "string(key) AS account",
            "bigint(string(value)) * if(topic = 'deposits', 1, -1) AS amount",
            "g AS place" if source == "totalorder" else "unix_millis(timestamp) AS place",
        )
    )
    columns = "account string, place long, balance long, refused boolean"
    return events.groupBy("account").applyInPandasWithState(update, columns, "balance long", "append", "NoTimeout")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("source", "checkpoint", "servers"):
        parser.add_argument(name)
    given = parser.parse_args()
    session = SparkSession.builder.config("spark.sql.shuffle.partitions", 4).getOrCreate()
    if session.version.startswith(("4.0.", "4.1.")):  # Their operator fails on larger batches with a recent pyarrow.
        session.conf.set("spark.sql.execution.arrow.maxRecordsPerBatch", 1)
    writer = balances(session, given.source, given.servers).writeStream
    writer.format("console").option("checkpointLocation", given.checkpoint).start().awaitTermination()
