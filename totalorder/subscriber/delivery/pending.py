"""The stamped, unacknowledged events of one event partition. The first of them may already be delivered."""

import numpy as np
import numpy.typing as npt

from totalorder.sequencer.wire.arrays import Ints

_OFFSET, _TOPIC, _G = range(3)
"""The lines of a table of pending events."""
_MIN_SIZE = 16
_EMPTY: Ints = np.empty((3, 0), dtype=np.int64)
"""Shared by all partitions without pending events, so that one that is no longer read uses no memory."""


def offsets_in(table: Ints) -> Ints:
    """Return the offsets of a table of pending events."""
    return table[_OFFSET, :]


class PendingOffsets:
    """Offsets in ascending order, each with its topic id and g.

    Delivery and acknowledgement both follow offset order, so each is an index into the same table.
    """

    __slots__ = ("_acknowledged", "_delivered", "_end", "_table")

    def __init__(self) -> None:
        self._table = _EMPTY
        self._acknowledged = self._delivered = self._end = 0

    @property
    def oldest(self) -> int | None:
        """The first offset that is not acknowledged."""
        return self._table.item(_OFFSET, self._acknowledged) if self._acknowledged < self._end else None

    @property
    def next(self) -> int | None:
        """The first offset that is not delivered."""
        return self._table.item(_OFFSET, self._delivered) if self._delivered < self._end else None

    @property
    def pending(self) -> Ints:
        """The undelivered events, as rows of offsets, topic ids and g."""
        return self._table[:, self._delivered : self._end]

    @property
    def next_g(self) -> int:
        """The g of the first event that is not delivered. There must be one."""
        return self._table.item(_G, self._delivered)

    def has(self, offsets: Ints) -> npt.NDArray[np.bool_]:
        """Return which of these offsets are pending."""
        pending: Ints = self.pending[_OFFSET]
        found = np.zeros(len(offsets), dtype=np.bool_)
        if len(pending):
            found |= pending.take(np.searchsorted(pending, offsets), mode="clip") == offsets
        return found

    def has_all(self, begin: int, end: int) -> bool:
        """Check cheaply that all offsets of `begin:end` are pending. It also returns False after an earlier gap."""
        if begin >= end:
            return True
        if (first := self.next) is None or begin < first:
            return False
        last = self._delivered + end - 1 - first
        return last < self._end and self._table.item(_OFFSET, last) == end - 1

    def is_due(self, offset: int, g: int) -> bool:
        """Return whether an event at or after this offset is pending with at most this g."""
        at = self._delivered + int(self._table[_OFFSET, self._delivered : self._end].searchsorted(offset))
        return at < self._end and self._table.item(_G, at) <= g

    def topic_of(self, offset: int) -> int:
        """Return the topic id of a pending offset."""
        pending = self.pending
        return int(pending[_TOPIC, np.searchsorted(pending[_OFFSET], offset)])

    def add(self, more: Ints, *, is_rising: bool = False) -> tuple[Ints, Ints] | None:
        """Add columns of offset, topic id and g. They must be in g order and after all delivered events.

        Returns the first two adjacent pending columns whose offset and g do not both increase, or None. With
        `is_rising`, the caller has checked that within `more`.
        """
        if is_rising and not self._end:
            self._table, self._end = more, more.shape[1]  # It is full, so the next call copies it before any change.
            return None

        self._grow(more.shape[1])
        before = self._end > self._delivered and self._table.item(_OFFSET, self._end - 1) >= more.item(_OFFSET, 0)
        start, self._end = self._end, self._end + more.shape[1]
        self._table[:, start : self._end] = more
        if (
            is_rising
            and not before
            and (start == self._delivered or self._table.item(_G, start - 1) < more.item(_G, 0))
        ):
            return None

        pending = self.pending
        if before:
            pending[:] = pending[:, np.argsort(pending[_OFFSET], kind="stable")]
        else:
            pending = self._table[:, max(start - 1, self._delivered) : self._end]

        rises = (pending[[_OFFSET, _G], 1:] > pending[[_OFFSET, _G], :-1]).all(axis=0)
        if rises.all():
            return None
        wrong = int(np.argmin(rises))
        return pending[:, wrong], pending[:, wrong + 1]

    def deliver(self, count: int) -> None:
        """Mark the next `count` events as delivered."""
        self._delivered += count
        assert self._delivered <= self._end, "only pending events can be delivered"

    def acknowledge(self, count: int) -> None:
        """Mark the oldest `count` events as acknowledged."""
        self._acknowledged += count
        assert self._acknowledged <= self._delivered, "only delivered events can be acknowledged"
        if self._acknowledged == self._end:
            self._table = _EMPTY
            self._acknowledged = self._delivered = self._end = 0

    def check_whole(self) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py)."""
        assert 0 <= self._acknowledged <= self._delivered <= self._end <= self._table.shape[1], "indexes out of order"
        kept = self._table[[_OFFSET, _G], self._acknowledged : self._end]
        assert (kept[:, 1:] > kept[:, :-1]).all(), "pending offsets and their g do not increase together"

    def _grow(self, count: int) -> None:
        if self._end + count <= self._table.shape[1]:
            return
        kept = self._table[:, self._acknowledged : self._end]
        self._table = np.empty((3, max(_MIN_SIZE, 2 * kept.shape[1] + count)), dtype=np.int64)
        self._table[:, : kept.shape[1]] = kept
        self._delivered -= self._acknowledged
        self._acknowledged, self._end = 0, kept.shape[1]
