"""Finds the positions at which queries and micro-batches start and end. It reads stamps and grants, but no events."""

import logging
import time
from dataclasses import dataclass
from datetime import datetime

from totalorder.errors import EventsLost, HistoryLost, SequencerUnavailable, SettingsError
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.compacted import unread_yet
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList
from totalorder.kafka.scan import read_range
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.control import Answer, Grant, Retired, decode_answer
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.position import Expired
from totalorder.spark.options import SourceOptions
from totalorder.subscriber.fetch.history import HistoryCheck
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.fetch.time_bounds import TimeBounds
from totalorder.subscriber.position import Position, stamped_witness
from totalorder.subscriber.reading.machine import losses_in
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.session.resume.completeness import has_had_records
from totalorder.subscriber.start import Published, Start
from totalorder.subscriber.witness import Witness

_LOG = logging.getLogger("totalorder.spark")
_NEVER = 2**63 - 1
_RETRY_S = 0.05
_PARTLY_WRITTEN_S = 10
"""How long the stamps partitions may differ in whether they have the first batch after all stamps expired."""


@dataclass(kw_only=True)
class Idle:
    """A range of the order in which the chosen topics have no event and no loss."""

    after: Position
    g: int
    since_s: float | None = None
    """When the range's first batch was stamped, in seconds since the Unix epoch. It is 0 once retention has run."""


class Bounds:
    """Keeps its connections until `close`, because a stream asks for the newest position at every trigger."""

    def __init__(self, options: SourceOptions) -> None:
        names = DomainTopics(domain=options.domain)
        self._options, self._stamps, self._grants = options, names.stamps, Partition(names.grants, 0)
        self._transport = BuiltinTransport(
            options.servers, options.kafka, prompt={names.stamps, names.grants}, outage_timeout_s=options.timeout_s
        )
        self._newest: tuple[object, int] = None, 0
        """The id and end offsets of the stamps topic, and the last g below them."""
        self._newest_witness: Witness | None = None
        self._checked: tuple[object, ...] = ()
        """The last witness that was found, and `_newest` at that time."""
        self._heard_s = 0.0
        self._answers: dict[bytes | None, Answer] = {}
        """The grants topic, compacted, up to `_grants_end`."""
        self._grants_end = 0
        self._begins: dict[int, int] = {}
        self._idle: Idle | None = None

    def newest(self) -> Position:
        """Returns the position of the last stamp. Its g is 0 if Kafka has no stamps."""
        scanner, log = self._locator().log, self._transport.topic_id(self._stamps)
        if (ends := (log, scanner.ends)) != self._newest[0]:
            self._newest = ends, scanner.last_marks()[1]
            self._newest_witness = scanner.witnesses.get(self._newest[1])
        return Position(self._options.domain, log, self._newest[1])

    def present(self) -> Position:
        """Like `newest`, once the chosen topics' events that Kafka has now are stamped. Raises SyncTimeout."""
        with self._options.reader(start="now", until="end", on_lost="skip", warn_unseen=False) as reader:
            while not reader.finished:
                reader.poll_batch(timeout_s=_RETRY_S)
        return self.newest()

    def witness_at(self, g: int) -> Witness | None:
        """Returns the batch with a g that the last call of `newest` has reached."""
        if 0 < g < self._newest[1]:
            log = self._locator().log
            found = log.search_in(0, log.ends[0], lambda probe: probe.g < g).first
            if found is not None:
                return Witness(found.g, found.time_ms)
        return self._newest_witness if g else None

    def check_history(self, position: Position, holder: str) -> None:
        """Raises HistoryLost if the stamps at the last call of `newest` lack the position's witness."""
        witness = stamped_witness(position)
        if witness in (None, self._newest_witness) or (witness, self._newest) == self._checked:
            return
        if position.log == self._transport.topic_id(self._stamps):  # `check_reached` reports a recreated domain
            self._heard_s = time.monotonic()
            try:
                HistoryCheck(self._transport, self._options.domain, self._polled).require(position, holder)
            except HistoryLost as lost:
                remedy = (
                    f"Use startingOffsets={lost.start}, and for a stream a new checkpointLocation. First remove the "
                    "results of the events after that point, or accept them"
                )
                raise HistoryLost(lost.what, remedy=remedy, start=lost.start) from None
        self._checked = witness, self._newest

    def require_stamps(self) -> None:
        """Raises EventsLost if retention has deleted all stamps, so that the newest position is unknown."""
        if any(self._locator().log.begins.values()) and not self.newest().g:
            raise EventsLost(
                f"Stamps deleted: {self._stamps} is empty, so the order has no position to start at",
                remedy="Start the query after the next event is stamped, and increase that topic's retention",
            )

    def check_topics(self) -> None:
        """Raises SettingsError for a topic that the domain does not read, unless it has retired that topic."""
        options = self._options
        if options.topics is None:
            return
        self._locator()
        answers = self._read_grants()
        listed = DomainTopicList(options.domain, options.servers, options.kafka).look_up(self._transport)
        topic_by = next((one.topic_by for one in answers if isinstance(one, Grant)), listed and listed.topic_by)
        retired = {one.topic for one in answers if isinstance(one, Retired)}
        if topic_by not in (None, "topic"):
            return  # Any key or header can name a topic.
        for name in sorted(set(options.topics) - retired - (listed.names if listed else set())):
            if not (exists := self._transport.partitions(name)) or listed:
                cause = f"domain {options.domain!r} does not read" if exists else "Kafka has no topic"
                error = SettingsError(
                    f"Unknown topic: {cause} {name!r}",
                    remedy="Check the option subscribe and the sequencer's topics. It admits a new topic within "
                    "topic_poll_s. To wait for a topic, use subscribePattern",
                )
                if topic_by or exists:
                    raise error
                _LOG.warning("%s", error)  # It may be a key or a header.

    def locate_start(self, through: int = _NEVER) -> tuple[Position, Expired | None]:
        """Returns the query's start, and the deleted events after it that are no loss.

        "earliest" takes only the events up to g `through` into account. Unless losses are allowed, it raises EventsLost
        if events have outlived their stamps.
        """
        if self._options.start != "earliest":
            return self.locate(self._options.start), None

        locator = self._locator()
        if unordered := locator.describe_expired():
            if self._options.fails_on_loss:
                raise EventsLost(unordered, remedy="To start at the oldest remaining stamp, set failOnDataLoss=false")
            _LOG.warning("totalorder: %s. They are left out", unordered)

        found = locator.earliest(self._read_grants(), through)
        return self.newest().at(min(max(found.start_g, found.oldest_g), through)), found.expired

    def locate(self, point: Start) -> Position:
        """Returns a point's position. Raises SettingsError if it is in another order or after the last stamp."""
        if isinstance(point, Position):
            newest = self.newest()
            self.check_history(point, "an option has")
            check_reached(point, newest)
            return newest.at(point.g)
        if point == "now":
            return self.newest()
        with self._options.reader(start=point) as reader:
            return reader.position

    def locate_end(self, point: Start) -> Position:
        """Like `locate`, for the end of a query."""
        if not isinstance(point, Published | datetime):
            return self.locate(point)

        options, locator = self._options, self._locator()
        times = TimeBounds(
            self._transport, options.domain, options.choice, others=self._polled, read_grants=self._read_grants
        )
        if (span := times.resolve_any(point, time.monotonic, options.timeout_s)) is not None:
            return self.newest().at(span.until_g)
        assert isinstance(point, datetime)
        _, g = locator.stamped_from(point)
        return self.newest().at(g)

    def added_with_events(self, before: TopicFilter, choice: TopicFilter, at: Position) -> list[str]:
        """Returns the topics of `choice` that `before` lacks, and that have had an event up to a position."""
        if choice.pattern is None:
            if not (added := [name for name in sorted(choice.topics) if not before.selects(name)]):
                return []
            choice = TopicFilter(tuple(added))
        elif choice.pattern == before.pattern:
            return []

        locator = self._locator(choice)
        firsts = locator.first_stamps()
        late = {name for name, (g, n) in firsts.items() if (g <= at.g or n > 1) and not before.selects(name)}
        if any(locator.log.begins.values()):  # All stamps of a topic may have expired.
            late.update(name for name in choice.topics - firsts.keys() if has_had_records(self._transport, name))
        return sorted(late)

    def reaches(self, position: Position) -> bool:
        """Returns whether Kafka has all stamps after a position."""
        try:
            self._locator().find(position, self._read_grants())
        except EventsLost:
            return False
        return True

    def idle_after(self, after: Position, through: int) -> Idle:
        """Returns the idle range that follows a position. It scans only new stamps, up to g `through`."""
        if self._idle is None or self._idle.after != after:
            self._idle = Idle(after=after, g=after.g)
        idle, deadline = self._idle, time.monotonic() + _PARTLY_WRITTEN_S
        while idle.g < through:
            locator = self._locator()
            try:
                self._extend(idle, locator, through)
                break
            except EventsLost:
                if time.monotonic() > deadline or all(self._begins[at] < end for at, end in locator.log.ends.items()):
                    raise
                time.sleep(_RETRY_S)
            finally:
                locator.log.stop()
        return idle

    def _extend(self, idle: Idle, locator: StartLocator, through: int) -> None:
        choice, log = self._options.choice, locator.log
        marks, _ = locator.find(idle.after.at(idle.g), self._read_grants())
        for whole in log.walk(marks, choice, partitions=locator.partitions, after=idle.g, through_batch=_NEVER):
            if idle.since_s is None and whole.g > idle.g:
                idle.since_s = whole.time_ms / 1000
            if len(whole.rows) or whole.g >= through:
                break
        log.stop()
        losses = [one.g for one in losses_in(self._read_grants(log.control_g), choice) if one.g > idle.after.g]
        idle.g = min([through, *(g - 1 for g in (*whole.rows.g[:1].tolist(), *losses))])

    def _read_grants(self, needed_g: int = 0) -> list[Answer]:
        """Returns all responses. It waits for the one at `needed_g`, which the job may write after its stamps."""
        transport, at, deadline = self._transport, self._grants, time.monotonic() + self._options.timeout_s
        while True:
            if (end := transport.end_offsets([at])[at]) > self._grants_end:
                begin, self._heard_s = max(self._grants_end, transport.beginning_offsets([at])[at]), time.monotonic()
                records = read_range(transport, at, begin, end, lambda found: self._polled(found, bool(found)))
                for key, answer in ((one.key, decode_answer(one.value)) for one in records if one.value is not None):
                    if answer.g >= self._answers.get(key, answer).g:  # A replay writes earlier responses again.
                        self._answers[key] = answer
                self._grants_end = end
            if not needed_g or any(one.g >= needed_g for one in self._answers.values()):
                return list(self._answers.values())
            if time.monotonic() > deadline:
                raise SequencerUnavailable(
                    f"No progress for {self._options.timeout_s:g} s: {at.topic} lacks the response at g {needed_g}",
                    remedy="Check that `totalorder sequence` is running, or increase kafkaConsumer.pollTimeoutMs",
                )
            time.sleep(_RETRY_S)

    def _locator(self, choice: TopicFilter | None = None) -> StartLocator:
        options, self._heard_s = self._options, time.monotonic()
        if not (partitions := self._transport.partitions(self._stamps)):
            raise SettingsError(
                f"Domain not found: {options.domain!r} has no topic {self._stamps} on this broker",
                remedy="Check the options domain and kafka.bootstrap.servers",
            )
        locator = StartLocator(self._transport, options.domain, choice or options.choice, partitions, self._polled)
        if self._idle is not None and self._idle.since_s and locator.log.begins != self._begins:
            self._idle.since_s = 0
        self._begins = locator.log.begins
        return locator

    def _polled(self, _: list[Record], has_progress: bool) -> None:
        if has_progress:
            self._heard_s = time.monotonic()
        elif time.monotonic() > self._heard_s + self._options.timeout_s:
            raise unread_yet(self._stamps, self._options.timeout_s, "kafkaConsumer.pollTimeoutMs")

    def close(self) -> None:
        """Disconnects."""
        self._transport.close()


def check_reached(position: Position, newest: Position) -> None:
    """Raises SettingsError if a position belongs to another order, or lies after `newest`."""
    position.check_order(newest)
    if position.g > newest.g:
        raise SettingsError(
            f"Position is after the last stamp: {position}, but the stamps end at g {newest.g}",
            remedy="Use latest or an earlier position. If a query has read that far, Kafka has lost stamps",
        )
