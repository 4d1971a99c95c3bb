"""Orders pending stamps: decides which may be delivered next once their events have arrived.

`Line` implements m = 1, where entries make every subscriber follow the total order. The next event is the pending one
with the smallest g. That is certain once every stamps partition of the set is complete up to it, or once its entries
show that nothing else precedes it. So rows are queued once, as stamps arrive, independently of the events. Delivery
takes the front of the line and stops at the first row whose event has not arrived.

`Pool` implements m = 2, where an event need not wait for every event with a smaller g. It waits only for its entries
and for earlier events of its topic and its event partition.
"""

from collections import deque
from collections.abc import Mapping
from typing import Protocol

import numpy as np
import numpy.typing as npt

from totalorder.sequencer.wire.loops import kernel
from totalorder.subscriber.delivery.event_partition import NOT_YET
from totalorder.subscriber.delivery.rows import SOURCE, TOPIC, G, N, Rows, clock_columns, counts

Found = npt.NDArray[np.int8]
Taken = tuple[Rows, Found]
Clock = Mapping[int, int]
_FIRST, _MAX_SIZE = 16, 32_768
"""The least and most rows examined at once. The window grows with the arrived events, not with the queue.

Each window costs a few microseconds for every event partition in it, so a wide domain needs large ones."""
_SMALL = 256
"""Consecutive blocks with fewer rows than this are merged."""
_LOOK_AHEAD = 64


class Arrivals(Protocol):
    """Reports whether stamped events have arrived."""

    def has_come(self, number: int, offset: int) -> bool:
        """Check cheaply whether a pending event of partition `number` may have another status than NOT_YET."""

    def statuses(self, rows: Rows) -> Found:
        """Return the status of each row. Rows must be in g order and next in their partitions."""


class Order(Protocol):
    """The pending rows that are not delivered yet."""

    def add(self, partition: int, rows: Rows) -> None:
        """Add the rows of a stamps partition's next batch, in g order."""

    def settle(self, complete_g: int, last: int, *, by_entries: bool) -> Rows | None:
        """Order the rows known so far: all up to `complete_g`, and with `by_entries` those that entries allow.

        Another set starts after g `last`. Returns a row whose entries contradict the g order, if there is one.
        """

    def take(self, through: int, events: Arrivals) -> Taken | None:
        """Remove deliverable rows up to g `through` whose events have arrived, are lost or were compacted.

        Returns some of those rows with their statuses, or None if there are none.
        """

    def switch(self, clock: Clock) -> None:
        """Activate another set, with this clock."""

    def g_at(self, index: int) -> int:
        """Return the g of the row with this index, or of the last one that could be taken, or 0 if there is none."""

    @property
    def first_g(self) -> int | None:
        """The smallest g of all known rows."""

    @property
    def first(self) -> Rows | None:
        """The row with the smallest g."""

    @property
    def rows(self) -> Rows:
        """All rows, in g order."""

    def check_whole(self, delivered: Clock) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py). `delivered` is the clock of the rows taken."""

    def __len__(self) -> int: ...


class Line:
    """The Order for m = 1: a single queue in g order."""

    def __init__(self, clock: Clock) -> None:
        self._placed: deque[Rows] = deque()
        self._unplaced: dict[int, deque[Rows]] = {}
        """The rows that have not joined the line yet, by stamps partition."""
        self._clock = dict(clock)
        """The clock at the end of the line."""

    def __len__(self) -> int:
        return sum(map(len, self._placed)) + sum(len(rows) for queue in self._unplaced.values() for rows in queue)

    @property
    def first_g(self) -> int | None:
        """See Order."""
        firsts = [queue[0].g.item(0) for queue in (self._placed, *self._unplaced.values()) if queue]
        return min(firsts, default=None)

    @property
    def first(self) -> Rows | None:
        """See Order."""
        heads = [queue[0] for queue in (self._placed, *self._unplaced.values()) if queue]
        return _first_of(heads) if heads else None

    @property
    def rows(self) -> Rows:
        """See Order."""
        return _merged([*self._placed, *(rows for queue in self._unplaced.values() for rows in queue)])

    def check_whole(self, delivered: Clock) -> None:
        """See Order."""
        for queue in (self._placed, *self._unplaced.values()):
            assert all(map(len, queue)), "the line contains an empty block"
            g = Rows.joined(list(queue)).g
            assert (g[1:] >= g[:-1]).all(), "the line is not in g order"
        clock = dict(delivered)
        for topic, count in counts(Rows.joined(list(self._placed)).topic):
            clock[topic] += count
        assert clock == self._clock, f"the line's clock is {self._clock}, but its rows give {clock}"

    def add(self, partition: int, rows: Rows) -> None:
        """See Order."""
        self._unplaced.setdefault(partition, deque()).append(rows)

    def g_at(self, index: int) -> int:
        """See Order."""
        for rows in self._placed:
            if index < len(rows):
                return rows.g.item(index)
            index -= len(rows)
        return self._placed[-1].g.item(-1) if self._placed else self.first_g or 0

    def admit(self, topic: int, clock: int) -> None:
        """Add a topic to the active set."""
        self._clock[topic] = clock

    def switch(self, clock: Clock) -> None:
        """See Order."""
        self._clock = dict(clock)

    def settle(self, complete_g: int, last: int, *, by_entries: bool) -> Rows | None:
        """See Order."""
        certain = min(complete_g, last)
        while known := self._next_known(certain):
            rows = _merged(known)
            if by_entries and (wrong := _ahead_of_entries(rows, self._clock)) is not None:
                return rows.part(wrong, wrong + 1)
            self._enqueue(rows)
        while by_entries and self._enqueue_by_entries(last):
            pass
        return None

    def _next_known(self, certain: int) -> list[Rows]:
        """Remove the first rows up to g `certain` from all queues.

        A large batch is taken in pieces, because a merge needs several times the memory of its rows.
        """
        queues = [queue for queue in self._unplaced.values() if queue]
        through = min([certain, *(int(queue[0].g[_MAX_SIZE - 1]) for queue in queues if len(queue[0]) > _MAX_SIZE)])
        return [front for queue in queues for front in _fronts(queue, through)]

    def _enqueue(self, rows: Rows) -> None:
        for topic, _, last in kernel.tally(rows.topic):
            self._clock[topic] = rows.n.item(last)
        while self._placed and (len(self._placed[-1]) < _SMALL or self._placed[-1].g[-1] > rows.g[0]):
            # Merge small batches to avoid many small deliveries. Also keep g order if entries missed an earlier row.
            rows = _merged([self._placed.pop(), rows])
        self._placed.append(rows)

    def _enqueue_by_entries(self, last: int) -> bool:
        """Queue some rows on the basis of their entries. Returns whether more may follow."""
        # Entries protect the rows beyond the look-ahead in the same way as rows that are not known yet.
        heads = [queue[0].part(0, _LOOK_AHEAD) for queue in self._unplaced.values() if queue]
        if not heads or not self._certain(_first_of(heads), last):
            return False

        merged = _merged(heads)
        count = self._certain(merged, last)
        through = int(merged.g[count - 1])
        for queue in self._unplaced.values():
            _fronts(queue, through)
        self._enqueue(merged.part(0, count))
        return True

    def _certain(self, rows: Rows, last: int) -> int:
        """Return how many leading rows, up to g `last`, have entries that show that no earlier row is missing."""
        clock = dict(self._clock)
        count = 0
        for topic, n, g, gates in zip(*rows.lists(TOPIC, N, G), rows.each_gates(), strict=True):
            if g > last or any(clock[gate] < least for gate, least in gates):
                break
            clock[topic] = n
            count += 1
        return count

    def take(self, through: int, events: Arrivals) -> Taken | None:
        """See Order. The rows come from the front of the line."""
        if not self._placed:
            return None
        rows = self._placed[0]
        if not events.has_come(int(rows.source[0]), int(rows.offset[0])):
            return None

        rows = self._join_front(events)
        limit = min(_MAX_SIZE, int(rows.g.searchsorted(through, side="right")))
        count = min(_FIRST, limit)
        while count < limit and events.has_come(int(rows.source[count - 1]), int(rows.offset[count - 1])):
            count = min(4 * count, limit)

        found = events.statuses(rows.part(0, count))
        missing = (found == NOT_YET).nonzero()[0]
        arrived = int(missing[0]) if len(missing) else count
        if not arrived:
            return None

        if arrived == len(rows):
            self._placed.popleft()
        else:
            self._placed[0] = rows.part(arrived, len(rows))
        return rows.part(0, arrived), found[:arrived]

    def _join_front(self, events: Arrivals) -> Rows:
        """Join the first block with those after it whose events have begun to arrive, and return it."""
        placed = self._placed
        size = len(self._placed[0])
        parts = [placed.popleft()]
        while placed and (size := size + len(placed[0])) <= _MAX_SIZE:
            if not events.has_come(placed[0].source.item(0), placed[0].offset.item(0)):
                break
            parts.append(placed.popleft())
        placed.appendleft(Rows.joined(parts))
        return placed[0]


class Pool:
    """The Order for m = 2: any row may be taken once its dependencies are delivered."""

    def __init__(self, clock: Clock) -> None:
        self._rows = Rows.empty()
        self._clock = dict(clock)
        """The clock of the rows taken."""

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def first_g(self) -> int | None:
        """See Order."""
        return int(self._rows.g[0]) if len(self._rows) else None

    @property
    def first(self) -> Rows | None:
        """See Order."""
        return self._rows.part(0, 1) if len(self._rows) else None

    @property
    def rows(self) -> Rows:
        """See Order."""
        return self._rows

    def check_whole(self, delivered: Clock) -> None:
        """See Order."""
        assert (self._rows.g[1:] >= self._rows.g[:-1]).all(), "the pool is not in g order"
        assert dict(delivered) == self._clock, f"the pool's clock is {self._clock}, but delivery's is {delivered}"

    def add(self, partition: int, rows: Rows) -> None:  # noqa: ARG002
        """See Order."""
        self._rows = _merged([self._rows, rows])

    def g_at(self, index: int) -> int:
        """See Order."""
        return self._rows.g.item(min(index, len(self._rows) - 1)) if len(self._rows) else 0

    def settle(self, complete_g: int, last: int, *, by_entries: bool) -> Rows | None:
        """Do nothing: `take` works out which rows are deliverable."""

    def switch(self, clock: Clock) -> None:
        """See Order."""
        self._clock = dict(clock)

    def take(self, through: int, events: Arrivals) -> Taken | None:
        """See Order."""
        rows = self._rows.part(0, int(np.searchsorted(self._rows.g, through, side="right")))
        found = events.statuses(rows)
        if not found.any():
            return None

        # An event depends only on events with a smaller g, so one pass finds all deliverable rows.
        picked = np.zeros(len(self._rows), dtype=np.bool_)
        reached = self._clock
        stuck = set()
        columns = (*rows.lists(TOPIC, N, SOURCE), found.tolist(), rows.each_gates())
        for at, (topic, n, source, status, gates) in enumerate(zip(*columns, strict=True)):
            if (
                status == NOT_YET
                or source in stuck
                or reached[topic] != n - 1
                or any(reached[gate] < least for gate, least in gates)
            ):
                stuck.add(source)
            else:
                reached[topic] = n
                picked[at] = True

        if not picked.any():
            return None
        indexes = np.flatnonzero(picked)
        self._rows = self._rows.take(np.flatnonzero(~picked))
        return rows.take(indexes), found[indexes]


def _first_of(parts: list[Rows]) -> Rows:
    """Return the row with the smallest g."""
    return min(parts, key=lambda rows: rows.g.item(0)).part(0, 1)


def _fronts(queue: deque[Rows], through: int) -> list[Rows]:
    """Remove all rows up to g `through` from a queue."""
    found = []
    while queue and (count := int(queue[0].g.searchsorted(through, side="right"))):
        rows = queue.popleft()
        found.append(rows.part(0, count))
        if count < len(rows):
            queue.appendleft(rows.part(count, len(rows)))
            break
    return found


def _merged(parts: list[Rows]) -> Rows:
    """Merge the parts in g order."""
    rows = Rows.joined(parts)
    return rows if kernel.count_rising(rows.g, 0) == len(rows) else rows.take(rows.g.argsort(kind="stable"))


def _ahead_of_entries(rows: Rows, clock: Clock) -> int | None:
    """Return the index of the first row whose entries are not satisfied by the rows before it, or None.

    `rows` are in g order, and `clock` is the clock before them.
    """
    gate_topics, _ = rows.gates[:, rows.starts[0] : rows.starts[-1]]
    count = kernel.count_open(rows.topic, rows.starts, rows.gates, *clock_columns(clock, rows.topic, gate_topics))
    return None if count == len(rows) else count
