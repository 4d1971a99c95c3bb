"""Compares an ordered topic with the order that a Reader gives. It writes nothing."""

import heapq
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import chain, groupby
from typing import Any

from totalorder.errors import Contradiction, EventsLost, SettingsError, StateError
from totalorder.export import records
from totalorder.export.integrity import NEW_TOPIC
from totalorder.export.services import always_pass, services_of
from totalorder.export.settings import ExportSettings
from totalorder.export.sources import domains_of, parse_any_position
from totalorder.export.state import TopicState
from totalorder.export.topic import OrderedTopic
from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, TIMESTAMP_TYPE
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.subscriber import Event, Lost, Position, Reader
from totalorder.subscriber.api.ordered_records import SERVICE_MARK, without_start
from totalorder.subscriber.api.selection import Selection
from totalorder.subscriber.event import event_label
from totalorder.subscriber.live_position import LiveMismatch, compare, confirmed_of

_POLL_EVENTS, _POLL_S = 2_000, 0.5
_LATER = "Run the export until it has written new events, and verify again"
_REPAIR = f"Check that the topics or the pattern are those of the export. {NEW_TOPIC}"


@dataclass
class Verdict:
    """What a comparison without differences has covered.

    Attributes:
        equal: The records that equal their events, in the same order.
        markers: The loss markers.
        unverifiable: The records whose events Kafka has deleted from the source.
        earlier: The records before the last reset, the last change of topics or filter, or the topic's retention.
        unseen: The chosen Kafka topics that have records, of which none was compared.
    """

    equal: int = 0
    markers: int = 0
    unverifiable: int = 0
    earlier: int = 0
    unseen: list[str] = field(default_factory=list, compare=False)


def verify(settings: ExportSettings) -> Verdict:
    """Compares the topic up to the export's last commit.

    Raises Contradiction at the first difference, and StateError if there is data but none of it can be compared.
    """
    with closing(OrderedTopic(settings)) as topic, ExitStack() as stack:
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
        sources = {
            site: stack.enter_context(closing(TopicInspector(source.servers, source.kafka)))
            for site, source in domains_of(settings).items()
        }
        comparison = _Comparison(settings, state, saved["position"], sources, keeps_time=keeps_time)
        try:
            verdict = comparison.run(topic.inspector.read(topic.name, dict(enumerate(ranges))), ranges)
        except (EventsLost, LiveMismatch) as error:  # their remedies are for a Reader
            raise StateError(f"Cannot verify {topic.name}: {error.what}", remedy=_LATER) from None
        verdict.unseen = list(comparison.unseen())
        if not verdict.equal and (state.sequence or verdict.unseen):
            raise StateError(
                f"Nothing was verified: none of the {state.sequence:,} records that were exported to {topic.name} can "
                "be compared with its event",
                remedy=_LATER,
            )
        return verdict


def _sequence(record: Record) -> int:
    return records.sequence_of(record.headers) or 0


def _text(record: Record, name: str) -> str:
    return (records.header(record.headers, name) or b"").decode("latin-1").encode("unicode_escape").decode()


def _difference(record: Record, what: str) -> Contradiction:
    return Contradiction(f"Difference at {record.topic}[{record.partition}]@{record.offset}: {what}", remedy=_REPAIR)


_Step = tuple[Record | None, int]
"""A record, or None at the end, and how many numbers just before it have expired."""


class _TooOld(EventsLost):
    """The stamps at a Reader's start were deleted."""


class _Comparison:
    def __init__(
        self,
        settings: ExportSettings,
        state: TopicState,
        until: str,
        sources: dict[str, TopicInspector],
        *,
        keeps_time: bool,
    ) -> None:
        self._settings, self._state, self._until, self._keeps_time = settings, state, until, keeps_time
        self._place = records.Placement(state.partition_by, len(state.checked))
        self._source = settings.source()
        self._services = services_of(self._source)
        self._selection = Selection(state.where)
        if state.where is not None:
            always_pass(self._selection, self._services)
        self._verdict = Verdict()
        self._deleted: dict[tuple[str, str, int], int] = {}
        """For each site, topic and partition of the source, the last offset that the Reader found deleted."""
        self._compacted = 0
        """The events that the Reader found compacted and that no record has been matched with."""
        self._sources, self._seen = sources, set[tuple[str, str]]()
        self._topic_id = cache(lambda site, topic: sources[site].topic_id(topic) if site in sources else "")
        self._trimmed: dict[int, Record | None] = {}
        """The first record, if any, of each partition whose start retention has deleted."""
        self._last_earlier: Record | None = None

    def run(self, partitions: list[Iterator[Record]], ranges: list[range]) -> Verdict:
        """Compares the partitions' records, merged by their sequence numbers, with the events."""
        state, streams, oldest = self._state, [], self._state.since
        for number, found in enumerate(map(self._in_order, partitions)):
            if (first := next(found, None)) is not None:
                streams.append(chain([first], found))
                oldest = min(oldest, _sequence(first) - 1)
            if ranges[number].start > state.first_offsets[number]:
                self._trimmed[number] = first
        # An earlier release also moved `since` when a topic joined a pattern, which hid the events that it had missed.
        hides_joins = self._settings.pattern is not None and state.where is None and not state.since_change
        after = self._verdict.earlier = oldest if hides_joins else state.since
        merged = self._numbered(heapq.merge(*streams, key=_sequence), after)
        head = next(merged)
        merged, origin = chain([head], merged), self._origin() if after == state.since and not head[1] else None
        try:
            self._compare_from(merged, origin)
        except _TooOld:  # The topic has outlived the stamps of its first records.
            self._compare_from_earliest(merged)
        return self._verdict

    def _origin(self) -> str | None:
        """Release 0.4.0 could move `since` past the first events of a topic that joined a pattern, but not `origin`."""
        origin, record = self._state.origin, self._last_earlier
        if origin is None or record is None or self._state.ahead or self._settings.pattern is None:
            return origin
        position = _text(record, records.POSITION)
        return position if compare(parse_any_position(origin), parse_any_position(position)) == -1 else origin

    def unseen(self) -> Iterator[str]:
        """See Verdict. Call it after `run`."""
        for site, source in domains_of(self._settings).items():
            own = DomainTopics(domain=source.domain).own() | {DomainTopics(domain=source.domain).history}
            inspector = self._sources[site]
            for name in filter(source.choice.selects, inspector.topics()):
                if name not in own and (site, name) not in self._seen and inspector.has_records(name):
                    yield f"{site}/{name}" if site else name

    def _has_expired(self, partition: int, sequence: int) -> bool:
        """Returns whether retention has deleted the place that this number would have in a partition."""
        first = self._trimmed.get(partition)
        return partition in self._trimmed and (first is None or sequence < _sequence(first))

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

    def _numbered(self, merged: Iterator[Record], after: int) -> Iterator[_Step]:
        """Yields the steps after number `after`, and checks that only expired numbers are missing."""
        for sequence, group in groupby(merged, _sequence):
            if sequence > after:
                copies, min_copies, max_copies = list(group), 1, 1
                if records.is_marker(copies[0].headers):
                    max_copies = len(self._state.checked)
                    min_copies = max_copies - sum(self._has_expired(number, sequence) for number in self._trimmed)
                if not min_copies <= len(copies) <= max_copies:
                    raise _difference(copies[0], f"{len(copies)} partitions have its number, {sequence}")
                yield copies[0], self._gap(after, sequence - 1)
                after = sequence
            else:
                self._last_earlier = next(group)
        yield None, self._gap(after, self._state.sequence)

    def _gap(self, after: int, through: int) -> int:
        if after < through and not any(self._has_expired(number, through) for number in self._trimmed):
            raise Contradiction(f"Difference in {self._settings.to}: number {through} is missing", remedy=NEW_TOPIC)
        self._verdict.earlier += through - after
        return through - after

    def _reader(self, start: Any, until: Any = None) -> Reader[Any]:
        until = parse_any_position(self._until) if until is None else until
        try:
            return Reader(**self._source, start=start, until=until, on_lost="skip", max_buffered=_POLL_EVENTS)
        except EventsLost as error:
            raise _TooOld(error.what) from None

    def _events(self, reader: Reader[Any]) -> Iterator[Event]:
        compacted = 0
        while not reader.finished:
            batch = reader.poll_batch(_POLL_EVENTS, _POLL_S)
            self._compacted, compacted = self._compacted + reader.compacted - compacted, reader.compacted
            for item in self._selection.of_batch(batch):
                if isinstance(item, Lost):
                    self._deleted[getattr(item, "site", ""), item.kafka_topic, item.partition] = item.last_offset
                elif not (self._state.ahead and self._state.is_repeat(item)):
                    yield item

    def _compare_from_earliest(self, steps: Iterator[_Step]) -> None:
        """Compares from the first record whose event a Reader still gives."""
        with self._reader("earliest") as reader:
            events = self._events(reader)
            event = next(events, None)
            for record, _ in steps:
                if record is None:
                    return
                while event is not None and self._source_in(record) != _source_of(event) and _follows(record, event):
                    if not self._verdict.earlier:  # otherwise its record may have expired, or precede the comparison
                        raise _difference(record, f"{event_label(event)} is missing before it")
                    event = next(events, None)
                if event is not None and self._source_in(record) == _source_of(event):
                    self._compare(chain([(record, 0)], steps), chain([event], events))
                    return
                self._verdict.unverifiable += 1

    def _compare_from(self, steps: Iterator[_Step], origin: str | None) -> None:
        """Compares from a position, or else from the first record."""
        if origin is not None:
            with self._reader(parse_any_position(origin)) as reader:
                self._compare(steps, self._events(reader))
        elif (first := next(steps)[0]) is not None:
            self._verdict.unverifiable += 1
            with self._reader(parse_any_position(_text(first, records.POSITION))) as reader:
                if isinstance(reader.position, Position):  # a federation's position cannot go back by one event
                    self._compare_first(first, reader.position)
                self._compare(steps, self._events(reader))

    def _compare_first(self, record: Record, position: Position) -> None:
        with suppress(_TooOld), self._reader(position.at(max(0, position.g - 1)), position) as reader:
            for event in self._events(reader):
                if self._source_in(record) == _source_of(event):
                    self._check_copy(record, event)
                    self._verdict.unverifiable -= 1

    def _compare(self, steps: Iterator[_Step], events: Iterator[Event]) -> None:
        verdict, event, expired, reached = self._verdict, next(events, None), 0, 0
        for record, gap in steps:
            expired += gap
            if record is not None and records.is_marker(record.headers):
                verdict.markers += 1
                continue
            while expired and event is not None and self._precedes(event, record, reached):
                event, expired = next(events, None), expired - 1
            if record is None:
                break
            source = self._source_in(record)
            if event is not None and source == _source_of(event):
                self._check_copy(record, event)
                event, expired, reached = next(events, None), 0, _sequence(record)
            elif self._is_deleted(record):
                verdict.unverifiable += 1
            elif self._compacted:
                verdict.unverifiable, self._compacted = verdict.unverifiable + 1, self._compacted - 1
            else:
                expected = "no further event" if event is None else event_label(event)
                raise _difference(record, "it is {}[{}]@{}, but the order has ".format(*source[1:]) + expected)
        if event is not None:
            raise Contradiction(
                f"Difference at the end of {self._settings.to}: {event_label(event)} is missing", remedy=_REPAIR
            )

    def _precedes(self, event: Event, record: Record | None, reached: int) -> bool:
        """Returns whether an event can be one whose record has expired, between number `reached` and this record."""
        partition = self._place(event)
        kept = (self._source_in(one) for one in (record, self._trimmed.get(partition)) if one is not None)
        has_expired = self._has_expired(partition, reached + 1) and _source_of(event) not in kept
        return has_expired and (record is None or not self._is_deleted(record))

    def _source_in(self, record: Record) -> tuple[str, ...]:
        site = _text(record, records.SITE) if self._settings.federation else ""
        return site, *(_text(record, name) for name in (records.TOPIC, records.PARTITION, records.OFFSET))

    def _is_deleted(self, record: Record) -> bool:
        """Returns whether the Reader found a record's event deleted, or its topic was deleted before its stamp."""
        site, topic, partition, offset = self._source_in(record)
        if not (partition.isdecimal() and offset.isdecimal()):
            return False
        if int(offset) <= self._deleted.get((site, topic, int(partition)), -1):
            return True
        if (live := records.live_source(record.headers)) is not None:
            return topic_ref(self._topic_id(site, topic)) != live.topic
        return bool(site) and not self._topic_id(site, topic)

    def _check_copy(self, record: Record, event: Event) -> None:
        added = len(records.headers_of(event, 0)) - len(event.headers)
        headers = (*event.headers, SERVICE_MARK) if event.kafka_topic in self._services else event.headers
        facts = {
            "key": record.key == event.key,
            "value": record.value == event.value,
            "headers": without_start(record.headers[:-added]) == without_start(headers),
            "timestamp": not self._keeps_time or record.timestamp_ms == (event.timestamp_ms or 1),
            "partition": record.partition == self._place(event),
        }
        for name in (name for name, is_equal in facts.items() if not is_equal):
            raise _difference(record, f"it has the wrong {name} for {event_label(event)}")
        self._verdict.equal += 1
        self._seen.add((getattr(event, "site", ""), event.kafka_topic))


def _follows(record: Record, event: Event) -> bool:
    """Returns whether a record's position is certainly after an event."""
    with suppress(SettingsError):  # some live positions of a federation do not compare
        return bool(event.position < confirmed_of(parse_any_position(_text(record, records.POSITION))))
    return False


def _source_of(event: Event) -> tuple[str, ...]:
    return getattr(event, "site", ""), event.kafka_topic, str(event.partition), str(event.offset)
