"""Everything that waits for delivery, and the point from which reading would have to resume."""

from collections import OrderedDict, deque
from collections.abc import Iterable, Mapping
from itertools import chain

from totalorder.cdc.assembly.pending import Held
from totalorder.cdc.assembly.spill import Spill
from totalorder.cdc.errors import RESYNC
from totalorder.errors import LimitExceeded
from totalorder.subscriber.batch import bytes_of
from totalorder.subscriber.event import Event

Point = tuple[Event | None, Mapping[str, int]]
"""A Cursor whose position is not computed yet: the event to resume after (None at the start), and the marks."""
_HELD_BYTES = 256
"""A waiting transaction keeps a few times this much in memory, even when its rows are on disk."""
_MIN_HELD = 10_000
_EVENT_BYTES = 600
_GROUP, GROUP_BYTES = 1_000, 4 << 20
"""A group of waiting events ends at either limit, because it is loaded into memory as a whole."""
_PAYLOAD_START, _PAYLOAD_END = Event._fields.index("key"), Event._fields.index("headers") + 1


def without_payload(event: Event) -> Event:
    """Return an event that only marks its position. Many of those are kept, also for rows that are on disk."""
    return tuple.__new__(type(event), (*event[:_PAYLOAD_START], None, None, (), *event[_PAYLOAD_END:]))


class Events(Held):
    """Ordinary events that are consecutive in the queue."""

    __slots__ = ("_parts", "events", "total", "total_bytes")

    def __init__(self, after: Event | None) -> None:
        super().__init__(after, 0)
        self.events: list[Event] = []
        self._parts: list[Iterable[Event]] = []
        self.total = self.total_bytes = 0

    def spill(self, disk: Spill) -> None:
        """See Rows."""
        if self.events:
            self._parts.append(disk.write(self.events, self.size))
            self.events, self.size = [], 0

    def all(self) -> Iterable[Event]:
        """Return the events in order."""
        return chain(*self._parts, self.events)


class Backlog:
    """The state that all connectors share.

    Attributes:
        last: The last event that was taken in.
        held: Everything that is not delivered, by its first record.
        queue: The part of it that has a place, in the order of delivery.
        marks: See Cursor. It is replaced and never changed, because delivered items refer to it.
        size: The estimated bytes of the rows and events in memory.
    """

    def __init__(self, marks: Mapping[str, int], disk: Spill, max_bytes: int) -> None:
        self.last: Event | None = None
        self.held: OrderedDict[Held, None] = OrderedDict()
        self.queue: deque[Held] = deque()
        self.marks, self.size, self.max_bytes, self._disk = marks, 0, max_bytes, disk

    def release(self, entry: Held) -> None:
        """Stop holding an entry."""
        del self.held[entry]
        self.size -= entry.size

    def discard(self, entry: Held) -> None:
        """Stop holding an entry that may be in the queue."""
        entry.is_gone = True
        self.release(entry)

    def mark(self, key: str, value: int) -> None:
        """Record that something is delivered."""
        self.marks = {**self.marks, key: value}

    def after(self) -> Event | None:
        """Return `last` without its payload. It is the same object until another event is taken in."""
        if (last := self.last) is not None and (last.value or last.key or last.headers):
            self.last = without_payload(last)
        return self.last

    def point(self) -> Point:
        """Return the point after everything that was released."""
        for oldest in self.held:
            return oldest.after, self.marks
        return self.after(), self.marks

    def enqueue(self, event: Event) -> None:
        """Make an ordinary event wait."""
        tail = self.queue[-1]
        if not isinstance(tail, Events) or tail.total >= _GROUP or tail.total_bytes >= GROUP_BYTES:
            tail = Events(self.after())
            self.held[tail] = None
            self.queue.append(tail)
        size = _EVENT_BYTES + bytes_of(event)
        tail.events.append(event)
        tail.total_bytes += size
        tail.total, tail.size, self.size = tail.total + 1, tail.size + size, self.size + size

    def spill(self) -> None:
        """Move all rows and events to disk."""
        for entry in self.held:
            entry.spill(self._disk)
        self.size = 0

    @property
    def is_full(self) -> bool:
        """Whether too many transactions are waiting."""
        return len(self.held) > max(_MIN_HELD, self.max_bytes // _HELD_BYTES)

    def full(self, cause: str) -> LimitExceeded:
        """Return the error for a full backlog."""
        return LimitExceeded(
            f"Too many waiting transactions: {len(self.held)} are held back by {cause}",
            remedy=f"Check that the connector is running, and start again with a larger max_memory_bytes. {RESYNC}",
        )
