"""`Subscriber`: a subscription as a context manager and an iterator."""

import secrets
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any, Literal, TypeVar, cast

from totalorder.errors import (
    BrokerUnavailable,
    Defect,
    Error,
    Fenced,
    ForeignEvent,
    HandlerFailed,
    SettingsError,
    StateError,
    SubscriptionEnded,
)
from totalorder.kafka.factory import CLIENTS, Client, live_transport_of, transport_of
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList
from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.subscriber.api.call_guard import CallGuard, Interrupted
from totalorder.subscriber.api.dead_letter import DeadLetterWriter
from totalorder.subscriber.api.display import format_repr
from totalorder.subscriber.api.event_stream import ITERATE_S, EventStream
from totalorder.subscriber.api.failure_policy import FailurePolicy, Retry
from totalorder.subscriber.api.federated import check_one_domain, dispatching
from totalorder.subscriber.api.handler_loop import run
from totalorder.subscriber.api.selection import Selection
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Handed, Lost, is_rebuilt, place, position_of, with_payload
from totalorder.subscriber.live.events import LiveBatch, LiveEvent
from totalorder.subscriber.live.session import LiveSettings
from totalorder.subscriber.live.subscribing import LiveSubscription
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.monitoring.monitor import Changed, Granted, News, Stalled, named
from totalorder.subscriber.monitoring.topic_checks import warn_of_unseen
from totalorder.subscriber.position import Position
from totalorder.subscriber.positions.store import PositionStore
from totalorder.subscriber.positions.store_sync import StoreSync
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.session.session import Session
from totalorder.subscriber.session.settings import SessionSettings
from totalorder.subscriber.standby.election import Candidate
from totalorder.subscriber.standby.turn import Turn, check_standby
from totalorder.subscriber.start import Start, check_start
from totalorder.subscriber.validation import (
    check_callback,
    check_choice,
    check_count,
    check_deserializer,
    check_late_limits,
    check_live,
    check_positions,
    check_seconds,
    check_timeout,
    checked_choice,
    checked_topics,
)

T = TypeVar("T")
_ACKNOWLEDGED = (Event, Lost, EventBatch)
"""A tuple, because `Event | Lost | EventBatch` would be rebuilt and searched for every event."""


class Subscriber(EventStream[Handed]):
    """Delivers events in a domain's total order, at least once. An event whose `ack` is saved is not redelivered.

        with Subscriber(["orders", "payments"], id="billing", domain="shop") as subscriber:
            for event in subscriber:
                handle(event)
                subscriber.ack(event)

    The constructor returns once the sequencer has granted the subscription. A new process resumes after the last
    acknowledged event. Events that a previous process may have delivered without acknowledging them are delivered
    again, tagged "redelivered". If the constructor fails, it withdraws its request: a new id starts with the events
    that are new at its next attempt, and an existing id keeps its position.

    Use a Subscriber from one thread; only `stop` may be called from another. After an error it cannot be used again
    unless the method says otherwise. Create a new one, which resumes after the last acknowledged event.

    The logger "totalorder.subscriber" reports grants, waits of more than a few seconds, outages, skipped losses and the
    reason for stopping. It also warns about topics that the domain has never seen, in case a name is mistyped.

    Callbacks run between events in the polling thread, inside `poll`, `poll_batch` or the iterator. They may call the
    Subscriber. An exception from a callback propagates out of that call; no event is lost, and you can poll again.

    Args:
        topics: The names of the topics, which need not exist yet. Give either `topics` or `pattern`.
        pattern: A regular expression that must match the whole name of a Kafka topic. At least one topic that the
            domain reads must match at the start. A topic that appears later is announced by the domain's next batch and
            joins a batch or two after that, as if by `subscribe`, without interrupting delivery. Its earlier events are
            not delivered, and the log gives their number. A topic that leaves the domain is dropped at the next change
            of the set. Not available with `positions`, or if the domain takes topics from keys or headers (`topic_by`).
        id: The name of the subscription. One process holds it at a time: the newest takes over, and the older one stops
            with Fenced.
        domain: The name of the domain.
        bootstrap_servers: The Kafka brokers, as comma-separated `host:port` pairs.
        start: Where to start. "saved" resumes after the last acknowledged event; any other value discards undelivered
            events before the new start. "now" starts with new events. A Position, a datetime or "earliest" (see Reader)
            may lie before the id first subscribed. Events from before the subscription have no receipts and are
            delivered after all stamps since that point have been read; the lease is not renewed during that read. Later
            processes should use "saved" or a position stored since. If a process is killed while it applies such a
            start, the next one starts the same way. "new" is an alias of "now".
        where: A content filter (docs/reference/filters.md). Only matching events, and every Lost, are returned. The
            others count as delivered in receipts and are acknowledged automatically, never ahead of a returned event.
            With `positions`, the next `ack` covers them.
        on_lost: What to do when Kafka has deleted data that is still needed. "fail" raises EventsLost: for an event,
            after all earlier events are delivered; for stamps, immediately. "skip" delivers a Lost instead, which you
            acknowledge like an event; annotate the subscriber as `Subscriber[Event | Lost]`. If stamps were deleted,
            "skip" delivers one Lost for the whole gap and resumes at the first batch whose stamps are complete. That
            needs a new grant from the sequencer, and one `poll` reads all remaining stamps.
        live: Whether to deliver each event as soon as the slice log fixes its place, without waiting for its stamp
            (docs/guides/live.md). The events and their order are the same, but each is a LiveEvent, which has no `g`,
            `n`, `entries` or `position`. `ack` returns at once, and is saved when the event's stamp has arrived. Not
            available with `positions` or with `min_subscriptions = 2`.
        max_unconfirmed: With `live`, delivery waits for the job once this many delivered events have no stamp yet.
        standby: Whether to wait while another process with this id and `standby=True` is active, instead of taking
            over. The constructor then returns only after that process has closed, failed or been silent for 6 s. All
            such processes need the same topics or pattern, and `start="saved"`.
        lease_s: The subscription ends if no process renews it for this many seconds. 0 means never.
        start_timeout_s: How many seconds to wait for the sequencer to respond to a request.
        outage_timeout_s: How many seconds to retry while no broker responds.
        save_interval_s: How often to save the acknowledged position to Kafka, in seconds. With 0, every `ack` saves it,
            which takes a few milliseconds; if that is too slow, acknowledge only every hundredth event. With an
            interval, it is also saved when the topics change and on `close`, and events acknowledged since the last
            save are redelivered after a crash.
        max_buffered: The approximate maximum number of buffered events per Kafka partition.
        positions: A position store in the application's database (SqlitePositions or SqlAlchemyPositions). `ack` then
            writes the position in the application's transaction, so each event takes effect exactly once, even across
            crashes. A new process resumes from the store. The position in Kafka follows it every two seconds, or every
            `save_interval_s`. Once an id uses a store, it cannot be opened without one unless `start` gives a new
            starting point.
        receipts: Whether to report deliveries to the domain so that the order can be audited. Receipts are in Kafka
            by the time their position is saved, and are sent within about two seconds while you poll.
        control_key: The key that signs requests if the domain requires signatures: the id's own key, the secret key of
            its key pair (`totalorder control-key` creates both kinds), or the domain's key.
        deserializer: A function from an Event to a payload, such as those in `totalorder.payloads`. Events are then
            TypedEvents, whose `payload` is computed on first access. An unreadable event is therefore delivered
            normally and fails where it is handled. Annotate the subscriber as `Subscriber[TypedEvent[...]]`.
        client: The Kafka client: "kafka-python", or "confluent" for librdkafka (the extra `fast`), which is faster and
            uses less CPU.
        kafka: Kafka client settings, by their Java names. "sasl.oauthbearer.token.callback" may be a function.
        on_granted: Called with a Granted when a subscription request takes effect.
        on_change: Called with a Changed when the set of topics changes, before the first event after the change.
        on_stalled: Called with a Stalled when delivery stalls, again at growing intervals, and once when the stall
            ends.
        stalled_after_s: Delivery counts as stalled when something that must arrive has not arrived for this many
            seconds, for example because no sequencer is running.
        federation: A federation file (docs/guides/sites.md), or a Federation. The topics are then names such as
            "eu/orders", and the events of all their sites arrive in one order. It replaces `domain`,
            `bootstrap_servers` and `kafka`.
        wait_for: With `federation`: "all" also waits for the sites without chosen topics, so that an event which you
            publish at any site follows those that you have received.
        max_wait_ms: Stop waiting for a slow site (with `federation`) or an unavailable partition (with `live`) when an
            event has waited this long. Its late events are then tagged "out_of_order".
        max_buffered_events: Stop waiting likewise when more than this many events wait. In a federation with only
            `max_wait_ms`, it is ten times `max_buffered`.
        home: With `federation`: the site that stores the position, which should be near. By default it is the
            lowest-ranked site of the topics.
        transport: Replaces the Kafka client, for tests.
        live_transport: Replaces the second Kafka client that `live` needs, for tests.
        clock: A monotonic clock in seconds, for tests.
        wall_clock: A clock in seconds since the Unix epoch, for tests.
        nonce: The identifier of this process, for tests. It must differ for each process.

    Raises:
        BrokerUnavailable: No broker is reachable.
        SequencerUnavailable: The sequencer did not grant the subscription within `start_timeout_s`.
        Rejected: The sequencer rejected the request.
        SettingsError: An argument is invalid, or the id uses a position store and none was given.
        StateError: The position store is older than the position in Kafka (as after a restore from backup), or belongs
            to another domain or to an earlier incarnation of this one.
        Fenced: Another process took over the id during start-up.
        Defect: An internal invariant of totalorder failed.
    """

    _begun = False
    _live: LiveSubscription | None = None
    _turn: Turn | None = None

    def __init__(
        self,
        topics: Iterable[str] | None = None,
        *,
        pattern: str | None = None,
        id: str,  # noqa: A002
        domain: str = "",
        bootstrap_servers: str = "localhost:9092",
        start: Start | Literal["saved", "new"] = "saved",
        where: str | None = None,
        on_lost: Literal["fail", "skip"] = "fail",
        live: bool = False,
        max_unconfirmed: int = 100_000,
        standby: bool = False,
        lease_s: int = 86_400,
        start_timeout_s: float = 60.0,
        outage_timeout_s: float = 60.0,
        save_interval_s: float = 0.0,
        max_buffered: int = 1_000,
        positions: PositionStore | None = None,
        receipts: bool = True,
        control_key: str | None = None,
        deserializer: Callable[[Event], Any] | None = None,
        client: Client = "kafka-python",
        kafka: Mapping[str, Any] | None = None,
        on_granted: Callable[[Granted], object] | None = None,
        on_change: Callable[[Changed], object] | None = None,
        on_stalled: Callable[[Stalled], object] | None = None,
        stalled_after_s: float = 10.0,
        federation: Any = None,
        wait_for: Literal["own", "all"] = "own",
        max_wait_ms: int | None = None,
        max_buffered_events: int | None = None,
        home: str | None = None,
        transport: Transport | None = None,
        live_transport: Transport | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
        nonce: str | None = None,
    ) -> None:
        check_one_domain(domain, federation, wait_for, home=home)
        start = "now" if start == "new" else start
        check_start(start, "saved", "now", "earliest")
        check_choice("on_lost", on_lost, "fail", "skip")
        check_choice("client", client, *CLIENTS)
        check_seconds("outage_timeout_s", outage_timeout_s)
        check_deserializer(deserializer)
        check_positions(positions)
        check_live(live, max_unconfirmed, transport, live_transport)
        late_limits = {"max_wait_ms": max_wait_ms, "max_buffered_events": max_buffered_events}
        check_late_limits(live, **late_limits)
        if live and positions is not None:
            raise SettingsError(
                "live=True cannot be used with positions=: a store needs each event's g within your transaction, and a "
                "live event has none yet",
                remedy="Leave out one of them",
            )
        check_standby(standby, start, has_transport=transport is not None)
        for name, callback in (("on_granted", on_granted), ("on_change", on_change), ("on_stalled", on_stalled)):
            check_callback(name, callback)
        choice = _choice(topics, pattern, stores=positions is not None)
        self._selection = None if where is None else Selection(where)
        self._acknowledged = 0
        settings = SessionSettings(
            id=id,
            domain=domain,
            lease_s=lease_s,
            start_timeout_s=start_timeout_s,
            save_interval_s=save_interval_s,
            max_buffered=max_buffered,
            stalled_after_s=stalled_after_s,
            start=start,
            skips_lost=on_lost == "skip",
            receipts=receipts,
            control_key=control_key,
        )
        nonce = nonce or secrets.token_hex(12)
        self._guard = CallGuard("Subscriber", goes_on="it resumes from the saved position")
        self._topic_list = DomainTopicList(domain, bootstrap_servers, kafka or {}) if transport is None else None
        if transport is None:
            from totalorder.kafka.kafka_python.clients import CONNECT_TIMEOUT_S

            connect = partial(
                transport_of(client),
                bootstrap_servers,
                kafka,
                prompt=DomainTopics(domain=domain).own(),
                connect_timeout_s=min(CONNECT_TIMEOUT_S, start_timeout_s),
                outage_timeout_s=outage_timeout_s,
                max_poll_records=max_buffered,
            )
            if standby:
                me = Candidate.of(nonce, choice.topics, pattern)
                self._turn = Turn(connect(), me, id=id, domain=domain, is_working=lambda: self._guard.failure is None)
                self._turn.wait(start_timeout_s)
            try:
                transport = connect()
            except BaseException:
                self._end_turn()
                raise
        self._clock, self._wall_clock, self._deserializer = clock, wall_clock, deserializer
        stored = None if positions is None else StoreSync(positions, id=id, domain=domain, nonce=nonce)
        self._session = Session(transport, settings, nonce=nonce, clock=clock, wall_clock=wall_clock, stored=stored)
        self._callbacks: dict[type[News], Callable[[Any], object] | None] = {
            Granted: on_granted,
            Changed: on_change,
            Stalled: on_stalled,
        }
        self._drains = False
        self._id, self._domain, self._transport = id, domain, transport
        self._dead_letters = DeadLetterWriter(transport, domain=domain, id=id, wall_clock=wall_clock)
        self._looked_at: set[str] = set()
        try:
            if live:
                limits = {"outage_timeout_s": outage_timeout_s, "max_poll_records": max_buffered}
                self._live = LiveSubscription(
                    self._session,
                    live_transport or live_transport_of(client)(bootstrap_servers, kafka, **limits),
                    LiveSettings(
                        domain,
                        id,
                        max_buffered,
                        max_unconfirmed,
                        stalled_after_s,
                        outage_timeout_s,
                        live,
                        **late_limits,
                    ),
                    clock,
                    start_timeout_s,
                )
            self._source = self._live or self._session
            self._has_fast_path = self._live is None and self._selection is None
            with self._guard.reporting_defects():
                self._session.start(choice)
                self._warn_of_unseen()
        except BaseException:
            self._end_turn()
            self._close_sessions(save=False)
            raise
        self._begun = True

    __new__ = dispatching(__init__, "totalorder.sites.subscriber", "FederationSubscriber")

    def _end_turn(self) -> None:
        if self._turn is not None:
            self._turn.end()

    def __repr__(self) -> str:
        return self._format_repr("Subscriber", stopped=self._begun and self._stopped)

    def _format_repr(self, kind: str, *, stopped: bool) -> str:
        """Format the repr. Safe to call at any time. It omits the settings, which may contain secrets."""
        if not self._begun:
            return f"<{kind}: not started>"
        who, session = f"{kind} {self._id!r} of domain {self._domain!r}", self._session
        states = {"paused": self._source.held, "finished": self.finished, "stopped": stopped}
        failure = self._guard.failure
        return format_repr(who, named(self.topics), session.machine.g, failure, states, closed=self._closed)

    # --- events -------------------------------------------------------------------------------------------------------

    def poll(self, timeout_s: float = 0.0) -> Handed | None:
        """Return the next event.

        Args:
            timeout_s: How many seconds to wait for an event.

        Returns:
            The event, or None on timeout, after `unsubscribe` or while paused. With `on_lost="skip"` it may be a Lost.

        Raises:
            Fenced: Another process took over the id.
            SubscriptionEnded: The lease expired, the id was unsubscribed elsewhere, or the subscriber is closed.
            EventsLost: Kafka has deleted events or stamps that are still needed; see `on_lost`.
            BrokerUnavailable: No broker responded for `outage_timeout_s`.
            Contradiction: The domain's records contradict each other.
            WireError: A record in the domain's own topics is malformed.
            Defect: An internal invariant of totalorder failed.
        """
        check_timeout(timeout_s)
        self._check()
        found: Event | Lost | None = None
        if not self._drains and self._has_fast_path:
            with self._guard:
                found = self._session.at_once()
        if found is None:
            found = self._await(lambda: self._next_event(self._source), None, timeout_s)
        if self._deserializer is not None:
            found = with_payload(found, self._deserializer)
        return cast("Handed | None", found)

    def _poll_at_once(self) -> Handed | None:
        """Return the next event if that needs no Kafka request and no callback, otherwise None."""
        self._check()
        with self._guard:
            found = self._session.at_once() if self._has_fast_path and not self._drains else None
        return cast("Handed | None", found if self._deserializer is None else with_payload(found, self._deserializer))

    def poll_batch(self, max_events: int = 1_000, timeout_s: float = 0.0) -> EventBatch[Handed]:
        """Return the next events as soon as there is at least one.

        This costs much less per event than `poll`, and raises the same errors.

        Args:
            max_events: The maximum number of events to return.
            timeout_s: How many seconds to wait for the first event.

        Returns:
            The events, or an empty batch when `poll` would return None.
        """
        check_count("max_events", max_events)
        check_timeout(timeout_s)
        nothing: EventBatch[Handed] = EventBatch((), ())
        found = self._await(lambda: self._next_batch(self._source, max_events), nothing, timeout_s)
        return found if self._deserializer is None else found.with_deserializer(self._deserializer)

    def _after_filter(self, selection: Selection) -> None:
        """Advance the position past filtered events, unless a returned event before them is unacknowledged."""
        if self._session.stored is None and self._acknowledged >= selection.returned:
            self._source.acknowledge_filtered()

    def _await(self, deliver_next: Callable[[], Any], nothing: T, timeout_s: float) -> T:
        """Return the first true result of `deliver_next`, or the false value `nothing` on timeout."""
        deadline = self._clock() + timeout_s
        pumped, was_closed = False, self._closed
        reporter = self._session.reporter
        while True:
            if reporter.news:
                self._run_callbacks()
                if self._closed and not was_closed:
                    return nothing
            self._check()
            with self._guard:
                while not reporter.news:
                    handed = self._source.handed
                    if found := self._next(deliver_next, nothing):
                        return found
                    if reporter.news:
                        break
                    over = self.finished or (self._drains and self._stopped)
                    if over or (pumped and (self._clock() >= deadline or self._stopped)):
                        return nothing
                    wait_s = max(0.0, min(deadline - self._clock(), ITERATE_S))
                    # If a filter dropped what was taken, more may be ready.
                    self._source.pump(wait_s if self._source.handed == handed else 0.0)
                    pumped = True

    def _run_callbacks(self) -> None:
        """Run the queued callbacks outside the call guard, so that nothing they do or raise can corrupt the state."""
        while self._session.reporter.news:
            news = self._session.reporter.news.popleft()
            if (callback := self._callbacks[type(news)]) is not None:
                try:
                    callback(news)
                except (StopIteration, StopAsyncIteration) as error:  # these would end the caller's loop silently
                    raise RuntimeError(f"a callback raised {type(error).__name__}") from error

    def _next(self, deliver_next: Callable[[], Any], nothing: T) -> T:
        source = self._source
        source.tick()
        if self._drains and self._is_drained():
            self._stopped = True
            return nothing
        if not source.available or source.held:
            self._check_end()
            return nothing
        found: T = deliver_next()
        return found

    def _is_drained(self) -> bool:
        try:
            return self._session.is_drained()
        except BrokerUnavailable:  # retried later; poll enforces the outage timeout
            return False

    def ack(self, event: Event | Lost | EventBatch[Handed], *, within: Any = None) -> None:
        """Acknowledge an event or batch, and everything delivered before it.

        Without a position store, acknowledging an older event again has no effect. With a store, roll back the
        transaction if this method raises.

        Args:
            event: An Event, Lost or EventBatch that this Subscriber returned.
            within: Required with `positions`: the database connection whose open transaction holds the event's effects.
                The position is written in that transaction, so each event takes effect exactly once.

        Raises:
            Fenced: Another process took over the id. The Subscriber cannot be used again.
            StateError: The id's row is missing from the store. The Subscriber cannot be used again.
            StoreUnavailable: The store is locked or unreachable.
            AlreadyDone: The store has already committed this event.
            NotCommitted: The transaction of an earlier acknowledgement was rolled back.
            ForeignEvent: The event's delivery number, position or domain shows that it came from another Subscriber.
                Nothing is acknowledged, and this Subscriber remains usable.
            Error: The argument is not an event.
        """
        self._check()
        if not isinstance(event, _ACKNOWLEDGED):
            raise Error(
                f"ack() needs an event or batch from poll(), poll_batch() or the iterator, not {event!r}",
                remedy="poll() returns None on timeout; there is nothing to acknowledge in that case",
            )
        if isinstance(event, EventBatch) and not event:
            return
        origin = self._session.ready.origin
        is_of_another = event.origin is not origin and event.origin != origin and not is_rebuilt(event)
        if isinstance(event, LiveEvent | LiveBatch):
            is_of_another |= self._live is None
        elif origin is not None and not is_of_another:
            is_of_another = (event.position.g if isinstance(event, EventBatch) else event.g) > self._session.handed_g
        if event.sequence > self._source.handed or is_of_another:
            what = event if isinstance(event, EventBatch) else place(event)
            raise ForeignEvent(
                f"ack() was given {what}, which subscriber {self._id!r} has not delivered",
                remedy="Acknowledge an event with the Subscriber that returned it, in the same process",
            )
        if (stored := self._session.stored) is None:
            if within is not None:
                raise SettingsError(
                    "within= requires a Subscriber with positions=",
                    remedy="Pass a position store to the Subscriber, or call ack(event)",
                )
            with self._guard:
                self._source.acknowledge(event.sequence)
                if self._selection is not None:
                    self._acknowledged = max(self._acknowledged, event.sequence)
                    self._after_filter(self._selection)
            return
        if within is None:
            raise SettingsError(
                "ack() needs a connection: this Subscriber keeps its position in a store",
                remedy="Call ack(event, within=connection) in the transaction that holds the event's effects",
            )
        try:
            with self._guard.reporting_defects():
                stored.write(within, event.sequence, event.position)
        except (Fenced, StateError, Defect) as error:
            self._guard.failure = error
            raise

    def run(
        self,
        handler: Callable[[Handed], object],
        *,
        retry: Retry | None = None,
        park: str | None = None,
        signals: bool = True,
    ) -> None:
        """Call `handler` for each event and acknowledge the event when it returns.

        It runs until `stop` is called or the subscription ends. A handler that never returns blocks delivery and lease
        renewal. The next process then starts with that event, after the lease expires or as soon as it takes over the
        id.

        If `run` ends with an unacknowledged event, because of an error or a `stop` between two attempts, only `close`
        may be called afterwards. The next Subscriber with this id starts with that event.

        Args:
            handler: A function that takes an event. Any Exception that it raises counts as a failure.
            retry: How to retry a failed event; None disables retries. Between attempts no other event is delivered, and
                the lease is renewed. Attempts are counted per process.
            park: A dead-letter topic. An event with no retries left is written there in full, with its location and the
                error, and then acknowledged. The topic must have `cleanup.policy=compact`; any other topic may hold
                ordinary events or expire the parked ones. `totalorder parked` creates such a topic, lists its events
                and replays them.
            signals: Whether SIGTERM and SIGINT end the loop after the current event, which is logged. A second signal
                goes to the previous signal handler. This works only in the main thread.

        Raises:
            HandlerFailed: The handler failed, no retries are left, and the event cannot be parked.
            SettingsError: The `park` topic is unsuitable, or the Subscriber has `positions`, which needs a transaction
                for each event.
        """
        run(self, handler, FailurePolicy(retry=retry, park=park), signals=signals)

    def _rest(self, timeout_s: float) -> None:
        """Do the background work of `poll` without delivering events, until the timeout or `stop`."""
        self._check()
        deadline = self._clock() + timeout_s
        with self._guard:
            while not self._stopped and (remaining := deadline - self._clock()) > 0:
                self._session.follow()
                self._source.pump(min(remaining, ITERATE_S))

    def _begin_run(self, plan: FailurePolicy) -> None:
        self._check()
        if self._session.stored is not None:
            raise SettingsError(
                "run() cannot be used with positions=: it acknowledges events outside your transactions",
                remedy="Write the loop yourself: for event in subscriber, call ack(event, within=connection) in "
                "each transaction",
            )
        if plan.park is not None:
            with self._guard, self._guard.sparing():
                self._dead_letters.open(plan.park, self._session.may_read)

    def _park(self, event: Event | Lost, error: Exception, attempts: int) -> str:
        """Park the event. Returns the record's location once it is durable."""
        self._check()
        with self._guard:
            if self._live is not None and isinstance(event, LiveEvent):
                event = self._live.stamped_copy(event)
            return self._dead_letters.park(event, error, attempts)

    def _leave(self, event: Event | Lost) -> None:
        """Stop delivering, because acknowledging any later event would also acknowledge this one."""
        if self._guard.failure is None:
            self._guard.failure = HandlerFailed(
                f"run() ended without acknowledging {place(event)}",
                remedy="Create a new Subscriber with this id; it starts with that event",
            )

    # --- the subscription ---------------------------------------------------------------------------------------------

    def subscribe(self, topics: Iterable[str] | None = None, *, pattern: str | None = None) -> None:
        """Replace the subscribed topics at one point in the order, and wait for the sequencer's grant.

        Events of the old set before that point are delivered first, then events of the new set after it. The new topics
        or pattern replace any earlier topics or pattern.

        Args:
            topics: The names of the new topics. Give either `topics` or `pattern`.
            pattern: A regular expression that must match the whole name of a Kafka topic.

        Raises:
            SettingsError: An argument is invalid, or the pattern matches no topic. The subscription continues
                unchanged.
            SequencerUnavailable: The sequencer did not respond within `start_timeout_s`.
            Rejected: The sequencer rejected the request.
        """
        choice = _choice(topics, pattern, stores=self._session.stored is not None)
        self._check()
        with self._guard:
            with self._guard.sparing():
                chosen = self._session.choose(choice)
            self._settle()
            self._session.subscription.change(chosen)
            self._warn_of_unseen()

    def _settle(self) -> None:
        if self._live is not None:
            self._live.settle()

    def _warn_of_unseen(self) -> None:
        """Warn once about each granted topic that the domain has not seen. A pattern matches only known topics."""
        grant = self._session.subscription.grant
        if grant is not None and self._session.subscription.selector.pattern is None:
            news = set(grant.topics) - self._looked_at
            self._looked_at |= news
            warn_of_unseen(grant, news, domain=self._domain, transport=self._transport, listed=self._topic_list)

    def unsubscribe(self, topics: Iterable[str] | None = None, *, drain: bool = True) -> None:
        """End the subscription permanently, or remove some of its topics, at one point in the order.

        Args:
            topics: The topics to remove. None ends the whole subscription.
            drain: Whether events before that point are still delivered. It must be true when removing topics, because
                the subscription continues and audits expect those events to be delivered.

        Raises:
            SettingsError: `topics` was given with `drain=False`, names a topic that is not subscribed, or would leave
                none; or the subscription uses a pattern, which would add the topics again.
        """
        if topics is None:
            self._check()
            with self._guard:
                self._settle()
                self._session.end(drain=drain)
        elif drain:
            self.subscribe(self._without(checked_topics(topics)))
        else:
            raise SettingsError(
                "drain=False is allowed only when ending the whole subscription",
                remedy="Omit drain, and ignore events from the removed topics until the change takes effect",
            )

    def _without(self, topics: Collection[str]) -> set[str]:
        """Return the most recently granted set, which delivery may not have reached yet, minus `topics`."""
        self._check()
        if (pattern := self._session.subscription.selector.pattern) is not None:
            raise SettingsError(
                f"Cannot remove topics by name: this Subscriber uses the pattern {pattern!r}",
                remedy="Call subscribe() with another pattern or with a list of topics",
            )
        assert self._session.subscription.grant is not None
        held = set(self._session.subscription.grant.topics)
        if absent := sorted(set(topics) - held):
            raise SettingsError(f"Not subscribed to: {', '.join(absent)}", remedy="Check the subscriber's `topics`")
        if rest := held - set(topics):
            return rest
        raise SettingsError(
            "Cannot unsubscribe: no topic would be left",
            remedy="Call unsubscribe() without topics to end the subscription",
        )

    def pause(self) -> None:
        """Suspend delivery until `resume`. Keep calling `poll`, because it renews the lease."""
        self._source.held = True

    def resume(self) -> None:
        """Resume delivery after `pause`."""
        self._source.held = False

    def save(self) -> None:
        """Write the acknowledged position to Kafka now. With `live`, it ends at the last stamp that has arrived."""
        self._check()
        with self._guard:
            self._pass_acknowledgements()
            self._session.save()

    @property
    def topics(self) -> tuple[str, ...]:
        """The subscribed topics at the point in the order that delivery has reached."""
        return self._session.machine.topics

    @property
    def position(self) -> Position:
        """The acknowledged position: every acknowledged event is at or before it.

        With `positions`, it is the last position that the store was seen to commit, so it may lag your commits. With
        `live`, it passes an acknowledged event only when that event's stamp has arrived.

        Raises:
            Error: The domain has `min_subscriptions = 2`, or another call is in progress, for example in another
                thread.
        """
        with self._guard:  # reading it applies pending acknowledgements, so no other call may be running
            g = self._read_acknowledged_g()
        return position_of(self._session.ready.origin, g)

    def _position_at(self, g: int) -> Position:
        return position_of(self._session.ready.origin, g)

    def _read_acknowledged_g(self) -> int:
        self._pass_acknowledgements()
        return self._session.machine.acknowledged_g

    def _pass_acknowledgements(self) -> None:
        if self._live is not None:
            self._live.pass_acknowledgements()

    @property
    def granted_g(self) -> int:
        """The global sequence number of this process's latest grant, from which its set of topics applies."""
        grant = self._session.subscription.grant
        return grant.g if grant is not None else 0

    @property
    def finished(self) -> bool:
        """Whether the subscription has ended and all its events have been delivered."""
        return self._session.subscription.finished is not None and not self._session.ready

    def metrics(self) -> Metrics:
        """Return a snapshot of the subscriber's metrics."""
        machine = self._session.machine
        held = machine.buffered()
        lag_events, lag_s = self._session.lag()
        filtered = self._selection.dropped if self._selection else 0
        metrics = Metrics(
            delivered=self._session.handed - self._session.already_done - filtered - self._session.compacted,
            compacted=self._session.compacted,
            filtered=filtered,
            redelivered=self._session.reporter.redelivered,
            losses=self._session.reporter.losses,
            unacknowledged=held.unacknowledged - len(self._session.ready),
            ready=len(self._session.ready),
            buffered_events=held.events,
            waiting_stamps=held.stamps,
            repeated_batches=held.repeated_batches,
            repeated_records=machine.repeated_records,
            already_done=self._session.already_done,
            generation=self._session.subscription.generation,
            g=machine.g,
            hold=self._session.reporter.hold,
            stalled=self._session.reporter.stalled,
            lag_events=lag_events,
            lag_s=lag_s,
            silent_s=self._transport.silent_s,
        )
        return metrics if self._live is None else self._live.adjusted(metrics, self._wall_clock())

    # --- shutdown -----------------------------------------------------------------------------------------------------

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called and any requested drain is complete."""
        return self._stopped

    def stop(self, *, drain: bool = False) -> None:
        """End iteration after the current event. Safe to call from a signal handler or another thread.

        Args:
            drain: First deliver every event that is already stamped, and possibly a few newer ones. Draining does not
                wait for new stamps, so the job need not be running. It ends when Kafka has returned what it has, or
                with BrokerUnavailable. It cannot finish while the subscriber is paused or `run` retries an event
                forever; call `stop()` without `drain` to end it.
        """
        if drain:
            self._drains = True
            if self._live is not None:
                self._live.is_draining = True
        else:
            self._stopped = True

    def close(self) -> None:
        """Send receipts, save the acknowledged position and disconnect from Kafka.

        The subscription stays active: the next process receives all undelivered and unacknowledged events. To process
        everything available first, call `stop(drain=True)` and iterate to the end. Closing has no effect if the
        subscriber is already closed, or in a forked process. With `live`, it first waits up to ten seconds for the
        stamps of the last delivered events.
        """
        if self._closed or self._guard.is_forked:
            return
        with self._guard:
            self._closed = True
            try:
                if isinstance(self._guard.failure, Interrupted | Defect):
                    self._transport.close()  # the last saved position remains valid
                    if self._live is not None:
                        self._live.close()
                else:
                    self._close_sessions(save=not isinstance(self._guard.failure, Fenced))
            finally:
                self._end_turn()

    def _close_sessions(self, *, save: bool) -> None:
        if self._live is None:
            self._session.close(save=save)
        else:
            # A failed handler leaves the sessions intact.
            self._live.finish(save=save, wait=save and isinstance(self._guard.failure, HandlerFailed | None))

    def _check(self) -> None:
        if self._guard.failure is not None:
            raise self._guard.failure
        if self._closed:
            raise SubscriptionEnded(
                "this Subscriber is closed", remedy="Create a new one; it resumes after the last ack"
            )

    def _check_end(self) -> None:
        finished = self._session.subscription.finished
        if finished is None or (finished.reason == "unsubscribed" and self._session.subscription.ending):
            return
        raise self._session.subscription.ended()


def _choice(topics: Iterable[str] | None, pattern: str | None, *, stores: bool) -> TopicFilter:
    if pattern is not None and stores:
        raise SettingsError(
            "pattern= cannot be used with positions=: a topic can join at any time, and that change locks the "
            "stored position, so it would wait for the application's own open transaction",
            remedy="List the topics, and call subscribe() between transactions to change them",
        )
    return checked_choice("a Subscriber", topics, pattern)
