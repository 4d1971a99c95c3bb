"""`Deliverer`: takes the next events from whichever side has them, numbers them and gives them positions."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.batch import EventBatch, bytes_of
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.delivery.effects import Deliveries, Tag
from totalorder.subscriber.event import Event, Lost, event_label
from totalorder.subscriber.fetch.cursor import Block
from totalorder.subscriber.live.confirmation import Confirmation
from totalorder.subscriber.live.events import LateLost, LiveEvent, LivePart, live_batch
from totalorder.subscriber.live.feed import LiveFeed
from totalorder.subscriber.live.ledger import Ledger, record_of
from totalorder.subscriber.live.ordering.checkpoints import CheckpointQueue
from totalorder.subscriber.live.ordering.keys import key_in
from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.live.ordering.obstacles import Obstacle
from totalorder.subscriber.live.output.gate import Gate
from totalorder.subscriber.live.output.key_finder import KeyFinder
from totalorder.subscriber.live.places import PositionIssuer, PositionParts, StampedPositions, last_record
from totalorder.subscriber.live.states import SessionState, Signal
from totalorder.subscriber.live.unconfirmed import Rows
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.stamped import StampedSession


class _LiveRun(NamedTuple):
    """Events of the machine, with what it takes to record them. `last_g` bounds the g of each."""

    part: LivePart
    keys: Ints
    last_g: Ints
    rows: Rows
    tag: Tag | None


class Deliverer:
    """Stamped events come first. `confirm` matches the ready queue with the earlier live deliveries."""

    def __init__(
        self,
        stamped: StampedSession[Any],
        options: Options,
        *,
        machine: LiveMachine,
        feed: LiveFeed,
        ledger: Ledger,
        checkpoints: CheckpointQueue,
        gate: Gate,
        state: SessionState,
        confirm: Callable[[], None],
        reach: int | None,
        has_positions: bool,
    ) -> None:
        self.stamped = stamped
        self._ready = stamped.ready
        self._options = options
        self._machine = machine
        self._feed = feed
        self._checkpoints = checkpoints
        self._gate = gate
        self._state = state
        self._confirm = confirm

        self.ledger = ledger
        self.has_positions = has_positions

        self.positions = PositionIssuer(ledger)
        self.confirmation = Confirmation(stamped, machine, feed, ledger, self.positions, checkpoints, options)
        self._finder = KeyFinder(stamped.ready, machine, feed, options.clock, reach)

        self._reached: dict[Source, int] = {}
        """For each partition, the offset after the last event that was delivered live."""
        self._newly_reached: dict[Source, int] = {}
        self._tag: Tag | None = None
        """The tag of the last live delivery."""

    @property
    def available(self) -> int:
        """The number of items that can be delivered without waiting, or a lower bound if that is not 0."""
        if count := len(self._ready):
            return count
        count = len(self._machine)
        return count if count and self._gate.obstacle() is None else 0

    def take_newly_reached(self) -> Mapping[Source, int]:
        """See Observer.newly_delivered."""
        found = self._newly_reached
        self._newly_reached = {}
        return found

    def is_overtaken(self, block: Deliveries) -> bool:
        """Return whether live delivery has passed any of these stamped events."""
        return bool(self._reached) and bool(block.columns.are_below(self._reached).any())

    # --- single items -------------------------------------------------------------------------------------------------

    def deliver_next(self) -> Event | Lost | None:
        """Return the next item, or None if there is none, Kafka is unreachable or a callback must run first."""
        if not self._ready and self.available and not self._gate.reserve():
            return None
        if self._ready:
            return self.deliver_stamped()
        return self.deliver_live() if self.available else None

    def deliver_live(self) -> LiveEvent:
        """Deliver the machine's next event, which the gate must allow."""
        tag = self._gate.tag()
        last_g = self._machine.queue.g_bound + self._checkpoints.leases
        is_late = self._machine.is_next_late
        fields, source, offset, crc, key = self._machine.take()

        if is_late:
            sequence = self.ledger.deliver_late(source, offset)
            key = ()
            tag = tag or ("redelivered" if self._machine.late.may_be_repeat(source, offset) else "out_of_order")
        else:
            sequence = self.ledger.deliver_live(source, offset, crc)
        if tag != self._tag:
            self._note_tag(sequence, tag)

        self._reached[source] = self._newly_reached[source] = offset + 1
        self._state.signal(Signal.LIVE_DELIVERY)

        where = (
            self.positions.live((source.topic_id, source.partition, offset), key, last_g)
            if self.has_positions
            else None
        )
        return tuple.__new__(LiveEvent, (*fields, None, None, where, tag, sequence, self._ready.origin))

    def _note_tag(self, first: int, tag: Tag | None) -> None:
        self._tag = tag
        self.ledger.note_tag(first, tag)

    def _lacks_slice(self) -> bool:
        return self.has_positions and self._finder.lacks_slice()

    def _issue_position(self, event: Event) -> PositionParts | None:
        if not self.has_positions:
            return None
        key = key_in(self._finder.keys(event.sequence, 1)[0].tolist())
        return self.positions.stamped(event.g, (event.topic_id, event.partition, event.offset), key)

    def deliver_stamped(self) -> Event | Lost | None:
        """Deliver the stamped session's next item, unless a reservation or a callback must come first."""
        front = self._ready.front
        at = record_of(front)
        is_late = at is not None and self.confirmation.is_late(at)
        if at is not None and at.offset < self._reached.get(at.source, 0) and not is_late:
            raise self.confirmation.mismatch(f"the stamps have {event_label(front)} later than live delivery had it")

        if self.has_positions:
            self._finder.find()
        if (item := self.stamped.deliver_next()) is None:
            return None

        sequence = self.ledger.deliver_stamped(item, is_late=is_late)
        is_overtaken = bool(self.ledger.unconfirmed)
        where = self._issue_position(item) if isinstance(item, Event) else None
        if isinstance(item, Lost) and at is not None and not is_overtaken:
            self.positions.stamped(
                item.g, (at.source.topic_id, at.source.partition, at.offset), ()
            )  # the frontier passes it
        self.positions.passed(item.g)
        if is_late:
            item = item._replace(tag=item.tag or "out_of_order")

        if at is not None:
            self._machine.delivered({at.source: at.offset + 1}, item.g)
            self._state.signal(Signal.STAMPED_DELIVERY)
        elif isinstance(item, Lost):
            # The job saw less than the machine may have buffered, and that can change the order within a slice.
            self._feed.restart()
            if item.passed_over is not None:
                self._gate.from_g = item.g
                self.confirmation.unordered_through = sequence

        if self.ledger.pending or not self._ready:
            self._confirm()

        if isinstance(item, Event) and self._options.live:
            if self.confirmation.on_stamp is not None and at is not None:
                self.confirmation.on_stamp(*at, item.n, item.g)
            return LiveEvent.without_stamp(item, sequence, where)
        if is_overtaken and self.has_positions:
            late = LateLost._make(item._replace(sequence=sequence))
            late.place = self.positions.last
            return late
        return item._replace(sequence=sequence)

    # --- batches ------------------------------------------------------------------------------------------------------

    def deliver_batch(self, max_events: int) -> EventBatch[Any]:
        """Return up to `max_events` items. As in any batch, losses come first."""
        lost: list[Lost] = []
        is_single = max_events == 1  # columns cost more than one event
        pieces: list[LivePart | Event] = []
        ready = self._ready
        room = budget.BATCH_BYTES

        while max_events > 0 and room > 0 and self.available:
            is_loss = ready.is_loss_next
            if is_loss and (pieces or (lost and not ready.skips_lost)):
                break
            # Anything that polls could raise, or bring a callback or a loss, and the items taken so far would be lost.
            if (lost or pieces) and not self._is_next_free():
                break

            item = self.deliver_next() if is_single else self._deliver_some(min(max_events, self.ledger.room))
            if item is None:
                break
            if isinstance(item, Lost):
                lost.append(item)
            else:
                pieces.append(item)
                room -= item.events.records.payload if isinstance(item, LivePart) else bytes_of(item)
            max_events -= len(item.events) if isinstance(item, LivePart) else 1
        return live_batch(lost, pieces, ready.origin)

    def _is_next_free(self) -> bool:
        return self._gate.is_next_free() and not (self._ready and self._lacks_slice()) and self.ledger.room > 0

    def _deliver_some(self, max_events: int) -> LivePart | Event | Lost | None:
        """Like `deliver_next`, but take up to `max_events` events as columns unless the next item is an exception."""
        if not self._ready and not self._gate.reserve():
            return None
        if self._ready:
            is_plain = max_events > 0 and self._options.live and not self.ledger.pending and not self._machine.late
            block = self._ready.block(max_events) if is_plain else None
            return self.deliver_stamped() if block is None else self.deliver_block(block)
        if not self.available:
            return None
        if max_events <= 0 or self._machine.is_next_late:
            return self.deliver_live()
        return self.deliver_run(max_events)[0]

    def deliver_run(self, max_events: int) -> tuple[LivePart, Ints]:
        """Deliver the machine's next events, and return them with their keys."""
        return self._take_run(min(max_events, self._unconfirmed_room), self._gate.g_limit())

    @property
    def _unconfirmed_room(self) -> int:
        return self.ledger.unconfirmed.limit - self.ledger.pending

    def _take_run(self, max_events: int, g_limit: int) -> tuple[LivePart, Ints]:
        run = self._next_run(max_events, g_limit)
        self._record_run(run, range(len(run.keys)))
        return run.part, run.keys

    def _next_run(self, max_events: int, g_limit: int) -> _LiveRun:
        """Return the machine's next events, which stay in it."""
        tag = self._gate.tag()
        leases = self._checkpoints.leases
        ledger = self.ledger
        events, keys, last_g = self._machine.next_run(max_events, g_limit - leases)
        rows = ledger.unconfirmed.rows_of(events)
        last_g = last_g + leases
        positions = self.positions.of_run(keys, last_g, rows["checksum"]) if self.has_positions else None
        part = LivePart(events, ledger.last_delivered + 1, len(events) if tag else 0, positions, self._ready.origin)
        return _LiveRun(part, keys, last_g, rows, tag)

    def _record_run(self, run: _LiveRun, rows: range) -> None:
        """Record the next events of a run as delivered."""
        some = slice(rows.start, rows.stop)
        events = run.part.events if len(rows) == len(run.keys) else run.part.events[some]
        self._machine.drop_run(len(rows))
        self._note_tag(self.ledger.deliver_run(run.rows[some]), run.tag)

        self._reached.update(ends := events.ends())
        self._newly_reached.update(ends)
        self._state.signal(Signal.LIVE_DELIVERY)
        if self.has_positions:
            self.positions.live(last_record(events), tuple(run.keys[rows[-1]].tolist()), run.last_g.item(rows[-1]))

    def deliver_block(self, block: Deliveries) -> LivePart | Event | Lost | None:
        """Do `deliver_stamped` for the next events at once, up to the first that it would refuse or keep waiting."""
        if self.is_overtaken(block):
            return self.deliver_stamped()
        max_events = len(block)
        if self.has_positions:
            self._finder.find()
            max_events = min(max_events, self._finder.keyed.stop - block.first)
        if not (count := len(self.stamped.deliver_batch(max_events))):
            return None
        part = self._record_block(block.part(0, count))
        if not self._ready:
            self._confirm()
        return part

    def _part_of(self, block: Deliveries, first: int) -> LivePart:
        """Return the next stamped events, whose keys have been found, with delivery numbers from `first`."""
        g = block.rows.g
        keys = self._finder.keys(block.first, len(block))
        positions = StampedPositions(self.positions.last.key, g, keys, self._finder.are_ascending)
        redelivered = int(g.searchsorted(block.delivered_through, side="right"))
        origin = self._ready.origin
        return LivePart(block.columns, first, redelivered, positions if self.has_positions else None, origin)

    def _record_block(self, block: Deliveries) -> LivePart:
        part = self._part_of(block, self.ledger.deliver_block(block))
        if isinstance(part.positions, StampedPositions):
            self.positions.stamped_block(part.events, part.positions)
        self.confirmation.pass_block(block)
        self._state.signal(Signal.STAMPED_DELIVERY)
        return part

    def skip(self, max_events: int) -> EventColumns | None:
        """Record the next events as delivered, without a reservation. Returns None if no event is next."""
        if not self._ready:
            is_ordered = self._gate.obstacle() is not Obstacle.LOST_PLACE and len(self._machine)
            return self._take_run(max_events, MAX_COUNT)[0].events if is_ordered else None
        if (block := self._ready.block(max_events)) is None or self.ledger.pending:
            return None

        self.stamped.confirm_block(len(block))
        self.ledger.deliver_block(block)
        self.confirmation.pass_block(block)
        self._confirm()
        return block.columns

    # --- blocks for the cursor ----------------------------------------------------------------------------------------

    def next_block(self, max_events: int) -> Block | None:
        """See Blocks."""
        max_events = min(max_events, self.ledger.room)
        if max_events <= 0 or not self.available or not self._gate.is_next_free():
            return None
        return self._stamped_block(max_events) if self._ready else self._live_block(max_events)

    def _live_block(self, max_events: int) -> Block | None:
        if self._machine.is_next_late:
            return None
        run = self._next_run(min(max_events, self._unconfirmed_room), self._gate.g_limit())
        return Block(len(run.keys), run.part.batch, partial(self._record_run, run))

    def _stamped_block(self, max_events: int) -> Block | None:
        """The last ready event is left out, because the stamps must be confirmed after it, which may need I/O."""
        if not self._options.live or self.ledger.pending or self._machine.late or len(self._ready) == 1:
            return None
        if (block := self._ready.block(min(max_events, len(self._ready) - 1))) is None or self.is_overtaken(block):
            return None

        size = block.count_through(self._gate.stamped_g_limit())
        if self.has_positions:
            if self._finder.lacks_slice():
                return None
            self._finder.find()
            size = min(size, self._finder.keyed.stop - block.first)

        def record(rows: range) -> None:
            self.stamped.confirm_block(len(rows))
            self._record_block(block.part(rows.start, rows.stop))

        return Block(size, self._part_of(block.part(0, size), self.ledger.last_delivered + 1).batch, record)
