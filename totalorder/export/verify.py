"""Compares an ordered topic with the order that a Reader gives. It writes nothing."""

import heapq
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import chain, groupby
from typing import Any

from totalorder.errors import Contradiction, EventsLost, SettingsError, StateError
from totalorder.export import records
from totalorder.export.settings import ExportSettings
from totalorder.export.sources import parse_any_position
from totalorder.export.topic import OrderedTopic, TopicState
from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, TIMESTAMP_TYPE
from totalorder.kafka.transport import Record
from totalorder.subscriber import Event, Lost, Reader
from totalorder.subscriber.event import place

_POLL_EVENTS, _POLL_S = 2_000, 0.5


@dataclass
class Verdict:
    """What a comparison without differences has covered.

    Attributes:
        equal: The records that equal their events, in the same order.
        markers: The loss markers.
        unverifiable: The records whose events Kafka has deleted from the source.
        earlier: The records before the last reset, the last change of topics or filter, or the topic's retention.
    """

    equal: int = 0
    markers: int = 0
    unverifiable: int = 0
    earlier: int = 0


def verify(settings: ExportSettings) -> Verdict:
    """Compares the topic up to the export's last commit. Raises Contradiction at the first difference."""
    with closing(OrderedTopic(settings)) as topic:
        saved = topic.read()
        if saved is None or (state := topic.state_in(saved)) is None:
            raise SettingsError(
                f"Nothing to verify: {topic.topic} has no saved position", remedy="Check --to and the target's brokers"
            )
        if "position" not in saved:
            raise SettingsError(f"Cannot verify {topic.name}: its records are not in the domain's order")
        info = topic.inspector.describe(topic.name)
        if info is None or (info.id, info.partitions) != (state.topic_id, len(state.checked)):
            raise StateError(f"Cannot verify {topic.name}: it was deleted or recreated, or has other partitions")
        ranges = topic.inspector.settled_ranges(topic.name, info.partitions)
        keeps_time = info.configs.get(TIMESTAMP_TYPE) != APPEND_TIME
        comparison = _Comparison(settings, state, saved["position"], keeps_time=keeps_time)
        return comparison.run(topic.inspector.read(topic.name, dict(enumerate(ranges))), ranges)


def _sequence(record: Record) -> int:
    return records.sequence_of(record.headers) or 0


def _text(record: Record, name: str) -> str:
    return (records.header(record.headers, name) or b"").decode("latin-1").encode("unicode_escape").decode()


def _difference(record: Record, what: str) -> Contradiction:
    return Contradiction(f"Difference at {record.topic}[{record.partition}]@{record.offset}: {what}")


class _Comparison:
    def __init__(self, settings: ExportSettings, state: TopicState, until: str, *, keeps_time: bool) -> None:
        self._settings, self._state, self._until, self._keeps_time = settings, state, until, keeps_time
        self._place = records.placement(state.partition_by, len(state.checked))
        self._verdict = Verdict()
        self._deleted: dict[tuple[str, str, int], int] = {}
        """For each site, topic and partition of the source, the last offset that the Reader found deleted."""
        self._compacted = 0
        """The events that the Reader found compacted and that no record has been matched with."""

    def run(self, partitions: list[Iterator[Record]], ranges: list[range]) -> Verdict:
        """Compares the partitions' records, merged by their sequence numbers, with the events."""
        state, streams, after = self._state, [], self._state.since
        for found, offsets, first_offset in zip(
            map(self._in_order, partitions), ranges, state.first_offsets, strict=True
        ):
            first = next(found, None)
            streams.append(chain([first] if first else [], found))
            if offsets.start > first_offset:  # Retention may have removed any earlier number from this partition.
                after = max(after, self._complete_after(first))
        merged = self._numbered(heapq.merge(*streams, key=_sequence), after)
        start, self._verdict.earlier = state.origin if after == state.since else None, after
        if start is None:
            if (first := next(merged, None)) is None:
                return self._verdict
            start, self._verdict.earlier = _text(first, records.POSITION), after + 1
        self._compare(merged, start)
        return self._verdict

    def _complete_after(self, first: Record | None) -> int:
        return self._state.sequence if first is None else _sequence(first) - 1

    def _in_order(self, found: Iterator[Record]) -> Iterator[Record]:
        """Yields one partition's records since the last reset, and checks that their numbers rise."""
        before, state = 0, self._state
        for record in found:
            sequence = _sequence(record)
            if record.offset < state.first_offsets[record.partition]:
                continue
            if sequence <= before:
                raise _difference(record, "the export did not write it" if not sequence else "it is repeated or moved")
            before = sequence
            if sequence <= state.sequence:
                yield record

    def _numbered(self, merged: Iterator[Record], after: int) -> Iterator[Record]:
        """Yields one record for each number after `after`, and checks that no number is missing."""
        for sequence, group in groupby(merged, _sequence):
            if sequence > after:
                copies = list(group)
                if sequence != after + 1:
                    raise _difference(copies[0], f"it has number {sequence}, and number {after + 1} is missing")
                if len(copies) != (len(self._state.checked) if records.is_marker(copies[0].headers) else 1):
                    raise _difference(copies[0], f"{len(copies)} partitions have its number, {sequence}")
                after = sequence
                yield copies[0]
        if after < self._state.sequence:
            raise Contradiction(f"Difference at the end of {self._settings.to}: number {after + 1} is missing")

    def _reader(self, start: Any) -> Reader[Any]:
        arguments = {"until": parse_any_position(self._until), "where": self._state.where, "on_lost": "skip"}
        return Reader(**self._settings.source(), start=start, max_buffered=_POLL_EVENTS, **arguments)

    def _events(self, reader: Reader[Any]) -> Iterator[Event]:
        compacted = 0
        while not reader.finished:
            batch = reader.poll_batch(_POLL_EVENTS, _POLL_S)
            self._compacted, compacted = self._compacted + reader.compacted - compacted, reader.compacted
            for item in batch:
                if isinstance(item, Lost):
                    self._deleted[getattr(item, "site", ""), item.kafka_topic, item.partition] = item.last_offset
                else:
                    yield item

    def _compare(self, merged: Iterator[Record], start: str) -> None:
        try:
            reader, is_aligned = self._reader(parse_any_position(start)), True
        except EventsLost:  # The topic has outlived the stamps of its first records.
            reader, is_aligned = self._reader("earliest"), False
        with reader:
            events, verdict = self._events(reader), self._verdict
            event = next(events, None)
            for record in merged:
                if records.is_marker(record.headers):
                    verdict.markers += 1
                    continue
                source = tuple(_text(record, name) for name in (records.TOPIC, records.PARTITION, records.OFFSET))
                site = _text(record, records.SITE) if self._settings.federation else ""
                if event is not None and (site, *source) == _source_of(event):
                    self._check_copy(record, event)
                    verdict.equal, event, is_aligned = verdict.equal + 1, next(events, None), True
                elif not is_aligned or self._is_removed(site, *source):
                    verdict.unverifiable += 1
                else:
                    expected = "no further event" if event is None else place(event)
                    raise _difference(record, "it is {}[{}]@{}, but the order has ".format(*source) + expected)
            if event is not None:
                raise Contradiction(f"Difference at the end of {self._settings.to}: {place(event)} is missing")

    def _is_removed(self, site: str, topic: str, partition: str, offset: str) -> bool:
        if (
            partition.isdecimal()
            and offset.isdecimal()
            and int(offset) <= self._deleted.get((site, topic, int(partition)), -1)
        ):
            return True
        self._compacted -= 1
        return self._compacted >= 0

    def _check_copy(self, record: Record, event: Event) -> None:
        added = len(records.headers_of(event, 0)) - len(event.headers)
        facts = {
            "key": record.key == event.key,
            "value": record.value == event.value,
            "headers": record.headers[:-added] == event.headers,
            "timestamp": not self._keeps_time or record.timestamp_ms == (event.timestamp_ms or 1),
            "partition": record.partition == self._place(event),
        }
        for name in (name for name, is_equal in facts.items() if not is_equal):
            raise _difference(record, f"it has the wrong {name} for {place(event)}")


def _source_of(event: Event) -> tuple[str, ...]:
    return getattr(event, "site", ""), event.kafka_topic, str(event.partition), str(event.offset)
