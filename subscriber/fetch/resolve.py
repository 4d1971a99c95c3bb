"""Finds the stamped position of a LivePosition, and checks that the stamps agree with what was delivered before it."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from totalorder.errors import Contradiction, EventsLost, SequencerUnavailable, SettingsError
from totalorder.kafka.scan import read_range
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.control import Answer, Retired, Skipped
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import KEY_EVERY, SliceLog, find_key
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.fetch.stamps_scanner import Others
from totalorder.subscriber.live_position import LivePosition, RecordRef, fold, scope_of
from totalorder.subscriber.position import Position
from totalorder.subscriber.reading.machine import losses_in
from totalorder.subscriber.reading.stamps import CompleteBatch
from totalorder.subscriber.reading.topic_filter import ALL_TOPICS, TopicFilter

_ALL_BATCHES = 2**63 - 1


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
        self._transport, self._answers, self._others, self._read_grants = transport, answers, others, read_grants
        self._clock, self._timeout_s = clock, timeout_s
        self._deadline = 0.0
        self._scanned_g = 0
        """The end of the last batch that did not have the position."""

    def resolve(self, position: LivePosition, choices: Sequence[TopicFilter]) -> Position:
        """Return the Position that has the same events of the chosen topics before it, waiting for their stamps.

        If one of `choices` is that of the reader which issued the position, its window is checked against the stamps.
        Otherwise the slice log must still have the position's slice, which shows that the job has ordered by it.

        Raises:
            SettingsError: The position is in the future.
            EventsLost: The stamps, or the slice that is needed, were deleted.
            Contradiction: The stamps differ from what was delivered before the position.
            SequencerUnavailable: The stamp did not arrive in time.
        """
        window, self._scanned_g = position.window, position.confirmed.g
        if window is None:
            return position.confirmed
        own = next((one for one in choices if scope_of(one.topics, one.pattern) == window.scope), None)
        if own is not None and not window.events:
            return position.confirmed
        choice = own or choices[0]
        partitions = self._transport.partitions(DomainTopics(domain=position.domain).stamps)
        scanned = own or TopicFilter(pattern=ALL_TOPICS)
        locator = StartLocator(
            self._transport, position.domain, scanned, partitions, lambda *given: self._waited(position, choice, *given)
        )
        try:
            self._restart()
            batches = self._batches(position, locator, scanned, choice)
            g = self._by_slice(position, batches) if own is None else self._by_window(position, batches)
        finally:
            locator.log.stop()
        self._read_grants()
        self._check_losses(position, choice, g)
        return position.confirmed.at(g)

    # --- the stamps ---------------------------------------------------------------------------------------------------

    def _batches(
        self, position: LivePosition, locator: StartLocator, scanned: TopicFilter, choice: TopicFilter
    ) -> Iterator[CompleteBatch]:
        """Yield the batches after the confirmed position, without end. The caller stops at the one that it needs."""
        after = position.confirmed.g
        _, present = locator.log.last_marks()
        if after > present and (present or not any(locator.log.ends.values())):
            raise _in_future(position, f"the latest stamp has g {present}")
        marks, _ = locator.find(position.confirmed, self._answers)
        log, partitions = locator.log, locator.partitions
        for whole in log.walk(marks, scanned, partitions=partitions, after=after, through_batch=_ALL_BATCHES):
            yield whole
            self._scanned_g = max(self._scanned_g, whole.g)
            if whole.g <= present:  # new batches do not extend the wait, or a busy domain could do so for ever
                self._restart()
            if position.kind == "e" and _has_passed(whole, position):
                self._read_grants()
                self._check_losses(position, choice, whole.g)
                raise _differs(position, "the stamps have passed its event: Kafka removed it before the job read it")

    def _by_window(self, position: LivePosition, batches: Iterator[CompleteBatch]) -> int:
        """Return the g of the window's last event. Raises Contradiction unless the stamps have the same events."""
        assert position.window is not None
        checksum, left = 0, position.window.events
        for whole in batches:
            for g, number, offset, crc in whole.rows.table[2:6, :left].T.tolist():
                source = whole.sources[number]
                record = RecordRef(topic_ref(source.topic_id), source.partition, offset)
                checksum, left = fold(checksum, *record, crc), left - 1
                is_event = position.kind == "e" and record == position.record
                if is_event or not left:
                    if left or checksum != position.window.checksum or is_event != (position.kind == "e"):
                        raise _differs(position, "the stamps have other events before it, or another order")
                    return int(g)
        raise AssertionError("the batches have no end")

    def _by_slice(self, position: LivePosition, batches: Iterator[CompleteBatch]) -> int:
        """Return the g of the position's event, or of the last event in the slices before it."""
        ends, found = self._ends_at(position), position.confirmed.g
        for whole in batches:
            refs = [(topic_ref(source.topic_id), source.partition) for source in whole.sources]
            for g, number, offset in whole.rows.table[2:5].T.tolist():
                if position.kind == "e":
                    if (*refs[number], offset) == position.record:
                        return int(g)
                elif (end := ends.get(whole.sources[number])) is not None:
                    if offset >= end:
                        return found
                    found = g
            if position.kind == "p" and _has_passed(whole, position):
                return found
        raise AssertionError("the batches have no end")

    def _check_losses(self, position: LivePosition, choice: TopicFilter, through: int) -> None:
        """Raise Contradiction if a loss notice precedes the position, because its reader had not received that."""
        for loss in losses_in(self._answers, choice):
            if position.confirmed.g < loss.g <= through:
                raise _differs(position, f"Kafka removed records of {loss.topic!r} before the job read them")

    def _waited(self, position: LivePosition, choice: TopicFilter, records: list[Record], came: bool) -> None:
        """Follow each poll of the stamps. Raise if the position's stamp can no longer come, or is overdue."""
        if self._clock() >= self._deadline:
            raise SequencerUnavailable(
                f"No response from the sequencer of domain {position.domain!r} within {self._timeout_s:g} s: position "
                f"{position} is not stamped yet",
                remedy="Check that `totalorder sequence` is running and keeps up, and start again. If it does, the "
                "position is from the future, or its event was deleted before the job read it",
            )
        self._others(records, came)
        if came:
            return
        self._check_losses(position, choice, self._scanned_g)
        for answer in self._answers:
            if isinstance(answer, Retired | Skipped) and position.confirmed.g < answer.g <= self._scanned_g:
                assert position.record is not None
                if position.kind == "e" and topic_ref(answer.topic_id) == position.record.topic:
                    raise _differs(position, f"Kafka removed its event from {answer.topic!r} before the job read it")

    def _restart(self) -> None:
        self._deadline = self._clock() + self._timeout_s

    # --- the slice log ------------------------------------------------------------------------------------------------

    def _ends_at(self, position: LivePosition) -> dict[Source, int]:
        """Return the end offsets at the position's slice. Raises unless the slice log has that slice."""
        assert position.record is not None
        topic, time_ms = DomainTopics(domain=position.domain).slices, position.key[0] - (position.kind == "p")
        if not self._transport.partitions(topic):
            raise _without_slice(position, f"there is no topic {topic}")
        at = Partition(topic, 0)
        first, end = self._transport.beginning_offsets([at])[at], self._transport.end_offsets([at])[at]
        log, key = SliceLog(), None
        with suppress(EventsLost):  # retention came in between
            key = find_key(lambda *offsets: self._read(at, *offsets), first, end, lambda key: key.time_ms < time_ms)
        if key is None:
            raise _without_slice(position, f"{topic} does not reach back to it")
        for begin in range(key.at, end, KEY_EVERY):
            for offset, value in self._read(at, begin, min(end, begin + KEY_EVERY)):
                if (piece := log.add(offset, value)) is not None and piece.time_ms >= time_ms:
                    ends = dict(zip(piece.layout.sources, log.ends.tolist(), strict=True))
                    ranges = piece.ranges if position.kind == "e" else [(one, 0, to) for one, to in ends.items()]
                    if piece.time_ms > time_ms or not any(_holds(*one, position.record) for one in ranges):
                        raise _without_slice(position, f"{topic} has other slices, as after it was recreated")
                    return ends
        raise _in_future(position, f"the slice log ends at time {log.time_ms}, before {time_ms}")

    def _read(self, at: Partition, begin: int, end: int) -> list[tuple[int, bytes | None]]:
        def polled(records: list[Record]) -> None:
            self._others([record for record in records if record.topic != at.topic], bool(records))

        found = read_range(self._transport, at, begin, end, polled)
        self._restart()
        return [(record.offset, record.value) for record in found]


def _holds(source: Source, begin: int, end: int, record: RecordRef) -> bool:
    return begin <= record.offset < end and (topic_ref(source.topic_id), source.partition) == record[:2]


def _has_passed(whole: CompleteBatch, position: LivePosition) -> bool:
    """Return whether a batch has read the position's record, or a later one of its partition."""
    assert position.record is not None
    return any(_holds(source, 0, end, position.record) for source, end in zip(whole.sources, whole.ends, strict=True))


def _instead(position: LivePosition) -> str:
    return f'start=Position.parse("{position.confirmed}") (--start {position.confirmed})'


def _differs(position: LivePosition, what: str) -> Contradiction:
    return Contradiction(
        f"Live delivery differs from the stamps: at position {position}, {what}",
        remedy="Check whether the slices topic was deleted, or Kafka removed records, before the job had read them. "
        f"The stamps decide. {_instead(position)} delivers the events that were unconfirmed again, in their stamped "
        "order, so first undo their effects or prepare to skip them",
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
