"""The work behind a Subscriber: the feeding of the delivery machine, handing out, and what is due by time.

It carries bytes between a Transport and the machine and keeps times; what may be delivered is the machine's decision
alone. Nothing here runs by itself: `pump` is called by whoever waits for events.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from totalorder.errors import BrokerUnavailable, EventsLost
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.control import Answer
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.delivery.effects import Deliveries, DeliverLost, Effect, Finished, Granted, Switched
from totalorder.subscriber.delivery.events import GONE
from totalorder.subscriber.delivery.machine import DeliveryMachine
from totalorder.subscriber.delivery.stamp_gap import Hole
from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.fetch.fetcher import Fetcher
from totalorder.subscriber.fetch.losses import GO_ON_WITHOUT, without_order
from totalorder.subscriber.fetch.ready_queue import ReadyQueue, lag_s
from totalorder.subscriber.fetch.topic_names import block_of
from totalorder.subscriber.monitoring.monitor import Monitor
from totalorder.subscriber.monitoring.reporter import Reporter
from totalorder.subscriber.monitoring.topic_checks import UnstampedPartitions
from totalorder.subscriber.positions.receipts import ReceiptLog
from totalorder.subscriber.positions.store_sync import StoreSync
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.session.deadline import TIMED_SEND_S, WAIT_S, RequestDeadline
from totalorder.subscriber.session.drain import DrainTracker
from totalorder.subscriber.session.ownership import OwnershipCheck
from totalorder.subscriber.session.reservation_sizer import ReservationSizer
from totalorder.subscriber.session.reservations import Reservations
from totalorder.subscriber.session.settings import SessionSettings
from totalorder.subscriber.session.stamp_gap import StampGapRecovery
from totalorder.subscriber.session.startup import StartupState, Takeover
from totalorder.subscriber.session.subscription import SubscriptionManager

_REFRESH_S = 60.0
"""Even where each acknowledgement is saved: without events the offsets to resume from would age out of retention."""
_FOLLOW_S = 2.0
"""Kafka's position follows that of a store."""
_MOST_READY = 4
"""Of events as many times `max_buffered` may be ready: as many as of four partitions may wait."""
_AT_ONCE_S = 0.001
"""So long events are handed out one after another without a look at what else is due; receipts tell time by ms."""
_NEWS_S = 1.0
"""However much is ready, grants are read and receipts sent this often."""


class Session:
    """One process's life as a subscriber. After an error only `close` makes sense."""

    def __init__(
        self,
        transport: Transport,
        settings: SessionSettings,
        *,
        nonce: str,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        stored: StoreSync | None = None,
    ) -> None:
        self.stored = stored
        """The store that has the acknowledged position, if that is not Kafka."""
        self.already_done = 0
        """So many deliveries were dropped, since the store says that they are done."""
        self.ready = ReadyQueue(skips_lost=settings.skips_lost, go_on=GO_ON_WITHOUT)
        self.handed = 0
        """Number of the last delivery that was handed to the application."""
        self.held = False
        """While true no event partition is read, and what waits stays here."""
        self._transport, self._settings, self._clock, self._wall_clock = transport, settings, clock, wall_clock
        self._names = DomainTopics(domain=settings.domain)
        self._grants = Partition(self._names.grants, 0)
        self._machine = DeliveryMachine(id=settings.id, nonce=nonce, domain=settings.domain)
        self._receipt_log = ReceiptLog(
            transport, domain=settings.domain, id=settings.id, nonce=nonce, clock=clock, wall_clock=wall_clock
        )
        watch = Monitor(id=settings.id, domain=settings.domain, stalled_after_s=settings.stalled_after_s)
        self.reporter = Reporter(watch, clock, lambda: transport.silent_s)
        self._unread = UnstampedPartitions(transport)
        self._draining: DrainTracker | None = None
        self._gap_recovery: StampGapRecovery | None = None
        self.subscription = SubscriptionManager(
            transport, settings, self.reporter, nonce=nonce, clock=clock, wait=self._await
        )
        self._feed = Fetcher(transport, settings.domain, self)
        self._waiting = RequestDeadline(transport, settings, self._feed, self.reporter, clock)
        self._takeover: Takeover | None = Takeover(
            transport, settings, self.subscription, self._waiting, self._receipt_log, nonce=nonce, stored=stored
        )
        """Until there is a machine for this process."""
        self._save_at = self._pump_at = 0.0
        self.handed_g = 0
        """How far events were handed out."""
        self._at_once_until = -math.inf
        """Until then events are handed out by `at_once`."""
        self._ownership = OwnershipCheck(
            transport, self._grants, clock=clock, wall_clock=wall_clock, pump=self.pump, given=self._feed.given
        )
        self._pace = ReservationSizer()

    # --- start --------------------------------------------------------------------------------------------------------

    def start(self, choice: TopicFilter) -> None:
        """Takes the id over and subscribes to what is chosen; returns once the sequencer has granted it.

        Raises SequencerUnavailable when that takes longer than `start_timeout_s`, Rejected when it is refused, Fenced
        when yet another process has taken the id over meanwhile.
        """
        assert self._takeover is not None
        self._origin, self._positions = self._takeover.prepare(self._wall_clock)
        try:
            self._begin(self._takeover.take_over(choice, self._positions))
            while not self._reservations.still_holds() or self._feed.has_gap:
                self._await(Wait(kind="log", topic=self._names.grants))
            if self._committer.begins_anew:
                assert self.subscription.grant is not None
                self._committer.begin_anew(self.subscription.grant)
                self.save(always=True)
        except (Exception, KeyboardInterrupt, SystemExit):
            self.subscription.withdraw()
            raise
        self.subscription.started()

    def _begin(self, taken: StartupState) -> None:
        """From here on answers go to this process's own machine, those that came before it first."""
        self._takeover, self._machine, self._committer = None, taken.machine, taken.committer
        self._reservations = Reservations(
            self.ready,
            self._positions,
            self._committer,
            self._ownership,
            self._pace,
            clock=self._clock,
            handed=lambda: self.handed,
        )
        self.reporter.begins(self._machine.topics)
        self._apply(self._machine.start())
        self.take_gap(is_open=self._feed.has_gap)
        for answer in taken.answers:
            self._apply(self._machine.answer(answer))

    # --- requests -----------------------------------------------------------------------------------------------------

    def choose(self, choice: TopicFilter) -> tuple[str, ...]:
        """The set to change to. SettingsError for a pattern that cannot be meant: then nothing was touched."""
        if self.subscription.is_over:
            raise self.subscription.ended()
        self._committer.require_committed()
        self._waiting.anew()
        assert self.subscription.grant is not None
        self._require_awake()
        return self.subscription.selector.chosen(choice, self.subscription.grant.topics)

    def end(self, *, drain: bool) -> None:
        """Unsubscribes; with `drain` everything before the end is still delivered, else nothing more."""
        if not drain:
            self.ready.clear()
        if not self.subscription.is_over:
            self._waiting.anew()
            self._require_awake()
            self.subscription.unsubscribe()
        self.subscription.ending = True
        if not drain:
            self._committer.give_up()
            self._machine.drop()
            self.reporter.drop()
            self.ready.clear()
            self.subscription.finished = Finished(g=self._machine.g, reason="unsubscribed")
        self.save()

    def follow(self) -> None:
        """See Subscribing."""
        self.subscription.follow(self._is_awake)

    def _await(self, wait: Wait, why: str = "") -> None:
        """Lets an answer come, or what else is waited for; see Waiting.check."""
        self._waiting.check(why, wait)
        self.pump(WAIT_S, [wait])

    # --- work ---------------------------------------------------------------------------------------------------------

    def pump(self, timeout_s: float, waits: Sequence[Wait] = ()) -> int:
        """Reads what has come, for at most `timeout_s` when nothing has; does what is due by time.

        `waits` is what the caller waits for, besides events. Returns how many records came.
        """
        self._at_once_until = -math.inf
        self._ownership.note()
        self._keep()
        begun = self._clock()
        self._pump_at = begun + _NEWS_S
        self._throttle()
        try:
            came = self._feed.pump(timeout_s)
        except EventsLost as lost:
            came = 0
            self._halt(lost)
        self.reporter.look(lambda: [*waits, *self._waits()])
        self._pace.waited(self._clock() - begun)
        return came

    def _waits(self) -> list[Wait]:
        """What events wait for. While the application has some to take, that nobody stamps others alone counts: what
        else they wait for is on its way, and not asked for while enough is ready. Where it gets none, that counts.
        """
        if (self.ready and self._reservations.is_kept_back) or self._feed.has_gap:
            return [Wait(kind="log", topic=self._names.grants)]
        if self._machine.is_halted:
            return [Wait(kind="grant")] if self.subscription.is_asking else []
        if self._is_full:
            return []
        by_topic = self.subscription.generation and self._machine.topic_by == "topic" and not self._transport.silent_s
        topics = self._machine.topics if by_topic else ()
        found = self._unread.waits(self._clock(), topics, self._feed.event_partitions, self._machine.stamps_partitions)
        waits = [*self._machine.waits(), *found]
        return [wait for wait in waits if wait.kind == "stamps" and wait.g is None] if self.ready else waits

    def tick(self) -> None:
        """Before an event is taken, or when none will come: looks for news now and then, and does what is due.

        The id may be another's by now. With nothing ready, `pump` is about to be called anyway.
        """
        self._at_once_until = -math.inf
        if self._gap_recovery is not None and self._machine.is_halted and not self.ready:
            self._leap(self._gap_recovery)
        self.follow()
        if not self.ready:
            self.reporter.holds_back(None)
            if self.subscription.finished is None:
                return
        now = self._clock()
        is_due = now >= self._save_at or now >= self.subscription.renew_at
        if now >= self._pump_at and self.ready:
            self.pump(0.0)
        elif is_due or self.subscription.finished is not None or self._receipt_log.full:
            self._keep()

    def _keep(self) -> None:
        """Renews the lease, sends receipts and saves the position when it is time."""
        now = self._clock()
        if self._receipt_log.full:
            self._receipt_log.send()
        try:
            self.subscription.renew(now)
            if self._receipt_log.due:
                self._receipt_log.send(TIMED_SEND_S)
            if self.subscription.generation and now >= self._save_at:
                self.save(timeout_s=TIMED_SEND_S)
        except BrokerUnavailable:
            # Nothing is lost by being late. How long an outage is borne, poll decides; a write that is tried again soon
            # tells it when that is over.
            self._save_at = min(self._save_at, self._clock() + TIMED_SEND_S)
        self._pace.waited(self._clock() - now)

    def is_drained(self) -> bool:
        """Whether all is handed out that was stamped when this was asked first."""
        if self._gap_recovery is not None and self._machine.is_halted:
            if not self.ready:
                self._gap_recovery.drains(self._clock())
            return False
        if self._draining is None:
            self._draining = DrainTracker(self._transport, self._feed, self._grants, lambda: self._machine.known_g)
            self._pump_at = self._clock()  # however much is ready: what was stamped by now is to be known
        next_g = self.ready.first_g if self.ready and self._machine.follows_order else None
        return self._draining.is_over(handed=self.handed, ready=len(self.ready), next_g=next_g)

    def at_once(self) -> Event | None:
        """The next event, where `tick` and `hand_out` would do nothing but give it; None says nothing of what is ready.

        They have looked within the last millisecond, and nothing was done since that they look at.
        """
        event = self.ready.made
        if event is None and self.ready and self._clock() < self._at_once_until:
            event = self.ready.front
        if not isinstance(event, Event) or event.g > self._reservations.allowed_g:
            return None
        if self._clock() >= self._at_once_until or self.held or self._receipt_log.full:
            return None
        _, item, at = self.ready.pop()
        self.handed = event.sequence
        if event.g > self.handed_g:
            self.handed_g = event.g
        self._receipt_log.note_next(item, at, self.subscription.generation)
        return event

    def hand_out(self) -> Event | Lost | None:
        """The next event that is ready, for the application; None while Kafka is silent, or news are to be told.

        EventsLost where a loss stands that is not skipped: at its turn, and again whenever this is called.
        """
        if self.reporter.through is not None and self.reporter.holds_back(self.ready.first_g):
            return None
        self.ready.check_next()
        if self.ready.front.g > self._reservations.allowed_g and not self._promise():
            return None
        event, item, at = self.ready.pop()
        self.handed, self.handed_g = event.sequence, max(self.handed_g, event.g)
        now = self._clock()
        self._receipt_log.note(item, at, at + 1, self.subscription.generation)
        self._go_on_at_once(now)
        return event

    def _go_on_at_once(self, now: float) -> None:
        if not self.reporter.news and self.reporter.through is None:
            self._at_once_until = min(now + _AT_ONCE_S, self._pump_at, self._save_at, self.subscription.renew_at)

    def hand_out_batch(self, most: int) -> EventBatch[Any]:
        """At most `most` of the next events that are ready; none while Kafka is silent, or news are to be told."""
        if self.reporter.through is not None and self.reporter.holds_back(self.ready.first_g):
            return EventBatch((), ())
        self.ready.check_next()
        if self.ready.first_g > self._reservations.allowed_g and not self._promise(most):
            return EventBatch((), ())
        lost: list[Lost] = []
        parts: list[Deliveries] = []
        change_g = self.reporter.through
        through = self._reservations.allowed_g if change_g is None else min(self._reservations.allowed_g, change_g)
        while most > 0 and (item := self.ready.take(most, through, events_only=bool(parts))) is not None:
            size = 1 if isinstance(item, DeliverLost) else len(item)
            if isinstance(item, DeliverLost):
                lost.append(Lost.of(item, self.ready.origin))
                self.handed_g = max(self.handed_g, item.g)
            else:
                parts.append(item)
                self.handed_g = max(self.handed_g, int(item.rows.g.max()))
            self._receipt_log.note(item, 0, size, self.subscription.generation)
            most -= size
        batch = EventBatch(tuple(lost), parts, self.ready.origin)
        self.handed = max(self.handed, batch.sequence)
        self._go_on_at_once(self._clock())
        return batch

    def _promise(self, least: int = 1) -> bool:
        """Whether the next events may be handed out."""
        self._gather()
        return self._reservations.promise(least)

    def _gather(self) -> None:
        """Of a backlog more is made ready before it is promised: a promise takes as long as some hundred events."""
        much = max(1, self._settings.max_buffered // 2)
        for _ in range(2 * _MOST_READY):  # what comes may be of topics that others hold
            if len(self.ready) < much or self._is_full or self.pump(0.0) < much:
                break

    def _is_awake(self) -> bool:
        """Whether something may be asked in the id's name now; see `_require_awake`, which waits for that."""
        self._ownership.note()
        return not self._ownership.slept or self._reservations.still_holds()

    def _require_awake(self) -> None:
        """Behind a long sleep: Fenced where another process has the id by now, before anything is asked in its name."""
        self._ownership.note()
        while self._ownership.slept and not self._reservations.still_holds():
            self._await(Wait(kind="log", topic=self._names.positions))

    def acknowledge(self, sequence: int) -> None:
        """Everything through delivery number `sequence` is done with."""
        self._machine.acknowledge(sequence)
        if self._settings.save_interval_s == 0:
            self.save()

    def acknowledge_filtered(self) -> None:
        """Acknowledge everything delivered so far. The save can wait, since a filter would drop the events again."""
        self._machine.acknowledge(self.handed)
        self._save_at = min(self._save_at, self._clock() + (self._settings.save_interval_s or _FOLLOW_S))

    # --- stamps that are gone -----------------------------------------------------------------------------------------

    def _halt(self, lost: EventsLost) -> None:
        """Raises it, unless it is of stamps that may be skipped. The rest is left to `tick`: others may be waiting."""
        gone = sorted(
            (source.partition, end) for source, end in lost.gone.items() if source.topic == self._names.stamps
        )
        if not gone:
            raise lost
        if not self.ready.skips_lost:
            raise without_order(lost, self._machine.topics, self._machine.acknowledged_g) from None
        number, end = gone[0]
        begin = self._transport.position(Partition(self._names.stamps, number))
        self._machine.halt(Hole(Source(self._names.stamps, self._origin.log, number), begin, end))
        self._feed.stop()
        self._gap_recovery = StampGapRecovery(self._transport, self._settings, self.subscription, self._machine, lost)

    def _leap(self, gap_recovery: StampGapRecovery) -> None:
        """The next step on the way behind stamps that are gone. All changes of the subscription must be known."""
        if self._feed.has_gap or self.subscription.is_asking:
            return
        if gap_recovery.needs_grant:
            if not self._committer.is_committed():
                raise gap_recovery.stop("a transaction of the application's is open, for which a new grant would wait")
            self.subscription.ask_again(self._is_awake)
        elif (beyond := gap_recovery.beyond(self._while_leaping)) is not None and not self._feed.has_gap:
            self._machine, effects = self._machine.successor(beyond)
            self._committer.machine, self._gap_recovery, self._draining = self._machine, None, None
            self._apply(effects)

    def _while_leaping(self, others: list[Record], came: bool) -> None:
        self._waiting.meanwhile(others, came)
        self._keep()

    # --- what the feed gives, and what the machine says to it ---------------------------------------------------------

    def take_answer(self, answer: Answer, /) -> None:
        """See Fed."""
        self.subscription.note(answer)
        if self._takeover is None:
            self._apply(self._machine.answer(answer))
        else:
            self._takeover.note(answer)

    def take_gap(self, *, is_open: bool) -> None:
        """See Fed."""
        self._apply(self._machine.gap(is_open=is_open))

    def take_stamps(self, batch: StampedBatch, offsets: range, /) -> None:
        """See Fed."""
        self.reporter.stamped(batch, self._wall_clock())
        self._apply(self._machine.stamped(batch, offset=offsets.start, next_offset=offsets.stop))

    def take_events(self, source: Source, records: list[Record], /) -> None:
        """See Fed."""
        self._apply(self._machine.events(source, block_of(records, self._machine.topic_by)))

    def take_gone(self, source: Source, offset: int, /) -> None:
        """See Fed."""
        if offset == GONE:
            self.reporter.vanished(source.topic, source.topic_id)
        self._apply(self._machine.gone(source, offset))

    def take_others(self, records: list[Record], /) -> None:
        """Cuts, or what processes of the id have saved."""
        if records[0].topic == self._names.positions:
            if (later := self._positions.later(records, self.subscription.generation)) is not None:
                raise self.subscription.fenced(later)
        else:
            self.subscription.selector.take(records)

    def _apply(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Deliveries | DeliverLost):
                self._delivered(effect)
            elif isinstance(effect, Granted):
                self._granted(effect)
            elif isinstance(effect, Finished):
                self.subscription.finish(effect)
                self.reporter.switched(effect)
            elif isinstance(effect, Switched):
                self._save_at = self._clock()
                self.reporter.switched(effect)
            else:
                self._feed.apply(effect)

    def _delivered(self, effect: Deliveries | DeliverLost) -> None:
        """It is the application's next, but for what a store says that is done."""
        done, size = self._committer.done_of(effect), 1 if isinstance(effect, DeliverLost) else len(effect)
        if done:
            # A former process handed it out, and may have been killed before it told of that.
            self._receipt_log.note(effect, 0, done, self.subscription.generation)
            self.handed = (effect.sequence if isinstance(effect, DeliverLost) else effect.first) + done - 1
            self.already_done += done
            self._machine.acknowledge(self.handed)
        if done == size:
            return
        if isinstance(effect, DeliverLost):
            if self.ready.skips_lost:
                self.reporter.lost(effect)
            self.ready.append(effect)
        else:
            self.ready.append(effect.part(done, size) if done else effect)

    def _throttle(self) -> None:
        """Stops reading events while more is ready than the application takes, or while it is paused."""
        self._feed.hold(holding=self._is_full)

    @property
    def _is_full(self) -> bool:
        return self.held or len(self.ready) >= _MOST_READY * self._settings.max_buffered

    # --- positions ----------------------------------------------------------------------------------------------------

    def _granted(self, granted: Granted) -> None:
        self.subscription.granted(granted)
        self.ready.origin = self._origin if self._machine.follows_order else None
        # Before anything is delivered under it: a process that dies now leaves a position that knows of its grant.
        self._committer.granted(granted, self.ready.origin)
        if not self._committer.begins_anew:
            self.save(always=True)

    def save(self, *, always: bool = False, timeout_s: float | None = None) -> None:
        """Writes the acknowledged position to Kafka, if it has moved."""
        interval = self._settings.save_interval_s or (_REFRESH_S if self.stored is None else _FOLLOW_S)
        try:
            if self.subscription.generation:
                self._committer.save(self._reservations.next_g, always=always, timeout_s=timeout_s)
        finally:
            self._save_at = self._clock() + interval  # from its end: else behind a slow one the next is due at once

    def lag(self) -> tuple[int, float]:
        """How many events are known of that were not handed out, and how old the oldest is, in seconds."""
        held = self._machine.buffered()
        events = len(self.ready) + max(held.events, held.stamps)
        return events, lag_s(self.ready, self._machine, self.reporter.hold, self._wall_clock())

    def may_read(self, topic: str) -> bool:
        """Whether a topic is of the set in force, or a pattern chooses it when it comes."""
        return topic in self._machine.topics or self.subscription.selector.may_read(topic)

    @property
    def machine(self) -> DeliveryMachine:
        """The delivery machine, for questions only."""
        return self._machine

    def close(self, *, save: bool) -> None:
        """Sends receipts, saves what was acknowledged, and lets go of the transport."""
        try:
            self._receipt_log.send()
            if save and self.subscription.generation:
                self._committer.save_last(self.handed_g)
        except BrokerUnavailable as error:
            # The position saved last still holds: a later process begins there.
            self.reporter.unsaved(error)
        finally:
            self._transport.close()
