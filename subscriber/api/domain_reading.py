"""The sources of a Reader of one domain: by stamps, and live."""

from dataclasses import replace
from typing import Any

from totalorder.errors import Error
from totalorder.kafka.factory import live_transport_of, transport_of
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList
from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.subscriber.api.options import Options
from totalorder.subscriber.api.selection import Feed, next_batch, next_event
from totalorder.subscriber.api.source import ReadingSource
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live.reading import LiveReading
from totalorder.subscriber.live.session import LiveSettings
from totalorder.subscriber.live_position import LivePosition
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.monitoring.monitor import Monitor, Wait, named
from totalorder.subscriber.monitoring.reporter import Reporter
from totalorder.subscriber.monitoring.topic_checks import UnstampedPartitions, warn_of_unread
from totalorder.subscriber.position import Position
from totalorder.subscriber.session.reader_session import ReaderSession, ReaderSettings
from totalorder.subscriber.start import check_start, check_until
from totalorder.subscriber.validation import checked_choice


def live_arguments(options: Options) -> tuple[Transport, LiveSettings]:
    """Connect the second Kafka client that live delivery needs, and return it with the settings."""
    limits = {"outage_timeout_s": options.outage_timeout_s, "max_poll_records": options.max_buffered}
    connect = live_transport_of(options.client)
    return options.live_transport or connect(options.bootstrap_servers, options.kafka, **limits), LiveSettings(
        options.domain,
        options.id or None,
        options.max_buffered,
        options.max_unconfirmed,
        options.stalled_after_s,
        options.outage_timeout_s,
        options.live,
        options.max_wait_ms,
        options.max_buffered_events,
    )


class StampedReadingSource(ReadingSource):
    """Reads a domain by its stamps."""

    _expects_events = True
    """Whether a topic without events between the start and now is worth a warning."""

    def __init__(self, options: Options) -> None:
        self._check(options)
        super().__init__(options)
        self.name, self._choice = options.domain, checked_choice("a Reader", options.topics, options.pattern)
        settings = ReaderSettings(
            domain=self.name,
            choice=self._choice,
            start=options.start,
            until=options.until,
            skips_lost=options.on_lost == "skip",
            max_buffered=options.max_buffered,
            outage_timeout_s=options.outage_timeout_s,
            warns_of_unseen=options.warn_unseen and self._expects_events,
        )
        own = DomainTopics(domain=self.name).own()
        transport = self.transport = options.transport or transport_of(options.client)(
            options.bootstrap_servers,
            options.kafka,
            prompt=own,
            outage_timeout_s=options.outage_timeout_s,
            max_poll_records=options.max_buffered,
        )
        monitor = Monitor(id=None, domain=self.name, stalled_after_s=options.stalled_after_s)
        self._reporter = Reporter(monitor, self.clock, lambda: transport.silent_s)
        self.news, self.on_look = self._reporter.news, self._reporter.on_look
        self._unread = UnstampedPartitions(transport)
        self._delivered = self._losses = 0
        self.session = ReaderSession(
            transport, settings, clock=self.clock, wall_clock=options.wall_clock, reporter=self._reporter
        )
        self._feed: Feed = self.session
        try:
            self._feed = self._open_feed()
            self.has_fast_path = self._feed is self.session and self.selection is None
            self.session.start()
            self._warn_of_unread()
        except BaseException:
            self.close(None)
            raise

    def _check(self, options: Options) -> None:
        options.check_one_domain()
        check_start(options.start, "earliest", "now")
        check_until(options.until)

    def _open_feed(self) -> Feed:
        return self.session

    def _warn_of_unread(self) -> None:
        options, topics = self.options, self.session.machine.kafka_topics
        if topics and options.warn_unseen and options.transport is None:
            listed = DomainTopicList(self.name, options.bootstrap_servers, options.kafka or {})
            warn_of_unread(topics, listed, self.transport)

    def take_at_once(self) -> Any:
        """See Source."""
        if not isinstance(self.session.ready.made, Event):
            return None
        self._delivered += 1
        return self.session.confirm_next()

    def _is_ready(self) -> bool:
        return bool(self._feed.available)

    def take(self) -> Event | Lost | None:
        """See Source."""
        item = next_event(self._feed, self.selection) if self._is_ready() else None
        self._delivered += item is not None
        self._losses += isinstance(item, Lost)
        return item

    def take_batch(self, most: int) -> EventBatch[Any] | None:
        """See Source."""
        if not self._is_ready():
            return None
        batch = next_batch(self._feed, self.selection, most)
        self._delivered += len(batch) + len(batch.lost)
        self._losses += len(batch.lost)
        return batch

    def empty_batch(self) -> EventBatch[Any]:
        """See Source."""
        return EventBatch((), (), self.session.ready.origin)

    def pump(self, timeout_s: float) -> None:
        """See Source."""
        self._feed.pump(timeout_s)
        self._reporter.look(self._waits)

    def _waits(self) -> list[Wait]:
        """Return what delivery is waiting for, including new events in partitions that are not read yet."""
        machine = self.session.machine
        if self.session.ready or machine.done:
            return []
        if (gap := self.session.gap) is not None:
            return [gap]
        topics = frozenset[str]() if self.silent_s else machine.awaited
        found = self._unread.waits(self.clock(), topics, self.session.event_partitions, machine.partitions)
        return [*machine.waits(), *found]

    @property
    def topics(self) -> tuple[str, ...]:
        """See Reader."""
        return tuple(sorted(self._choice.topics))

    @property
    def position(self) -> Position:
        """See Reader."""
        return self.session.position

    @property
    def frontier(self) -> Position:
        """See Reader."""
        return self.session.frontier

    @property
    def finished(self) -> bool:
        """See Source."""
        return self.session.finished

    @property
    def compacted(self) -> int:
        """See Reader."""
        return self.session.machine.compacted

    @property
    def silent_s(self) -> float:
        """See Reader."""
        return self.transport.silent_s

    def metrics(self) -> Metrics:
        """See Source."""
        ready, hold, (events, stamps) = self.session.ready, self._reporter.hold, self.session.machine.held
        time_ms = ready.front.timestamp_ms if ready and isinstance(ready.front, Event) else -1
        age_s = self.options.wall_clock() - time_ms / 1000 if time_ms >= 0 else 0.0
        return Metrics(
            delivered=self._delivered,
            losses=self._losses,
            filtered=self.filtered,
            compacted=self.compacted,
            ready=self._feed.available,
            buffered_events=events,
            waiting_stamps=stamps,
            g=self.session.handed_g,
            hold=hold,
            stalled=self._reporter.stalled,
            lag_events=self._feed.available,
            lag_s=max(0.0, age_s, 0.0 if hold is None else hold.for_s),
            silent_s=self.silent_s,
        )

    def describe(self) -> str:
        """See Source."""
        chosen = named(self.topics) if self._choice.pattern is None else f"pattern {self._choice.pattern!r}"
        return f"of domain {self.name!r}, {chosen}: at g {self.session.handed_g}"

    def close(self, failure: Error | None) -> None:  # noqa: ARG002
        """See Source."""
        self.session.close()


class LiveReadingSource(StampedReadingSource):
    """Delivers the events of the stamped session before their stamps arrive."""

    _live_class = LiveReading
    live: LiveReading

    def _open_feed(self) -> Feed:
        self.live = self._live_class(self.session, *live_arguments(self.options), self.clock, self._choice)
        return self.live

    def _is_ready(self) -> bool:
        self.live.tick()
        return bool(self.live.available)

    @property
    def live_frontier(self) -> LivePosition | None:
        """See Reader."""
        place, origin = self.live.frontier, self.session.ready.origin
        return None if place is None or origin is None else place.position(origin)

    @property
    def progress(self) -> object:
        """See Source."""
        return self.session.frontier_g, self.live.frontier

    def metrics(self) -> Metrics:
        """See Source."""
        return replace(super().metrics(), live=self.live.delivered_live, unconfirmed=self.live.ledger.pending)

    def close(self, failure: Error | None) -> None:
        """See Source."""
        try:
            super().close(failure)
        finally:
            if self._feed is not self.session:
                self.live.close()
