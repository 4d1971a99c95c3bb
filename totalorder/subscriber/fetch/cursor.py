"""`BlockCursor`: the one short path on which events reach the application singly (docs/adr/0082).

1. A checked delivery does the periodic work, writes a reservation if it needs one, and then opens the cursor.
2. The cursor asks the session for a *block*: the next events that need no request, no callback and no check each.
3. The application takes events from the block and acknowledges them. The session still has them in its queues.
4. `record` passes the taken prefix and the acknowledgement to the session. Every other call records first, so
   receipts, positions and metrics cover exactly what the application has received.

It does no I/O, so an event loop may use it while the polling thread is idle.
"""

import math
from collections.abc import Callable, Iterator
from operator import length_hint
from typing import Any, NamedTuple, Protocol

from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event
from totalorder.subscriber.position import Position

OPEN_S = 0.02
"""The longest time between two checked deliveries, unless a handler takes longer."""
STORE_OPEN_S = 0.1
"""The same with a store, which fences each transaction itself. A check costs as much as several transactions."""
_TIMED_S = 0.001
"""The resolution of the times in receipts."""
_MIN_EVENTS, _MAX_EVENTS = 8, 1_024
"""The sizes of blocks. They follow the application's pace, because events that it does not take are built again."""
_BATCHES = 16
"""How many batches may share a block."""


class Block(NamedTuple):
    """Consecutive deliveries that a session permits. It is valid until the session does anything but `record`."""

    size: int
    batch: Callable[[range], EventBatch[Any]]
    """Returns some of the events, and changes nothing."""
    record: Callable[[range], None]
    """Records the next of them as delivered."""


class Blocks(Protocol):
    """What a cursor uses of its source."""

    is_stopped: bool

    def next_block(self, max_events: int) -> Block | None:
        """Return the next events, or None if there are none or the next item needs a checked delivery."""

    def note_time(self, first: int) -> None:
        """Note that the events from this delivery number on are delivered now."""

    def note_recorded(self, acknowledged: int) -> None:
        """Finish a `record`. `acknowledged` is the delivery number of a new acknowledgement, or 0."""


class BlockCursor:
    """Only one thread at a time may call it, apart from `acknowledge` and `advance`. `clock` returns seconds.

    Attributes:
        is_held: Whether delivery is paused. Any thread may set it.
    """

    __slots__ = (
        *("_acknowledged", "_applied", "_before", "_block", "_clock", "_end", "_events", "_max_events", "_origin"),
        *("_offered", "_recorded", "_source", "_timed_until", "_until", "is_held"),
    )

    def __init__(self, source: Blocks, clock: Callable[[], float]) -> None:
        self._source = source
        self._clock = clock
        self.is_held = False
        self._until = self._timed_until = -math.inf
        """Until when events may be taken, and until when their time is the one that was last noted."""
        self._origin: Position | None = None

        self._block: Block | None = None
        self._events: Iterator[Event] = iter(())
        """The built events that are not taken. A list's iterator gives each to one thread, and counts the rest."""
        self._offered = 0
        """The delivery number of the last event that was taken or is among those."""
        self._max_events = _MIN_EVENTS
        self._recorded = 0
        self._before = self._end = 0
        """The delivery numbers before the block's first event, and of its last."""
        self._acknowledged = self._applied = 0

    @property
    def last(self) -> int:
        """The delivery number of the last event that was taken."""
        return self._offered - length_hint(self._events)

    def open(self, last: int, origin: Position | None, due_at: float, open_s: float) -> None:
        """Permit the events after delivery number `last`, until the session's next periodic work at `due_at`."""
        assert self._block is None, "a checked delivery was made while a block was open"
        self._offered = self._recorded = self._end = last
        self._origin, self._until = origin, min(due_at, self._clock() + open_s)

    def expire(self) -> None:
        """Make the next delivery a checked one. Safe in any thread."""
        self._until = self._timed_until = -math.inf

    # --- for each event -----------------------------------------------------------------------------------------------

    def take(self) -> Event | None:
        """Return the next event. None means that a checked delivery is next, not that there is no event."""
        if self.is_held or (self._clock() >= self._timed_until and not self._note_time()):
            return None
        if (event := next(self._events, None)) is not None:
            return event
        if self._offered == self._end and not self._next_block():
            return None

        assert self._block is not None
        self._events = iter(list(self._block.batch(range(self._offered - self._before, self._block.size))))
        self._offered = self._end
        return next(self._events)

    def advance(self) -> Event | None:
        """Return the next event if it is built and needs no new time, and then acknowledge all earlier ones.

        It needs no call guard, because it takes the event in one step, either before a `close` or not at all.
        """
        if self.is_held or self._source.is_stopped or self._clock() >= self._timed_until:
            return None
        if (event := next(self._events, None)) is not None:
            self._acknowledged = event.sequence - 1
        return event

    def _note_time(self) -> bool:
        """Note the time of the next deliveries. Returns False instead if the cursor has expired."""
        if (now := self._clock()) >= self._until:
            return False
        self._timed_until = min(now + _TIMED_S, self._until)
        self._source.note_time(self.last + 1)
        return True

    def has_delivered(self, item: object) -> bool:
        """Return True for an event of this cursor's session. False does not mean that it is from another."""
        return isinstance(item, Event) and item.origin is self._origin and item.sequence <= self.last

    def acknowledge(self, item: Any) -> bool:
        """Keep an acknowledgement for `record`, or return False if the item needs checks. Safe during `record`."""
        if not self.has_delivered(item):
            return False
        if (sequence := item.sequence) > self._acknowledged:
            self._acknowledged = sequence
        return True

    def take_batch(self, count: int, available: int) -> EventBatch[Any] | None:
        """Return exactly `count` events, if several such batches can share a block. See `take` for None."""
        if self.is_held or not self._note_time():
            return None
        self._withdraw()
        if self._offered == self._end and available > 2 * count:
            self._next_block(_BATCHES * count)
        if self._block is None or self._offered + count > self._end:
            return None

        start = self._offered - self._before
        batch = self._block.batch(range(start, start + count))
        self._offered += count
        return batch

    # --- for each block -----------------------------------------------------------------------------------------------

    def _next_block(self, max_events: int = 0) -> bool:
        self._end_block()
        if (block := self._source.next_block(max_events or self._max_events)) is None:
            return False
        self._block, self._before, self._end = block, self._offered, self._offered + block.size
        return True

    def _withdraw(self) -> None:
        """Discard the built events that are not taken."""
        self._offered -= len(list(self._events))

    def _end_block(self) -> None:
        self._withdraw()
        self.record()
        if self._block is not None:
            taken = self._offered - self._before
            least = self._max_events if taken == self._block.size else _MIN_EVENTS
            self._max_events = min(_MAX_EVENTS, max(least, 2 * taken))
            self._block = None
            self._end = self._offered

    def record(self) -> None:
        """Pass the taken events and the acknowledgement to the session. More may be taken afterwards."""
        acknowledged, last = self._acknowledged, self.last  # in this order, because `advance` may be running
        rows = range(self._recorded - self._before, last - self._before)
        if not rows and acknowledged == self._applied:
            return
        is_new = acknowledged > self._applied
        self._applied = acknowledged
        self._recorded = last

        if rows:
            assert self._block is not None, "events were taken without a block"
            self._block.record(rows)
        self._source.note_recorded(acknowledged if is_new else 0)

    def close(self) -> None:
        """Record, and give the rest of the block up. The session may then change."""
        self.expire()
        self._end_block()
