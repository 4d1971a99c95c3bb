"""Reads a trace from the lineage tables, with SQL that gives the same results on both engines."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from totalorder.sinks.audit.query.engine import Engine
from totalorder.sinks.audit.query.sql_text import Value
from totalorder.sinks.trace.search import Search
from totalorder.sinks.trace.timeline import (
    Change,
    Coverage,
    Delivery,
    EventTrace,
    SubscriberProgress,
    Subscribers,
    Trace,
    differing_services,
    origin_in,
)

TABLES = "events deliveries subscriptions batches cuts complete"
"""The tables and views that the engine must have opened."""

_MATCHES = "SELECT g, count(*) OVER () AS matches FROM events WHERE {condition} ORDER BY g DESC LIMIT {limit}"
_EVENTS = """
SELECT g, topic, kafka_topic, partition, offset, key, headers, unix_millis(event_time) AS published_ms,
  unix_millis(stamped_time) AS stamped_ms
FROM events WHERE g IN ({positions}) ORDER BY g
"""
_SLICE_TIMES = """
WITH found AS (SELECT g, batch, kafka_topic, topic_id, partition, offset FROM events WHERE g IN ({positions})),
numbered AS (SELECT batch, max(cut) AS cut FROM batches WHERE batch IN (SELECT batch FROM found) GROUP BY batch),
versions AS (SELECT cut, cuts_offset, taken, slice_times FROM cuts WHERE cut IN (SELECT cut FROM numbered)),
ranges AS (SELECT cut, cuts_offset, explode(taken) AS part FROM versions),
placed AS (
  SELECT found.g, ranges.cut, ranges.cuts_offset, part.slice AS slice
  FROM found JOIN numbered ON numbered.batch = found.batch
  JOIN ranges ON ranges.cut = numbered.cut AND part.kafka_topic = found.kafka_topic AND part.topic_id = found.topic_id
    AND part.partition = found.partition AND found.offset >= part.begin_offset AND found.offset < part.end_offset
)
SELECT placed.g, element_at(versions.slice_times, placed.slice + 1) AS time_ms
FROM placed JOIN versions ON versions.cut = placed.cut AND versions.cuts_offset = placed.cuts_offset
ORDER BY placed.cuts_offset
"""
"""Of several versions of a cut, the last one is valid."""
_DELIVERIES = """
SELECT found.g, subscriber, nonce AS process, unix_millis(delivered_time) AS time_ms, tag, outcome, attempts, error,
  inferred, replica_of, code_version, digest
FROM deliveries JOIN (SELECT g, kafka_topic, topic_id, partition, offset FROM events WHERE g IN ({positions})) AS found
  USING (kafka_topic, topic_id, partition, offset)
ORDER BY generation, delivery_index
"""
"""A faulty subscriber can report a wrong g, so the join is by location."""
_CHANGES = "SELECT subscriber, g, topics, reason FROM subscriptions WHERE kind IN ('granted', 'ended') ORDER BY g"
_PROGRESS = """
SELECT subscriber, topic, max(g) AS g, unix_millis(max(receipt_time)) AS receipt_ms, min(g) AS first_g,
  max(generation) AS generation, bool_or(nonce LIKE 'sites:%' OR nonce LIKE 'sites-late:%') AS is_federated
FROM deliveries GROUP BY subscriber, topic
"""
_BATCHES = """
SELECT unix_millis(known_time) AS stamped_ms, (SELECT max(min_subscriptions) FROM batches) AS min_subscriptions
FROM complete
"""
_COUNTS = "SELECT unix_millis(min(stamped_time)) AS first_ms, count(*) AS events{nulls} FROM events"
_LOST = """
SELECT count(*) AS ranges
FROM (SELECT explode(lost) AS part FROM subscriptions WHERE kafka_topic = :topic)
WHERE part.partition = :partition AND part.begin_offset <= :offset AND part.end_offset > :offset
"""


def find(engine: Engine, search: Search, limit: int) -> Trace:
    """Returns the trace of the last `limit` events that match."""
    matches = list(_rows(engine, _MATCHES.format(condition=search.condition, limit=limit), search.values))
    progress = _progress(engine)
    (batches,) = _rows(engine, _BATCHES)
    coverage = _coverage(engine, search, batches["stamped_ms"], progress.values())
    if not matches:
        return Trace(matches=0, events=(), coverage=coverage, is_lost=_is_lost(engine, search))

    subscribers = Subscribers(_changes(engine), progress, has_one_order=batches["min_subscriptions"] != 2)
    events = _events(engine, [row["g"] for row in matches], subscribers)
    return Trace(matches=matches[0]["matches"], events=events, coverage=coverage)


def _events(engine: Engine, numbers: Sequence[int], subscribers: Subscribers) -> tuple[EventTrace, ...]:
    positions = ", ".join(map(str, numbers))
    ordered_ms = {row["g"]: row["time_ms"] for row in _rows(engine, _SLICE_TIMES.format(positions=positions))}
    deliveries = defaultdict(list)
    for row in _rows(engine, _DELIVERIES.format(positions=positions)):
        g = row.pop("g")
        deliveries[g].append(Delivery(**row))

    events = []
    for row in _rows(engine, _EVENTS.format(positions=positions)):
        key = row.pop("key")
        origin = origin_in({name: bytes(value) for name, value in _pairs(row.pop("headers")) if value is not None})
        event = EventTrace(
            **row, key=None if key is None else bytes(key), ordered_ms=ordered_ms.get(row["g"]), copy_of=origin
        )
        own = deliveries[event.g]
        events.append(replace(event, subscribers=subscribers.of(event, own), differing=differing_services(own)))
    return tuple(events)


def _pairs(headers: Iterable[Any] | None) -> Iterator[tuple[str, Any]]:
    return ((header["key"], header["value"]) for header in headers or ())


def _changes(engine: Engine) -> list[Change]:
    return [Change(topics=frozenset(row.pop("topics") or ()), **row) for row in _rows(engine, _CHANGES)]


def _progress(engine: Engine) -> dict[str, SubscriberProgress]:
    by_subscriber = defaultdict(list)
    for row in _rows(engine, _PROGRESS):
        by_subscriber[row["subscriber"]].append(row)
    return {
        name: SubscriberProgress(
            finished_g={row["topic"]: row["g"] for row in rows},
            receipt_ms=max(row["receipt_ms"] for row in rows),
            first_g=min(row["first_g"] for row in rows),
            generation=max(row["generation"] for row in rows),
            is_federated=any(row["is_federated"] for row in rows),
        )
        for name, rows in by_subscriber.items()
    }


def _coverage(
    engine: Engine, search: Search, stamped_ms: int | None, progress: Iterable[SubscriberProgress]
) -> Coverage:
    nulls = "".join(f", count(*) - count({column}) AS {column}" for column in search.optional_columns)
    (counts,) = _rows(engine, _COUNTS.format(nulls=nulls))
    return Coverage(
        first_ms=counts["first_ms"],
        stamped_ms=stamped_ms,
        receipt_ms=max((each.receipt_ms for each in progress), default=None),
        events=counts["events"],
        unsearched={column: counts[column] for column in search.optional_columns},
    )


def _is_lost(engine: Engine, search: Search) -> bool:
    return search.is_location and next(_rows(engine, _LOST, search.values))["ranges"] > 0


def _rows(engine: Engine, sql: str, values: Mapping[str, Value] = {}) -> Iterator[dict[str, Any]]:
    columns, rows = engine.query(sql, values, where="the trace")
    return (dict(zip(columns, row, strict=True)) for row in rows)
