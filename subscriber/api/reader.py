"""`Reader`: reads a domain's total order from any position, without subscribing."""

import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, TypeVar

from totalorder.errors import Error, SettingsError
from totalorder.kafka.factory import CLIENTS, Client, live_transport_of, transport_of
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList
from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.subscriber.api.call_guard import CallGuard
from totalorder.subscriber.api.display import format_repr
from totalorder.subscriber.api.event_stream import ITERATE_S, EventStream
from totalorder.subscriber.api.federated import check_one_domain, dispatching
from totalorder.subscriber.api.selection import Selection
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Handed, with_payload
from totalorder.subscriber.live.reading import LiveReading, TimedReading
from totalorder.subscriber.live.session import LiveSettings
from totalorder.subscriber.monitoring.monitor import Monitor, Wait, named
from totalorder.subscriber.monitoring.reporter import Reporter
from totalorder.subscriber.monitoring.topic_checks import UnstampedPartitions, warn_of_unread
from totalorder.subscriber.position import Position
from totalorder.subscriber.session.reader_session import ReaderSession, ReaderSettings
from totalorder.subscriber.start import Start, Until, check_start, check_until
from totalorder.subscriber.validation import (
    check_choice,
    check_count,
    check_deserializer,
    check_late_limits,
    check_live,
    check_seconds,
    check_timeout,
    checked_choice,
)

T = TypeVar("T")


class Reader(EventStream[Handed]):
    """Reads events in a domain's total order without subscribing.

        with Reader(["orders", "payments"], domain="shop", start=stored_position, until="now") as reader:
            for event in reader:
                print(event.position, event.topic, event.value)

    Use it to load history into a new service, to replay events or to inspect what happened. Events have the same `g`
    and `n` as for every subscriber, but `entries` is empty and `tag` is None. A Reader has no id, writes nothing and
    delays nobody, so any number can run. While the job is down, it reads the events that are already stamped.

    `start` and `until` each name one point in the order, the same for all topics:

    - A Position: reading starts after it, or ends with it. Starting at `event.position` returns exactly the events that
      follow `event`.
    - A datetime with a time zone: reading starts with, or ends before, the first batch stamped at or after that time.
      Starting there includes every event published after that time, and may include older events that were stamped
      late. If the job's clock was set back, any of the points where it passed that time may be chosen; use an earlier
      time or a Position.
    - "earliest" (`start` only): after the last event that Kafka has deleted from these topics, so that there are no
      gaps. Finding this point reads all stamps once.
    - "now": after everything that is stamped when reading starts.

    Use a Reader from one thread; only `stop` may be called from another. It logs what it waits for to the logger
    "totalorder.subscriber". After an error it cannot be used again: create a new one from your stored position.

    Args:
        topics: The names of the topics to read. Give either `topics` or `pattern`.
        pattern: A regular expression that must match the whole topic name.
        domain: The name of the domain.
        bootstrap_servers: The Kafka brokers, as comma-separated `host:port` pairs.
        start: Where reading starts; see above.
        until: Where reading ends; see above. None reads forever.
        where: A content filter (docs/reference/filters.md). Only matching events, and every Lost, are returned.
        on_lost: What to do when Kafka has deleted an event. "fail" raises EventsLost after all earlier events are
            delivered. "skip" delivers a Lost instead; annotate the reader as `Reader[Event | Lost]`. Deleted stamps
            always raise EventsLost, because the order is unknown without them.
        live: Whether to deliver each event as soon as the slice log fixes its place, without waiting for its stamp
            (docs/guides/live.md). The events and their order are the same, but each is a LiveEvent, which has no `g`,
            `n`, `entries` or `position`. `position` follows the stamps. Not available with `until`.
        max_unconfirmed: With `live`, delivery waits for the job once this many delivered events have no stamp yet.
        outage_timeout_s: How many seconds to retry while no broker responds.
        max_buffered: The approximate maximum number of buffered events per Kafka partition.
        stalled_after_s: Log a warning when published events stay unstamped for this many seconds. An idle topic causes
            no warning.
        deserializer: A function from an Event to its `payload`, as for Subscriber.
        client: The Kafka client: "kafka-python", or "confluent" for librdkafka (the extra `fast`).
        kafka: Kafka client settings, by their Java names. "sasl.oauthbearer.token.callback" may be a function.
        federation: A federation file (docs/guides/sites.md), or a Federation. The topics are then names such as
            "eu/orders", and the events of all their sites arrive in one order. It replaces `domain`,
            `bootstrap_servers` and `kafka`.
        wait_for: With `federation`: "all" also waits for the sites without chosen topics, so that an event which you
            publish at any site follows those that you have received.
        max_wait_ms: Stop waiting for a slow site (with `federation`) or an unavailable partition (with `live`) when an
            event has waited this long. Its late events are then tagged "out_of_order".
        max_buffered_events: Stop waiting likewise when more than this many events wait. In a federation with only
            `max_wait_ms`, it is ten times `max_buffered`.
        transport: Replaces the Kafka client, for tests.
        live_transport: Replaces the second Kafka client that `live` needs, for tests.
        clock: A monotonic clock in seconds, for tests.
        wall_clock: A clock in seconds since the Unix epoch, for tests.

    Raises:
        BrokerUnavailable: No broker is reachable, or the records needed to find the start do not arrive within
            `outage_timeout_s`.
        SettingsError: An argument is invalid, such as a position from another domain or incarnation.
        EventsLost: The stamps do not reach back to `start`.
        Defect: An internal invariant of totalorder failed.
        Error: The domain does not exist.
    """

    _begun = _timed = False
    _live: LiveReading | None = None

    def __init__(
        self,
        topics: Iterable[str] | None = None,
        *,
        pattern: str | None = None,
        domain: str = "",
        bootstrap_servers: str = "localhost:9092",
        start: Start = "earliest",
        until: Until = None,
        where: str | None = None,
        on_lost: Literal["fail", "skip"] = "fail",
        live: bool = False,
        max_unconfirmed: int = 100_000,
        outage_timeout_s: float = 60.0,
        max_buffered: int = 1_000,
        stalled_after_s: float = 10.0,
        deserializer: Callable[[Event], Any] | None = None,
        client: Client = "kafka-python",
        kafka: Mapping[str, Any] | None = None,
        federation: Any = None,
        wait_for: Literal["own", "all"] = "own",
        max_wait_ms: int | None = None,
        max_buffered_events: int | None = None,
        transport: Transport | None = None,
        live_transport: Transport | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        check_one_domain(domain, federation, wait_for)
        check_choice("on_lost", on_lost, "fail", "skip")
        check_choice("client", client, *CLIENTS)
        check_seconds("outage_timeout_s", outage_timeout_s)
        check_deserializer(deserializer)
        check_count("max_buffered", max_buffered)
        check_seconds("stalled_after_s", stalled_after_s)
        check_start(start, "earliest", "now")
        check_until(until)
        check_live(live, max_unconfirmed, transport, live_transport)
        late_limits = {"max_wait_ms": max_wait_ms, "max_buffered_events": max_buffered_events}
        check_late_limits(live, **late_limits)
        if until is not None and (live or self._timed):
            raise SettingsError(
                "live=True cannot be used with until=: only the stamps show where reading ends",
                remedy="Leave out one of them",
            )
        choice = checked_choice("a Reader", topics, pattern)
        self._selection = None if where is None else Selection(where)
        settings = ReaderSettings(
            domain=domain,
            choice=choice,
            start=start,
            until=until,
            skips_lost=on_lost == "skip",
            max_buffered=max_buffered,
            outage_timeout_s=outage_timeout_s,
            warns_of_unseen=not self._timed,  # a federation passes a position even when the user starts "now"
        )
        own = DomainTopics(domain=domain).own()
        topic_list = DomainTopicList(domain, bootstrap_servers, kafka or {}) if transport is None else None
        if transport is None:
            transport = transport_of(client)(
                bootstrap_servers, kafka, prompt=own, outage_timeout_s=outage_timeout_s, max_poll_records=max_buffered
            )
        self._clock, self._domain, self._choice, self._deserializer = clock, domain, choice, deserializer
        self._guard = CallGuard("Reader", goes_on="start it from the last position that you stored")
        self._transport, self._unread = transport, UnstampedPartitions(transport)
        watch = Monitor(id=None, domain=domain, stalled_after_s=stalled_after_s)
        self._reporter = Reporter(watch, clock, lambda: transport.silent_s)
        self._session = ReaderSession(transport, settings, clock=clock, wall_clock=wall_clock, reporter=self._reporter)
        try:
            if live or self._timed:
                limits = {"outage_timeout_s": outage_timeout_s, "max_poll_records": max_buffered}
                self._live = (TimedReading if self._timed else LiveReading)(
                    self._session,
                    live_transport or live_transport_of(client)(bootstrap_servers, kafka, **limits),
                    LiveSettings(
                        domain,
                        None,
                        max_buffered,
                        max_unconfirmed,
                        stalled_after_s,
                        outage_timeout_s,
                        live,
                        **late_limits,
                    ),
                    clock,
                    choice,
                )
            self._source = self._live or self._session
            with self._guard.reporting_defects():
                self._session.start()
                if topic_list is not None and (named_topics := self._session.machine.kafka_topics):
                    warn_of_unread(named_topics, topic_list, transport)
        except BaseException:
            self._disconnect()
            raise
        self._begun = True

    __new__ = dispatching(__init__, "totalorder.sites.reader", "FederationReader")

    def __repr__(self) -> str:
        if not self._begun:
            return "<Reader: not started>"
        choice, states = self._choice, {"finished": self.finished, "stopped": self._stopped}
        chosen = named(tuple(sorted(choice.topics))) if choice.pattern is None else f"pattern {choice.pattern!r}"
        who = f"Reader of domain {self._domain!r}"
        return format_repr(who, chosen, self.position.g, self._guard.failure, states, closed=self._closed)

    def poll(self, timeout_s: float = 0.0) -> Handed | None:
        """Return the next event.

        Args:
            timeout_s: How many seconds to wait for an event.

        Returns:
            The event, or None on timeout or when reading has reached `until`. With `on_lost="skip"` it may be a Lost.

        Raises:
            EventsLost: Kafka has deleted the next event (unless `on_lost="skip"`) or stamps that are still needed.
            BrokerUnavailable: No broker responded for `outage_timeout_s`.
            Contradiction: The domain's records contradict each other.
            WireError: A record in the domain's own topics is malformed.
            Defect: An internal invariant of totalorder failed.
        """
        self._check(timeout_s)
        with self._guard:
            found = self._await(lambda: self._next_event(self._source), timeout_s)
        return found if self._deserializer is None else with_payload(found, self._deserializer)  # type: ignore[return-value]

    def poll_batch(
        self, max_events: int = 1_000, timeout_s: float = 0.0, *, progress: bool = False
    ) -> EventBatch[Handed]:
        """Return the next events as soon as there is one.

        Args:
            max_events: The most events to return.
            timeout_s: How long to wait for the first event.
            progress: Also return, with an empty batch, as soon as `frontier` has advanced.

        Returns:
            The events, or an empty batch when `poll` would return None.
        """
        check_count("max_events", max_events)
        self._check(timeout_s)
        with self._guard:
            frontier = self._session.frontier if progress else None
            taken = self._await(lambda: self._next_batch(self._source, max_events), timeout_s, frontier)
        found: EventBatch[Handed] = taken or EventBatch((), (), self._session.ready.origin)
        return found if self._deserializer is None else found.with_deserializer(self._deserializer)

    def _check(self, timeout_s: float) -> None:
        check_timeout(timeout_s)
        if self._guard.failure is not None:
            raise self._guard.failure
        if self._closed:
            raise Error("this Reader is closed", remedy="Create a new one that starts at the last position")

    def _await(self, take: Callable[[], T], timeout_s: float, frontier: Position | None = None) -> T | None:
        """Return the first true result of `take`, or None at the timeout, the end, or a move away from `frontier`."""
        session, source, deadline, is_over = self._session, self._source, self._clock() + timeout_s, False
        if self._live is not None:
            self._live.tick()
        while True:
            if source.available and (found := take()):
                return found
            if is_over or session.finished or (frontier is not None and session.frontier != frontier):
                return None
            source.pump(0.0 if source.available else max(0.0, min(deadline - self._clock(), ITERATE_S)))
            self._look()
            is_over = self._stopped or self._clock() >= deadline

    def _look(self) -> None:
        self._reporter.look(self._waits)
        self._reporter.news.clear()  # a Reader has no callbacks, and these are already logged

    def _waits(self) -> list[Wait]:
        """Return what delivery is waiting for, including new events in partitions that are not read yet."""
        machine = self._session.machine
        if self._session.ready or machine.done:
            return []
        if (gap := self._session.gap) is not None:
            return [gap]
        topics = frozenset[str]() if self._transport.silent_s else machine.awaited
        found = self._unread.waits(self._clock(), topics, self._session.event_partitions, machine.partitions)
        return [*machine.waits(), *found]

    @property
    def finished(self) -> bool:
        """Whether every event up to `until` has been delivered."""
        return self._session.finished

    @property
    def position(self) -> Position:
        """The position after the last delivered event, or the start position before the first one.

        With `live`, it is after the last delivered event whose stamp has arrived.
        """
        return self._session.position

    @property
    def frontier(self) -> Position:
        """The position through which every event of the topics has been delivered.

        Unlike `position`, it also advances while the topics are idle. A Reader that starts here misses nothing.
        """
        return self._session.frontier

    @property
    def compacted(self) -> int:
        """The number of stamped events that were skipped so far because log compaction had removed them."""
        return self._session.machine.compacted

    @property
    def silent_s(self) -> float:
        """For how many seconds no broker has responded; 0 while Kafka is reachable."""
        return self._transport.silent_s

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called."""
        return self._stopped

    def stop(self) -> None:
        """End iteration after the current event. Safe to call from a signal handler or another thread."""
        self._stopped = True

    def close(self) -> None:
        """Disconnect from Kafka. It has no effect if the reader is already closed, or in a forked process."""
        if self._closed or self._guard.is_forked:
            return
        with self._guard:
            self._closed = True
            self._disconnect()

    def _disconnect(self) -> None:
        try:
            self._session.close()
        finally:
            if self._live is not None:
                self._live.close()
