"""Joins a live machine to a stamped session, and delivers each event from whichever has it first."""

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from totalorder.errors import BrokerUnavailable, SettingsError
from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.control import Answer
from totalorder.sequencer.wire.damage import damage_in
from totalorder.sequencer.wire.names import DomainTopics, stamps_partition
from totalorder.sequencer.wire.position import Ahead
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.delivery.event_partition import record_label
from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.fetch.cursor import Block
from totalorder.subscriber.fetch.tails import LogTails
from totalorder.subscriber.live.feed import LiveFeed
from totalorder.subscriber.live.late_limit import LateLimit
from totalorder.subscriber.live.ledger import Ledger
from totalorder.subscriber.live.monitor import LiveMonitor
from totalorder.subscriber.live.ordering.checkpoints import CheckpointQueue
from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.live.ordering.obstacles import Obstacle
from totalorder.subscriber.live.output.deliverer import Deliverer
from totalorder.subscriber.live.output.gate import Gate
from totalorder.subscriber.live.places import PositionParts
from totalorder.subscriber.live.replay import replay
from totalorder.subscriber.live.schedule import CONFIRM_S, IDLE_CONFIRM_S, QUIET_CONFIRM_S, StampSchedule
from totalorder.subscriber.live.states import LiveState, SessionState, Signal
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.observer import Observer
from totalorder.subscriber.session.stamped import StampedSession

LOG = logging.getLogger("totalorder.subscriber")
_STAMPS_WAIT_S = 0.05
"""The longest wait for stamps before the log is read again."""
_MAX_POLLS = 50
_REACH = 8_192
"""How many records back the log is searched for the stamps' place. Otherwise the next batch shows that place."""
_STALLED_S = 2.0
"""Stamps that have delivered nothing for this long no longer keep the slice log from being followed."""
_NO_BATCH_MS = 5_000
"""If a slice is this much older than the newest and no batch has come, the whole log is searched."""
_WAITING_FOR_LOG = (LiveState.LIVE, LiveState.CATCHING_UP)


class LiveSession[S: StampedSession[Any]](Observer, ABC):
    """Delivers the events of a stamped session early. After an error, only `close` may be called.

    Create it before the stamped session is started. Without `options.live`, it delivers by stamps only, and uses the
    log just for the times of slices.
    """

    reach: int | None = _REACH
    due_at = math.inf
    """See StampedSession. No periodic work of live delivery is urgent enough to end a cursor early."""
    gives_positions = True
    is_watched = False
    """Whether a caller waits for delivery to advance, even without events. The log is then read without a rest."""
    follows_topics = False
    """Whether the stamped session must notice new topics soon, to subscribe to them."""

    def __init__(self, stamped: S, transport: Transport, options: Options) -> None:
        self.stamped = stamped
        self._options = options
        self._clock = options.clock

        self.machine = LiveMachine(
            domain=options.domain,
            subscriber_id=options.id or None,
            orders=options.live,
            max_buffered=max(options.max_buffered, (options.max_buffered_events or 0) + 1),
            limits_bytes=options.max_buffered_events is None,
            reads=options.reads,
        )
        self.ledger = Ledger(
            has_acks=bool(options.id), max_unconfirmed=options.max_unconfirmed, receipts=stamped.receipts
        )
        self._checkpoints = CheckpointQueue()
        self._live_feed = LiveFeed(transport, options, self.machine)

        self._state = SessionState(self._clock)
        self._late_limit = LateLimit(self.machine, options) if options.late_limits else None
        self.gate = self._new_gate(stamped)
        self.monitor = LiveMonitor(self.machine, self.ledger, options)
        self._deliverer = Deliverer(
            stamped,
            options,
            machine=self.machine,
            feed=self._live_feed,
            ledger=self.ledger,
            checkpoints=self._checkpoints,
            gate=self.gate,
            state=self._state,
            confirm=self._confirm,
            reach=self.reach,
            has_positions=self.gives_positions and options.live and self._late_limit is None,
        )

        self._tails = LogTails(transport, options)
        stamped.attach(self, self._live_feed.fetched, self._tails)

        self.held = False
        """Whether delivery is paused."""
        self._schedule = StampSchedule(self.machine)
        self._is_replaying = False
        self._frontier_g = -1
        self._stalled_at = math.inf
        self._searched_g = -1
        """The g of the last landmarks for which the whole log was searched."""

    # --- implemented for a Subscriber and for a Reader ----------------------------------------------------------------

    @abstractmethod
    def _select(self) -> None:
        """Pass the topics to the machine, if it is certain that they apply from its landmarks on."""

    @abstractmethod
    def _new_gate(self, stamped: S) -> Gate:
        """Return the conditions for live delivery."""

    def _after_stamps(self) -> None:
        """Do the periodic work that follows reading the stamps."""

    # --- the stamped session's input ----------------------------------------------------------------------------------

    def take_answer(self, answer: Answer, /) -> None:
        """See Observer."""
        self._checkpoints.answer(answer)
        if (damage := damage_in(answer)) is not None:
            self._live_feed.note_damage(damage)

    def take_stamps(self, batch: StampedBatch, /) -> None:
        """See Observer."""
        self._checkpoints.stamped(batch)

    def newly_delivered(self) -> Mapping[Source, int]:
        """See Observer. With late limits, the offsets say nothing: an event below them may still be to come."""
        found = self._deliverer.take_newly_reached()
        return found if self._late_limit is None else {}

    def is_paused(self) -> bool:
        """See Observer. While delivery is paused, stamped events are read only to confirm earlier deliveries."""
        return self.held and not self.ledger.pending

    def waits(self) -> list[Wait]:
        """See Observer."""
        if not self.ledger.unconfirmed:
            return []
        _, source, offset, _ = self.ledger.unconfirmed.head
        if (layout := self.machine.queue.log.layout) is None or layout.topic_by != "topic":
            return [Wait(kind="stamps", source=source, offset=offset)]
        number = stamps_partition(source.topic, self.stamped.machine.stamps_partitions)
        return [Wait(kind="stamps", topic=source.topic, source=source, offset=offset, stamps_partition=number)]

    def replay(self, done: Ahead, /) -> None:
        """See Observer."""
        if not done.events:
            return
        end = self._tails.end_of(DomainTopics(domain=self._options.domain).slices)

        def progress() -> tuple[int, int]:
            """New slices and batches do not count, or a busy domain would prolong a futile wait for ever."""
            return min(end, self.machine.queue.log.next_offset), min(done.g, self.stamped.frontier_g)

        def poll() -> bool:
            before = progress()
            self.pump(_STAMPS_WAIT_S)
            return progress() != before

        self._is_replaying = True
        replay(done, self._deliverer, poll, self._options)
        self._is_replaying = False

    # --- polling ------------------------------------------------------------------------------------------------------

    @property
    def last_delivered(self) -> int:
        """The number of the last delivery to the application."""
        return self.ledger.last_delivered

    @property
    def delivered_g(self) -> int:
        """The greatest g that is known to be delivered."""
        return self.stamped.delivered_g

    @property
    def available(self) -> int:
        """See Deliverer."""
        return self._deliverer.available

    @property
    def frontier(self) -> PositionParts | None:
        """The position through which everything is delivered, or None if events have no positions.

        It follows the slice log, so it also advances while the topics are idle.
        """
        if not self._deliverer.has_positions:
            return None
        time_ms, unstamped, bound = self.machine.queue.progress if self._follows_log() else (None, None, 0)
        return self._deliverer.positions.progress(time_ms, unstamped, bound + self._checkpoints.leases)

    @property
    def passed(self) -> dict[Source, int]:
        """The offsets below which every event is delivered, as far as the slice log shows that."""
        return self.machine.queue.passed if self._late_limit is None and self._follows_log() else {}

    def _follows_log(self) -> bool:
        return self.gate.obstacle() is None and self.machine.is_following

    def tick(self) -> None:
        """Read the stamps if that is overdue because the application always finds an event ready."""
        if self._schedule.is_overdue(self._clock()) and self.available:
            self._read_stamps(0.0)

    def pump(self, timeout_s: float) -> int:
        """Process new records, waiting up to `timeout_s` if there are none. Returns their number."""
        self._check_named()
        now = self._clock()
        if not self._live_feed.is_open:
            self._confirm()
            self._open()
        if not self._live_feed.is_open or self.held or self.stamped.may_lack_repairs:
            self._state.signal(Signal.STOPPED)
            return self._read_stamps(timeout_s)
        if self._late_limit is not None:
            timeout_s = min(timeout_s, self._late_limit.apply(now, is_live=self.gate.obstacle() is None))
        self._state.signal(self._condition())
        if self._state.current not in _WAITING_FOR_LOG:
            received = self._live_feed.pump(0.0)
            return received + self._read_stamps(0.0 if received else min(timeout_s, _STAMPS_WAIT_S))

        may_rest = not self.is_watched and not self._is_replaying
        self._schedule.limit(self._stamps_interval_s(now))
        if self._schedule.is_due(now):
            received = self._read_some_stamps(is_last=self._schedule.is_overdue(now))
            if not self._live_feed.is_open or (timeout_s and self._live_feed.schedule.is_resting and not received):
                return received
            return received + self._live_feed.pump(0.0, may_rest=may_rest)
        return self._live_feed.pump(min(timeout_s, self._schedule.due_at - now), may_rest=may_rest)

    def _stamps_interval_s(self, now: float) -> float:
        """Return how often to read the stamps. Only they show new topics, and the events outside `kafka_topics`."""
        log = self._live_feed.schedule
        if self.is_watched or self.follows_topics or self._options.kafka_topics is not None:
            return CONFIRM_S

        is_idle = log.is_idle(now) and self.machine.needs_slice and not self.ledger.pending
        if is_idle and not self.stamped.reporter.on_tick:  # Those expect a call every second.
            return IDLE_CONFIRM_S
        return QUIET_CONFIRM_S if log.is_quiet(now) else CONFIRM_S

    def before_rest(self, callback: Callable[[], None]) -> None:
        """Have `pump` call this before it stops reading the log for a while."""
        self._live_feed.before_rest = callback

    def _check_named(self) -> None:
        """Raise SettingsError if `_unnamed` is next. Call it only where no item is on its way to the application."""
        if (event := self.gate.unnamed) is None or self.stamped.ready:
            return
        remedy = f'Add "{event.source.topic}" to kafka_topics (--kafka-topic), and start again'
        if self.ledger.pending:
            remedy += (
                f". {self.ledger.pending} later events were already delivered, and follow it again. A start from one "
                "of their positions fails, and names the position to use instead"
            )
        where = record_label(event.source, event.offset)
        raise SettingsError(f"Event outside kafka_topics: {where} belongs to a chosen topic", remedy=remedy)

    def _condition(self) -> Signal:
        if self.machine.builder.obstacle is not None or self.gate.obstacle() is not None:
            return Signal.BLOCKED
        if self.machine.is_following:
            return Signal.FOLLOWING
        return Signal.OVERTAKEN if self.machine.queue.is_behind else Signal.UNLOCATED

    def _obstacle(self) -> Obstacle | None:
        """Return why the next event cannot be delivered live, unless that is only because this reader is behind."""
        found = self.gate.obstacle()
        if found is Obstacle.END:
            return found
        if self._state.current is LiveState.BACKLOG:
            return None
        return found or (self.machine.builder.obstacle if self.machine.is_following else Obstacle.LOST_PLACE)

    def _open(self) -> None:
        if self.machine.queue.landmarks and self.machine.queue.landmarks_g >= self.gate.from_g:
            is_unbounded = self._is_replaying or self._searched_g == self.machine.queue.landmarks_g
            self._live_feed.open(self.machine.queue.landmarks, None if is_unbounded else self.reach)

    def _search_further(self) -> None:
        """Open the log again at the last batch, if that lies beyond `reach` and the job writes no other."""
        queue = self.machine.queue
        if (
            queue.is_located
            or queue.is_behind
            or self._live_feed.is_from_start
            or self._searched_g == queue.landmarks_g
        ):
            return

        oldest_ms = next((each.time_ms for each in queue.slices if each.size), None)
        if oldest_ms is None or self.stamped.ready or self.ledger.pending:
            return

        if queue.log.time_ms - oldest_ms >= _NO_BATCH_MS or self._live_feed.is_job_down:
            with suppress(BrokerUnavailable):  # poll enforces the outage timeout
                if self.stamped.has_read_stamps():
                    self._searched_g = queue.landmarks_g
                    self._live_feed.restart()

    def _read_stamps(self, timeout_s: float) -> int:
        """Poll the stamped session until it has nothing more, or has events for the application."""
        received = 0
        for _ in range(_MAX_POLLS):
            received += (more := self.stamped.pump(0.0 if received else timeout_s))
            self._confirm()
            if not more or self.stamped.ready:
                break
        self._finish_stamps()
        return received

    def _read_some_stamps(self, *, is_last: bool) -> int:
        """Do one step of `_read_stamps`, so that live events do not wait for all of them."""
        received = self.stamped.pump(0.0)
        self._confirm()
        if is_last or not received:
            self._finish_stamps()
        return received

    def _finish_stamps(self) -> None:
        self._after_stamps()
        self._confirm()
        now = self._clock()
        self._schedule.note_read(now, self._stamps_interval_s(now))
        self._search_further()
        self._choose_side()
        if not self._is_replaying:
            self.monitor.check(now, self._obstacle(), is_paused=self.held)

    def _choose_side(self) -> None:
        """Stamps also pile up in a partly written batch, or with late limits, but that is no backlog."""
        now = self._clock()
        g = self.stamped.frontier_g
        if self.stamped.ready or g != self._frontier_g or not self.stamped.machine.waiting_stamps:
            self._frontier_g = g
            self._stalled_at = now + _STALLED_S
        backlog = len(self.stamped.ready) + self.stamped.machine.waiting_stamps - self.ledger.pending
        few = min(self._options.max_buffered, 1 + budget.BATCH_BYTES // self.machine.buffers.record_bytes // 2)
        self._state.weigh(backlog if self._late_limit is None and now < self._stalled_at else 0, few)
        self.machine.read_events(is_wanted=self._state.current is not LiveState.BACKLOG)

    def _confirm(self) -> None:
        """Match the stamped events with the live deliveries. Afterwards, what is ready is new to the application."""
        if self._deliverer.confirmation.run():
            self._select()
        if self._options.kafka_topics is not None:
            missing = self.stamped.missing_event()
            self.gate.unnamed = None if missing is None or self._options.reads(missing.source.topic) else missing
        if not self.stamped.ready:
            self.machine.advance()

    # --- delivery -----------------------------------------------------------------------------------------------------

    def deliver_next(self) -> Event | Lost | None:
        """Return the next item, or None if there is none, Kafka is unreachable or a callback must run first."""
        return self._deliverer.deliver_next()

    def next_block(self, max_events: int) -> Block | None:
        """See Blocks."""
        return self._deliverer.next_block(max_events)

    def deliver_batch(self, max_events: int) -> EventBatch[Any]:
        """See Deliverer."""
        return self._deliverer.deliver_batch(max_events)

    def close(self) -> None:
        """Close the live transport."""
        self._live_feed.close()
