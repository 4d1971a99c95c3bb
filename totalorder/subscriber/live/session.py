"""Joins a live machine to a stamped session, and delivers each event from whichever has it first."""

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, Generic, TypeVar

from totalorder.errors import SettingsError
from totalorder.kafka.block import Ints
from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.control import Answer
from totalorder.sequencer.wire.damage import damage_in
from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.subscriber.batch import EventBatch, bytes_of
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.delivery.effects import Deliveries, Tag
from totalorder.subscriber.delivery.event_partition import MissingEvent, record_label
from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.event import Event, Lost, event_label
from totalorder.subscriber.live.confirmation import Confirmation
from totalorder.subscriber.live.events import LateLost, LiveEvent, LivePart, live_batch
from totalorder.subscriber.live.feed import LiveFeed
from totalorder.subscriber.live.key_finder import KeyFinder
from totalorder.subscriber.live.ledger import Ledger, record_of
from totalorder.subscriber.live.ordering.checkpoints import CheckpointQueue
from totalorder.subscriber.live.ordering.keys import key_in
from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.live.places import PositionIssuer, PositionParts, StampedPositions
from totalorder.subscriber.live.prepared import PreparedEvents
from totalorder.subscriber.live.states import Lead, State
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.observer import Observer
from totalorder.subscriber.session.stamped import StampedSession

LOG = logging.getLogger("totalorder.subscriber")
CONFIRM_S = 0.25
"""How often stamps are read while delivery is live. Reading them less often saves requests."""
_OVERDUE_S = 0.1
"""How long that is put off while events are ready for the application."""
_STAMPS_WAIT_S = 0.05
"""The longest wait for stamps before the log is read again."""
_MAX_POLLS = 50
_AT_ONCE_S = 0.02
"""For this long after a delivery, the next ones need no check for periodic work."""
_REACH = 8_192
"""How many records back the log is searched for the stamps' place. Otherwise the next batch shows that place."""


S = TypeVar("S", bound=StampedSession[Any])


class LiveSession(Observer, ABC, Generic[S]):
    """Delivers the events of a stamped session early. After an error, only `close` may be called.

    Create it before the stamped session is started. Without `options.live`, it delivers by stamps only, and uses the
    log just for the times of slices.
    """

    reach: int | None = _REACH
    gives_positions = True

    def __init__(self, stamped: S, transport: Transport, options: Options) -> None:
        self._stamped, self._options, self._clock = stamped, options, options.clock
        self.machine = LiveMachine(
            domain=options.domain,
            subscriber_id=options.id or None,
            orders=options.live,
            max_buffered=max(options.max_buffered, (options.max_buffered_events or 0) + 1),
            limits_bytes=options.max_buffered_events is None,
            reads=options.reads,
        )
        self.ledger = Ledger(has_acks=bool(options.id), max_unconfirmed=options.max_unconfirmed)
        self._positions = PositionIssuer(self.ledger)
        self._checkpoints = CheckpointQueue()
        self._live_feed = LiveFeed(transport, options, self.machine)
        self.confirmation = Confirmation(
            stamped, self.machine, self._live_feed, self.ledger, self._positions, self._checkpoints, options
        )
        self._finder = KeyFinder(stamped.ready, self.machine, self._live_feed, self._clock, self.reach)
        stamped.attach(self, self._live_feed.fetched)
        self.held = False
        """Whether delivery is paused."""
        self.delivered_live = 0
        """The number of events that were delivered before their stamps."""
        self._reached: dict[Source, int] = {}
        """For each partition, the offset after the last event that was delivered live."""
        self._newly_reached: dict[Source, int] = {}
        self._from_g = 0
        """Live delivery needs landmarks from this position or a later one."""
        self._restarts = 0
        """The feed's restarts when all deliveries were last confirmed. A restarted machine would repeat the others."""
        self._lead = Lead()
        self._confirm_at = self._at_once_until = -math.inf
        self._prepared = PreparedEvents()
        self._newest: Event | None = None
        """The last event that `at_once` has returned."""
        self._waiting: tuple[int | None, float] = None, math.inf
        """The slice whose records are awaited, and when to warn about it."""
        self._unnamed: MissingEvent | None = None
        """The next stamped event, if it lies in a Kafka topic that `kafka_topics` leaves out."""
        self._is_bound_reported = False
        self._is_tolerant = bool(options.late_limits)
        self._has_positions = self.gives_positions and options.live and not self._is_tolerant
        self._late_limit: tuple[int | None, float] = None, math.inf
        """The slice that holds events back, and when to stop waiting for its missing partitions."""

    # --- implemented for a Subscriber and for a Reader ----------------------------------------------------------------

    @abstractmethod
    def _select(self) -> None:
        """Pass the topics to the machine, if it is certain that they apply from its landmarks on."""

    def _is_suspended(self) -> bool:
        """Return whether the subscription's state rules out live delivery for now."""
        return False

    def _is_reserved(self) -> bool:
        """Return whether the machine's events may be delivered, after writing a reservation if necessary."""
        return True

    def _g_limit(self) -> int:
        """Return the g up to which events may be delivered without another reservation."""
        return MAX_COUNT

    def _stamped_g_limit(self) -> int:
        """Return the g up to which stamped events need neither a reservation nor a callback."""
        return MAX_COUNT

    def _tag(self) -> Tag | None:
        """Return the tag of a live event."""
        return None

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
        found, self._newly_reached = self._newly_reached, {}
        return {} if self._is_tolerant else found

    def is_paused(self) -> bool:
        """See Observer. While delivery is paused, stamped events are read only to confirm earlier deliveries."""
        return self.held and not self.ledger.pending

    def waits(self) -> list[Wait]:
        """See Observer."""
        if not self.ledger.unconfirmed:
            return []
        _, source, offset, _ = self.ledger.unconfirmed.head
        if (layout := self.machine.log.layout) is None or layout.topic_by != "topic":
            return [Wait(kind="stamps", source=source, offset=offset)]
        number = stamps_partition(source.topic, self._stamped.machine.stamps_partitions)
        return [Wait(kind="stamps", topic=source.topic, source=source, offset=offset, stamps_partition=number)]

    # --- polling ------------------------------------------------------------------------------------------------------

    @property
    def last_delivered(self) -> int:
        """The number of the last delivery to the application."""
        return self.ledger.last_delivered + self._prepared.taken

    @property
    def delivered_g(self) -> int:
        """The greatest g that is known to be delivered."""
        return max(self._stamped.delivered_g, self._prepared.g)

    @property
    def available(self) -> int:
        """The number of items that can be delivered without waiting, or a lower bound if that is not 0."""
        return len(self._stamped.ready) - self._prepared.taken or (len(self.machine) if self._is_live() else 0)

    @property
    def frontier(self) -> PositionParts | None:
        """The position through which everything is delivered, or None if events have no positions.

        It follows the slice log, so it also advances while the topics are idle.
        """
        if not self._has_positions:
            return None
        self.record_taken()
        time_ms, unstamped, bound = self.machine.progress if self._is_live() else (None, None, 0)
        before, found = (
            self._positions.last,
            self._positions.progress(time_ms, unstamped, bound + self._checkpoints.leases),
        )
        if found.key != before.key:
            self._prepared = PreparedEvents()  # their positions start from the earlier key
        return found

    @property
    def passed(self) -> dict[Source, int]:
        """The offsets below which every event is delivered, as far as the slice log shows that."""
        return self.machine.passed if self.machine.is_following and not self._is_tolerant and self._is_live() else {}

    def _is_live(self) -> bool:
        if self._unnamed is not None:
            return False
        unconfirmed = self.ledger.pending
        if not unconfirmed:
            self._restarts, self._is_bound_reported = self._live_feed.restarts, False
        is_in_step = self._restarts == self._live_feed.restarts and self.machine.landmarks_g >= self._from_g
        return is_in_step and unconfirmed < self.ledger.unconfirmed.limit and not self._is_suspended()

    def tick(self) -> None:
        """Read the stamps if that is overdue because the application always finds an event ready."""
        self.record_taken()
        if self._clock() >= self._confirm_at + _OVERDUE_S and self.available:
            self._read_stamps(0.0)

    def pump(self, timeout_s: float) -> int:
        """Process new records, waiting up to `timeout_s` if there are none. Returns their number."""
        self.record_taken()
        self._check_named()
        now, self._at_once_until = self._clock(), -math.inf
        if not self._live_feed.is_open:
            self._confirm()
            self._open()
        if self._state(now) is State.CLOSED or self._stamped.may_lack_repairs:
            return self._read_stamps(timeout_s)
        if self._is_tolerant:
            timeout_s = min(timeout_s, self._limit_wait(now))
        if self._state(now) not in (State.LIVE, State.CATCHING_UP):
            received = self._live_feed.pump(0.0)
            return received + self._read_stamps(0.0 if received else min(timeout_s, _STAMPS_WAIT_S))
        if now >= self._confirm_at:
            received = self._read_some_stamps(is_last=now >= self._confirm_at + _OVERDUE_S)
            return received + (self._live_feed.pump(0.0) if self._live_feed.is_open else 0)
        return self._live_feed.pump(min(timeout_s, self._confirm_at - now))

    def _check_named(self) -> None:
        """Raise SettingsError if `_unnamed` is next. Call it only where no item is on its way to the application."""
        if (event := self._unnamed) is None or self._stamped.ready:
            return
        remedy = f'Add "{event.source.topic}" to kafka_topics (--kafka-topic), and start again'
        if self.ledger.pending:
            remedy += (
                f". {self.ledger.pending} later events were already delivered, and follow it again. A start from one "
                "of their positions fails, and names the position to use instead"
            )
        where = record_label(event.source, event.offset)
        raise SettingsError(f"Event outside kafka_topics: {where} belongs to a chosen topic", remedy=remedy)

    def _limit_wait(self, now: float) -> float:
        """Stop waiting for the missing partitions if a limit is reached. Return how long a poll may wait."""
        options, held_back = self._options, self.machine.held_back if self._is_live() else 0
        waiting = self.machine.waiting_slice if held_back else None
        if waiting != self._late_limit[0]:
            self._late_limit = waiting, math.inf if waiting is None else now + (options.max_wait_ms or math.inf) / 1000
        if now < self._late_limit[1] and held_back <= (options.max_buffered_events or math.inf):
            return self._late_limit[1] - now
        names = ", ".join(f"{source.topic}[{source.partition}]" for source in list(self.machine.awaited)[:5])
        LOG.info("no longer waiting for %s: its late events will be tagged out_of_order", names)
        self.machine.give_up()
        return 0.0

    def _state(self, now: float) -> State:
        if not self._live_feed.is_open or self.held:
            return State.CLOSED
        if self.machine.is_held or not self._is_live():
            return State.HELD
        if self.machine.is_following:
            return self._lead.state(now)
        return State.CATCHING_UP if self.machine.is_behind else State.LOCATING

    def _open(self) -> None:
        if self.machine.landmarks and self.machine.landmarks_g >= self._from_g:
            self._live_feed.open(self.machine.landmarks, self.reach)

    def _read_stamps(self, timeout_s: float) -> int:
        """Poll the stamped session until it has nothing more, or has events for the application."""
        received = 0
        for _ in range(_MAX_POLLS):
            received += (more := self._stamped.pump(0.0 if received else timeout_s))
            self._confirm()
            if not more or self._stamped.ready:
                break
        self._finish_stamps()
        return received

    def _read_some_stamps(self, *, is_last: bool) -> int:
        """Do one step of `_read_stamps`, so that live events do not wait for all of them."""
        received = self._stamped.pump(0.0)
        self._confirm()
        if is_last or not received:
            self._finish_stamps()
        return received

    def _finish_stamps(self) -> None:
        self._after_stamps()
        self._confirm()
        now = self._clock()
        self._confirm_at = now + CONFIRM_S
        self.ledger.unconfirmed.adjust_limit(now)
        self._choose_side(now)
        self._report_waits(now)

    def _choose_side(self, now: float) -> None:
        """With late limits, stamps also pile up while a partition is unavailable, but that is no backlog."""
        backlog = len(self._stamped.ready) + self._stamped.machine.waiting_stamps - self.ledger.pending
        few = min(self._options.max_buffered, 1 + budget.BATCH_BYTES // self.machine.buffers.record_bytes // 2)
        self._lead.weigh(now, 0 if self._is_tolerant else backlog, few)
        self.machine.read_events(is_wanted=self._lead.state(now) is not State.BACKLOG)

    def _report_waits(self, now: float) -> None:
        if self.ledger.pending >= self.ledger.unconfirmed.limit and not self._is_bound_reported:
            self._is_bound_reported = True
            LOG.warning(
                "live delivery waits for the job: %d events are delivered but not stamped, which is the limit "
                "(max_unconfirmed). Check that `totalorder sequence` is running and keeps up",
                self.ledger.pending,
            )
        waiting = None if self.held else self.machine.waiting_slice
        if waiting != self._waiting[0]:
            self._waiting = waiting, math.inf if waiting is None else now + self._options.stalled_after_s
        elif now >= self._waiting[1]:
            self._waiting = waiting, math.inf
            source = next(iter(self.machine.awaited))
            LOG.warning(
                "live delivery waits for records of %s[%d] that offset %d of the slice log announces. Kafka has not "
                "returned them: the partition is unavailable, or that record is forged",
                source.topic or f"{self._options.domain}.control",
                source.partition,
                waiting,
            )

    def _confirm(self) -> None:
        """Match the stamped events with the live deliveries. Afterwards, what is ready is new to the application."""
        self.record_taken()
        if self.confirmation.run():
            self._select()
        if self._options.kafka_topics is not None:
            missing = self._stamped.missing_event()
            self._unnamed = None if missing is None or self._options.reads(missing.source.topic) else missing
        if not self._stamped.ready:
            self.machine.advance()

    # --- delivery -----------------------------------------------------------------------------------------------------

    def deliver_next(self) -> Event | Lost | None:
        """Return the next item, or None if there is none, Kafka is unreachable or a callback must run first."""
        if (event := self._take_prepared()) is not None:
            return event
        self.record_taken()
        if not self._stamped.ready and self.available and not self._is_reserved():
            return None
        self._at_once_until = self._clock() + _AT_ONCE_S
        if self._stamped.ready:
            self._prepare()
            return self._take_prepared() or self._deliver_stamped()
        if not self.available:
            return None
        return self._deliver_live(self._tag())

    def at_once(self) -> Event | None:
        """Fast path: return the next event if that needs no I/O and no periodic work. See Session.at_once."""
        if self.held or self._clock() >= self._at_once_until:
            return None
        event = self._take_prepared()
        if event is None and not self._stamped.ready and len(self.machine) and self._is_live() and self._is_next_free():
            event = self._deliver_live(self._tag())
        self._newest = event
        return event

    def _prepare(self) -> None:
        """Allow `_take_prepared` for the next stamped events that need no checks. The last ready one always does."""
        ready, prepared, first = self._stamped.ready, self._prepared, self.ledger.last_delivered + 1
        if not self._has_positions or self.ledger.pending or len(ready) == 1 or self._lacks_slice():
            return
        if (block := ready.block(len(ready) - 1)) is None:
            return
        if not prepared.count_from(block, first):
            if self._reached and block.columns.are_below(self._reached).any():
                return
            self._finder.find()
            block = block.part(0, min(len(block), self._finder.keyed.stop - block.first))
            prepared.fill(block, self._part_of(block, first))
        free = int(block.rows.g.searchsorted(self._stamped_g_limit(), side="right"))
        prepared.allowed = min(free, prepared.count_from(block, first), self.ledger.room)

    def _take_prepared(self) -> Event | None:
        prepared = self._prepared
        if prepared.taken >= prepared.allowed:
            return None
        event, prepared.g = next(prepared.events)
        prepared.taken += 1
        return event

    def record_taken(self) -> None:
        """Record the prepared events that the application has taken. Call it before using the stamped session."""
        if self._prepared.allowed and (count := self._prepared.stop()):
            block = self._stamped.ready.block(count)
            assert block is not None, "prepared events have left the ready queue"
            self._stamped.confirm_block(count)
            self._record_block(block)

    def _deliver_live(self, tag: Tag | None) -> LiveEvent:
        last_g, is_late = self.machine.g_bound + self._checkpoints.leases, self.machine.is_next_late
        fields, source, crc, key = self.machine.take()
        offset = fields[4]
        if is_late:
            sequence, tag, key = self.ledger.deliver_late(source, offset), tag or "out_of_order", ()
        else:
            sequence = self.ledger.deliver_live(source, offset, crc)
        self._reached[source] = self._newly_reached[source] = offset + 1
        self._lead.delivered_live()
        self.delivered_live += 1
        where = self._positions.live(fields[2:5], key, last_g) if self._has_positions else None
        return tuple.__new__(LiveEvent, (*fields, None, None, where, tag, sequence, self._stamped.ready.origin))

    def _lacks_slice(self) -> bool:
        return self._has_positions and self._finder.lacks_slice()

    def _issue_position(self, event: Event) -> PositionParts | None:
        if not self._has_positions:
            return None
        return self._positions.stamped(event.g, event[2:5], key_in(self._finder.keys(event.sequence, 1)[0].tolist()))

    def _deliver_stamped(self) -> Event | Lost | None:
        front = self._stamped.ready.front
        at = record_of(front)
        is_late = at is not None and self.confirmation.is_late(at)
        if at is not None and at[1] < self._reached.get(at[0], 0) and not is_late:
            raise self.confirmation.mismatch(f"the stamps have {event_label(front)} later than live delivery had it")
        if self._has_positions:
            self._finder.find()
        if (item := self._stamped.deliver_next()) is None:
            return None
        sequence, is_overtaken = self.ledger.deliver_stamped(item), bool(self.ledger.unconfirmed)
        where = self._issue_position(item) if isinstance(item, Event) else None
        if isinstance(item, Lost) and at is not None and not is_overtaken:
            self._positions.stamped(item.g, (at[0].topic_id, at[0].partition, at[1]), ())  # the frontier passes it
        self._positions.passed(item.g)
        if is_late:
            item = item._replace(tag=item.tag or "out_of_order")
        if at is not None:
            self.machine.delivered({at[0]: at[1] + 1}, item.g)
            self._lead.delivered_stamped(self._clock())
        elif isinstance(item, Lost):
            # The job saw less than the machine may have buffered, and that can change the order within a slice.
            self._live_feed.restart()
            if item.passed_over is not None:
                self._from_g, self.confirmation.unordered_through = item.g, sequence
        if self.ledger.pending or not self._stamped.ready:
            self._confirm()
        if isinstance(item, Event) and self._options.live:
            if self.confirmation.on_stamp is not None and at is not None:
                self.confirmation.on_stamp(*at, item.n, item.g)
            return LiveEvent.without_stamp(item, sequence, where)
        if is_overtaken and self._has_positions:
            late = LateLost._make(item._replace(sequence=sequence))
            late.place = self._positions.last
            return late
        return item._replace(sequence=sequence)

    def deliver_batch(self, max_events: int) -> EventBatch[Any]:
        """Return up to `max_events` items. As in any batch, losses come first."""
        self.record_taken()
        lost: list[Lost] = []
        pieces: list[LivePart | Event] = []
        ready, room = self._stamped.ready, budget.BATCH_BYTES
        while max_events > 0 and room > 0 and self.available:
            is_loss = bool(ready) and ready.block(1) is None
            if is_loss and (pieces or (lost and not ready.skips_lost)):
                break
            # Anything that polls could raise, or bring a callback or a loss, and the items taken so far would be lost.
            is_free = self._is_next_free() and not (ready and self._lacks_slice()) and self.ledger.room > 0
            if (lost or pieces) and not is_free:
                break
            if (item := self._deliver_some(min(max_events, self.ledger.room))) is None:
                break
            if isinstance(item, Lost):
                lost.append(item)
            else:
                pieces.append(item)
                room -= item.events.records.payload if isinstance(item, LivePart) else bytes_of(item)
            max_events -= len(item.events) if isinstance(item, LivePart) else 1
        return live_batch(lost, pieces, ready.origin)

    def _deliver_some(self, max_events: int) -> LivePart | Event | Lost | None:
        """Like `deliver_next`, but take up to `max_events` events as columns unless the next item is an exception."""
        if not self._stamped.ready and not self._is_reserved():
            return None
        if self._stamped.ready:
            is_plain = max_events > 0 and self._options.live and not self.ledger.pending and not self.machine.late
            block = self._stamped.ready.block(max_events) if is_plain else None
            return self._deliver_stamped() if block is None else self._deliver_block(block)
        if not self.available:
            return None
        if max_events <= 0 or self.machine.is_next_late:
            return self._deliver_live(self._tag())
        return self._deliver_run(max_events)[0]

    def _deliver_run(self, max_events: int) -> tuple[LivePart, Ints]:
        """Deliver the machine's next events, and return them with their keys."""
        max_events, leases = (
            min(max_events, self.ledger.unconfirmed.limit - self.ledger.pending),
            self._checkpoints.leases,
        )
        events, keys, last_g = self.machine.take_run(max_events, self._g_limit() - leases)
        first, checksums = self.ledger.deliver_run(events)
        self._reached.update(ends := events.ends())
        self._newly_reached.update(ends)
        self._lead.delivered_live()
        self.delivered_live += len(events)
        positions = self._positions.live_run(events, keys, last_g + leases, checksums) if self._has_positions else None
        return LivePart(events, first, len(events) if self._tag() else 0, positions, self._stamped.ready.origin), keys

    def _deliver_block(self, block: Deliveries) -> LivePart | Event | Lost | None:
        """Do `_deliver_stamped` for the next events at once, up to the first that it would refuse or keep waiting."""
        if self._reached and block.columns.are_below(self._reached).any():
            return self._deliver_stamped()
        max_events = len(block)
        if self._has_positions:
            self._finder.find()
            max_events = min(max_events, self._finder.keyed.stop - block.first)
        if not (count := len(self._stamped.deliver_batch(max_events))):
            return None
        part = self._record_block(block.part(0, count))
        if not self._stamped.ready:
            self._confirm()
        return part

    def _part_of(self, block: Deliveries, first: int) -> LivePart:
        """Return the next stamped events, whose keys have been found, with delivery numbers from `first`."""
        g, keys = block.rows.g, self._finder.keys(block.first, len(block))
        positions = StampedPositions(self._positions.last.key, g, keys, self._finder.are_ascending)
        redelivered = int(g.searchsorted(block.delivered_through, side="right"))
        origin = self._stamped.ready.origin
        return LivePart(block.columns, first, redelivered, positions if self._has_positions else None, origin)

    def _record_block(self, block: Deliveries) -> LivePart:
        part = self._part_of(block, self.ledger.deliver_block(block))
        if isinstance(part.positions, StampedPositions):
            self._positions.stamped_block(part.events, part.positions)
        self.confirmation.pass_block(block)
        self._lead.delivered_stamped(self._clock())
        return part

    def _is_next_free(self) -> bool:
        """Return whether the next item can be delivered without a request or a callback."""
        return True

    def close(self) -> None:
        """Close the live transport."""
        self._live_feed.close()
