"""Reads one range of the order as Arrow batches, on an executor."""

import logging
import time
from collections.abc import Iterator
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from totalorder.errors import EventsLost, SequencerUnavailable
from totalorder.spark.options import SourceOptions
from totalorder.subscriber import EventBatch, Position

_LOG = logging.getLogger("totalorder.spark")
_ROWS, _POLL_S = 10_000, 0.5


def schema_of(*, has_headers: bool) -> str:
    """Returns the columns of Spark's Kafka source, and those of the order."""
    headers = "headers array<struct<key: string, value: binary>>, " if has_headers else ""
    return (
        "key binary, value binary, topic string, partition int, offset long, timestamp timestamp, timestampType int, "
        f"{headers}g long, n long, position string"
    )


def read_range(options: SourceOptions, start: Position, end: Position) -> Iterator[pa.RecordBatch]:
    """Yields the events after `start`, through `end`."""
    if start == end:
        return
    with options.reader(start=start, until=end, on_lost="skip", max_buffered=_ROWS, warn_unseen=False) as reader:
        reached, moved_s, losses = start, time.monotonic(), 0
        while not reader.finished:
            batch = reader.poll_batch(_ROWS, _POLL_S)
            if batch.lost and options.fails_on_loss:
                lost = batch.lost[0]
                raise EventsLost(
                    f"Events deleted: Kafka no longer has g {lost.g}, in {lost.kafka_topic}[{lost.partition}]",
                    remedy="Increase the topic's retention. To continue without such events, set failOnDataLoss=false",
                )
            losses += len(batch.lost)
            if len(batch):
                yield from _table(batch, start, has_headers=options.has_headers).to_batches()
            if batch or reader.frontier != reached:
                reached, moved_s = reader.frontier, time.monotonic()
            elif time.monotonic() > moved_s + options.timeout_s:
                raise SequencerUnavailable(
                    f"No progress for {options.timeout_s:g} s: a task has read through {reached} and needs g {end.g}",
                    remedy="Check that `totalorder sequence` is running, or increase kafkaConsumer.pollTimeoutMs",
                )
    if losses:
        _LOG.warning("skipped %d losses between %s and g %d, because failOnDataLoss is false", losses, start, end.g)


def _table(batch: EventBatch[Any], origin: Position, *, has_headers: bool) -> pa.Table:
    table = batch.to_arrow(headers=has_headers)
    columns = {
        "key": table["key"],
        "value": table["value"],
        "topic": table["topic"].cast(pa.string()),
        "partition": table["partition"].cast(pa.int32()),
        "offset": table["offset"],
        "timestamp": table["timestamp"].cast(pa.timestamp("us", "UTC")),
        "timestampType": pa.nulls(len(batch), pa.int32()),
    }
    if has_headers:  # The Kafka source has null for a record without headers.
        columns["headers"] = pc.if_else(pc.equal(pc.list_value_length(table["headers"]), 0), None, table["headers"])
    position = pc.binary_join_element_wise(origin.domain, origin.log, table["g"].cast(pa.string()), "/")
    return pa.table(columns | {"g": table["g"], "n": table["n"], "position": position})
