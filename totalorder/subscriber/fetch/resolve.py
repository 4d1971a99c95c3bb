"""Finds the stamped position of a LivePosition, and checks that the stamps agree with what was delivered before it."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from totalorder.errors import EventsLost, SequencerUnavailable, SettingsError
from totalorder.kafka.scan import read_range
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.control import Answer, Retired, Skipped
from totalorder.sequencer.wire.damage import damage_in
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import KEY_EVERY, Slice, SliceLog, find_key, slice_order_with_tau
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.rows import CRC, OFFSET, SOURCE, G
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.fetch.stamps_scanner import Others, forward_to
from totalorder.subscriber.live_position import LiveMismatch, LivePosition, RecordRef, fold, scope_of
from totalorder.subscriber.position import Position
from totalorder.subscriber.reading.machine import losses_in
from totalorder.subscriber.reading.stamps import CompleteBatch
from totalorder.subscriber.reading.topic_filter import ALL_TOPICS, TopicFilter

_ALL_BATCHES = 2**63 - 1


class _TopicRetired(LiveMismatch):
    """The stamps have passed the position without reaching it, and a topic was retired in between."""


class PositionResolver:
    """Resolves live positions before a session reads any stamps on the same transport.

    Args:
        transport: The session's transport.
        answers: The records of the grants topic. `others` appends those that arrive meanwhile.
        others: Receives the records of other topics; see StampsScanner.
        read_grants: Reads the grants topic to its current end.
        clock: A monotonic clock in seconds.
        timeout_s: How long to wait for a stamp or a record.
    """

    def __init__(
        self,
        transport: Transport,
        answers: Sequence[Answer],
        *,
        others: Others,
        read_grants: Callable[[], None],
        clock: Callable[[], float],
        timeout_s: float,
    ) -> None:
        self._transport = transport
        self._answers = answers
        self._others = others
        self._read_grants = read_grants
        self._clock = clock
        self._timeout_s = timeout_s
        self._deadline = 0.0
        self._scanned_g = 0
        """The end of the last batch that did not have the position."""
        self._has_record = False
        """Whether a scanned batch has passed the position's record."""

    def resolve(self, position: LivePosition, choices: Sequence[TopicFilter]) -> Position:
        """Return the Position that has the same events of the chosen topics before it, waiting for their stamps.

        If one of `choices` is that of the reader which issued the position, its window is checked against the stamps.
        Otherwise the slice log must still have the position's slice, which shows that the job has ordered by it.
        That also applies if a topic was deleted before its events in the window were stamped.

        Raises:
            SettingsError: The position is in the future.
            EventsLost: The stamps, or the slice that is needed, were deleted.
            Contradiction: The stamps differ from what was delivered before the position.
            SequencerUnavailable: The stamp did not arrive in time.
        """
        window = position.window
        if window is None:
            return position.confirmed

        own = next((one for one in choices if scope_of(one.topics, one.pattern) == window.scope), None)
        if own is not None and not window.events:
            return position.confirmed

        choice = own or choices[0]
        if own is None:
            g = self._by_slice(position, TopicFilter(pattern=ALL_TOPICS), choices)
        else:
            try:
                with self._scan(position, own, own) as batches:
                    g = self._by_window(position, batches)
            except LiveMismatch as mismatch:
                g = self._after_deletion(position, own, mismatch)

        self._read_grants()
        self._check_losses(position, choice, g)
        return position.confirmed.at(g)

    # --- the stamps ---------------------------------------------------------------------------------------------------

    @contextmanager
    def _scan(
        self, position: LivePosition, scanned: TopicFilter, choice: TopicFilter
    ) -> Iterator[Iterator[CompleteBatch]]:
        self._scanned_g = position.confirmed.g
        self._has_record = False
        partitions = self._transport.partitions(DomainTopics(domain=position.domain).stamps)
        locator = StartLocator(
            self._transport, position.domain, scanned, partitions, lambda *given: self._waited(position, choice, *given)
        )
        try:
            self._restart()
            yield self._batches(position, locator, scanned, choice)
        finally:
            locator.log.stop()

    def _batches(
        self, position: LivePosition, locator: StartLocator, scanned: TopicFilter, choice: TopicFilter
    ) -> Iterator[CompleteBatch]:
        """Yield the batches after the confirmed position, without end. The caller stops at the one that it needs."""
        after = position.confirmed.g
        _, present = locator.log.last_marks()
        if after > present and (present or not any(locator.log.ends.values())):
            raise _in_future(position, f"the latest stamp has g {present}")

        marks, _ = locator.find(position.confirmed, self._answers)
        log = locator.log
        partitions = locator.partitions

        for whole in log.walk(marks, scanned, partitions=partitions, after=after, through_batch=_ALL_BATCHES):
            self._has_record |= _has_passed(whole, position)
            yield whole
            self._scanned_g = max(self._scanned_g, whole.g)
            if whole.g <= present:  # new batches do not extend the wait, or a busy domain could do so for ever
                self._restart()

            if position.kind == "e" and _has_passed(whole, position):
                self._read_grants()
                self._check_losses(position, choice, whole.g)
                raise _differs(position, "the stamps have passed its event: Kafka removed it before the job read it")
            if position.kind == "p" and self._ends_slice(whole):
                raise _differs(position, "the stamps have fewer events before it")
            if whole.g >= present:  # in a busy domain, no poll comes back empty
                self._check_removed(position, choice)

    def _ends_slice(self, whole: CompleteBatch) -> bool:
        """Return whether the slice of the position's record is stamped completely with this batch.

        A repair splits a slice: one batch takes its start, the next skips the damage, and a later one takes the rest.
        """
        repairs = (one for one in self._answers if isinstance(one, Skipped) and one.lost and damage_in(one))
        return self._has_record and not any(one.batch - 1 <= whole.batch <= one.batch for one in repairs)

    def _by_window(self, position: LivePosition, batches: Iterator[CompleteBatch]) -> int:
        """Return the g of the window's last event. Raises Contradiction unless the stamps have the same events."""
        assert position.window is not None
        checksum = 0
        left = position.window.events

        for whole in batches:
            for g, number, offset, crc in zip(*whole.rows.part(0, left).lists(G, SOURCE, OFFSET, CRC), strict=True):
                source = whole.sources[number]
                record = RecordRef(topic_ref(source.topic_id), source.partition, offset)
                checksum = fold(checksum, *record, crc)
                left -= 1
                is_event = position.kind == "e" and record == position.record
                if is_event or not left:
                    if left or checksum != position.window.checksum or is_event != (position.kind == "e"):
                        raise _differs(position, "the stamps have other events before it, or another order")
                    return int(g)
        raise AssertionError("the batches have no end")

    def _by_slice(self, position: LivePosition, scanned: TopicFilter, choices: Sequence[TopicFilter]) -> int:
        """Return the g of the position's event, or else of the last event before the position."""
        assert position.record is not None
        piece, ends = self._slice_of(position)
        found = position.confirmed.g
        begins = ends | {source: begin for source, begin, _ in piece.ranges if position.kind == "e"}
        stamps: dict[tuple[Source, int], int] = {}  # the g of the other events in the slice of the position's event

        with suppress(_TopicRetired), self._scan(position, scanned, choices[0]) as batches:
            for whole in batches:
                refs = [(topic_ref(source.topic_id), source.partition) for source in whole.sources]
                for g, number, offset in zip(*whole.rows.lists(G, SOURCE, OFFSET), strict=True):
                    if position.kind == "e" and (*refs[number], offset) == position.record:
                        return int(g)
                    if (source := whole.sources[number]) not in ends:
                        if refs[number][0] == position.record.topic:  # see `_has_left`
                            found = g
                        continue
                    if offset < begins[source]:
                        found = g
                    elif position.kind == "p":
                        return found
                    elif offset < ends[source] and any(_may_select(one, piece, source.topic) for one in choices):
                        stamps[source, offset] = g
                if position.kind == "p" and self._ends_slice(whole):
                    return found
        return max([found, *self._before_key(position, piece, stamps)])

    def _check_losses(self, position: LivePosition, choice: TopicFilter, through: int) -> None:
        """Raise Contradiction if a loss notice precedes the position, because its reader had not received that."""
        for loss in losses_in(self._answers, choice):
            if position.confirmed.g < loss.g <= through:
                raise _differs(position, f"Kafka removed records of {loss.topic!r} before the job read them")

    def _waited(self, position: LivePosition, choice: TopicFilter, records: list[Record], received: bool) -> None:
        """Follow each poll of the stamps. Raise if the position's stamp can no longer come, or is overdue."""
        if self._clock() >= self._deadline:
            raise SequencerUnavailable(
                f"No response from the sequencer of domain {position.domain!r} within {self._timeout_s:g} s: position "
                f"{position} is not stamped yet",
                remedy=unstamped_remedy(position),
            )
        self._others(records, received)
        if not received:
            self._check_removed(position, choice)

    def _check_removed(self, position: LivePosition, choice: TopicFilter) -> None:
        """Raise if the responses in the scanned batches show that the position's record will get no stamp."""
        assert position.record is not None
        self._check_losses(position, choice, self._scanned_g)
        removals = [one for one in self._answers if isinstance(one, Retired | Skipped)]
        for one in removals:
            if position.confirmed.g < one.g <= self._scanned_g and topic_ref(one.topic_id) == position.record.topic:
                mismatch = _differs(position, f"Kafka removed its event from {one.topic!r} before the job read it")
                # A batch that skips offsets answers requests ahead of the log, so it may not have reached the slice.
                if not any(isinstance(other, Skipped) and other.batch == one.batch for other in removals):
                    raise _TopicRetired(mismatch.what, remedy=mismatch.remedy)
                if position.kind == "e":
                    raise mismatch

    def _restart(self) -> None:
        self._deadline = self._clock() + self._timeout_s

    # --- deleted topics -----------------------------------------------------------------------------------------------

    def _after_deletion(self, position: LivePosition, own: TopicFilter, mismatch: LiveMismatch) -> int:
        """Return the g of a position whose window lacks the stamps of a deleted topic. Otherwise raise `mismatch`.

        An event's sort key does not depend on other topics, so the remaining events are stamped as they were delivered.
        """
        try:
            piece, ends = self._slice_of(position)
        except EventsLost, SettingsError:
            raise mismatch from None
        self._read_grants()
        topics = {(source.topic, source.topic_id) for source in ends}
        retired = (one for one in self._answers if isinstance(one, Retired) and one.g > position.confirmed.g)
        topics |= {(one.topic, one.topic_id) for one in retired}
        if not any(
            _may_select(own, piece, name) and self._transport.topic_id(name) != was for name, was in sorted(topics)
        ):
            raise mismatch
        return self._by_slice(position, own, [own])

    def _before_key(self, position: LivePosition, piece: Slice, stamps: dict[tuple[Source, int], int]) -> Iterator[int]:
        """Yield the g of those of a slice's events that sort before the position. Their keys need their timestamps."""
        sources = {source for source, _ in stamps}
        for source, begin, end in piece.ranges:
            if source not in sources or self._transport.topic_id(source.topic) != source.topic_id:
                continue  # an event of another deleted topic cannot be repeated

            at = Partition.of(source)
            is_trimmed = self._transport.beginning_offsets([at])[at] > begin
            found = [] if is_trimmed else self._records(at, begin, end)
            if is_trimmed or (
                len(found) < end - begin and "compact" in (self._transport.cleanup(at.topic) or "compact")
            ):
                raise _differs(position, f"its topic was deleted, and Kafka removed records of {at.topic!r} next to it")

            for tau, record in slice_order_with_tau(piece, {source: found}):
                key = piece.time_ms, tau, piece.layout.ranks[source.topic_id], source.partition, record.offset
                if key < position.key and (source, record.offset) in stamps:
                    yield stamps[source, record.offset]

    # --- the slice log ------------------------------------------------------------------------------------------------

    def _slice_of(self, position: LivePosition) -> tuple[Slice, dict[Source, int]]:
        """Return the position's slice and the end offsets at it. Raises unless the slice log has that slice."""
        assert position.record is not None
        topic = DomainTopics(domain=position.domain).slices
        time_ms = position.key[0] - (position.kind == "p")

        if not self._transport.partitions(topic):
            raise _without_slice(position, f"there is no topic {topic}")
        at = Partition(topic, 0)
        first = self._transport.beginning_offsets([at])[at]
        end = self._transport.end_offsets([at])[at]

        log = SliceLog()
        key = None
        with suppress(EventsLost):  # retention came in between
            key = find_key(lambda *offsets: self._read(at, *offsets), first, end, lambda key: key.time_ms < time_ms)
        if key is None:
            raise _without_slice(position, f"{topic} does not reach back to it")

        for begin in range(key.at, end, KEY_EVERY):
            for offset, value in self._read(at, begin, min(end, begin + KEY_EVERY)):
                if (piece := log.add(offset, value)) is not None and piece.time_ms >= time_ms:
                    ends = dict(zip(piece.layout.sources, log.ends.tolist(), strict=True))
                    ranges = piece.ranges if position.kind == "e" else [(one, 0, to) for one, to in ends.items()]
                    has_record = any(_holds(*one, position.record) for one in ranges) or self._has_left(position, ends)
                    if piece.time_ms > time_ms or not has_record:
                        raise _without_slice(position, f"{topic} has other slices, as after it was recreated")
                    return piece, ends
        raise _in_future(position, f"the slice log ends at time {log.time_ms}, before {time_ms}")

    def _has_left(self, position: LivePosition, ends: dict[Source, int]) -> bool:
        """Return whether a position between events names a record whose topic was retired before its slice."""
        assert position.record is not None
        retired = {one.topic_id for one in self._answers if isinstance(one, Retired)} - {at.topic_id for at in ends}
        return position.kind == "p" and position.record.topic in map(topic_ref, retired)

    def _read(self, at: Partition, begin: int, end: int) -> list[tuple[int, bytes | None]]:
        return [(record.offset, record.value) for record in self._records(at, begin, end)]

    def _records(self, at: Partition, begin: int, end: int) -> list[Record]:
        found = read_range(self._transport, at, begin, end, forward_to(self._others, at.topic))
        self._restart()
        return found


def _may_select(choice: TopicFilter, piece: Slice, kafka_topic: str) -> bool:
    return piece.layout.topic_by != "topic" or choice.selects(kafka_topic)


def _holds(source: Source, begin: int, end: int, record: RecordRef) -> bool:
    return begin <= record.offset < end and (topic_ref(source.topic_id), source.partition) == record[:2]


def _has_passed(whole: CompleteBatch, position: LivePosition) -> bool:
    """Return whether a batch has read the position's record, or a later one of its partition."""
    assert position.record is not None
    return any(_holds(source, 0, end, position.record) for source, end in zip(whole.sources, whole.ends, strict=True))


def unstamped_remedy(position: LivePosition) -> str:
    """Return the remedy for a position whose stamp is needed and has not come."""
    return (
        "Check that `totalorder sequence` is running and keeps up, and start again. If it does, the "
        "position is from the future, its event was deleted before the job read it, or Kafka was restored "
        f"from a backup. Then use {_instead(position)}"
    )


def _instead(position: LivePosition) -> str:
    return f'start=Position.parse("{position.confirmed}") (--start {position.confirmed})'


def _differs(position: LivePosition, what: str) -> LiveMismatch:
    return LiveMismatch(
        f"Live delivery differs from the stamps: at position {position}, {what}",
        remedy="Check whether Kafka was restored from a backup, or lost slices or records before the job had read "
        f"them. The stamps decide. {_instead(position)} delivers the events that were unconfirmed again, in their "
        "stamped order, so first undo their effects or prepare to skip them",
    )


def _in_future(position: LivePosition, why: str) -> SettingsError:
    return SettingsError(
        f"Position is in the future: {why}, but the position is {position}",
        remedy='Check whether Kafka was restored from a backup. start="now" starts with new events',
    )


def _without_slice(position: LivePosition, why: str) -> EventsLost:
    return EventsLost(
        f"Slice deleted: position {position} was issued for other topics, so its slice is needed to verify it, but "
        f"{why}",
        remedy=f"Use the topics of the reader that issued it, or {_instead(position)}, which repeats the events in "
        "between. Keep slices for as long as stamps",
    )
