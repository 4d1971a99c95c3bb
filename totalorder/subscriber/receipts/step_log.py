"""`StepLog`: a value for each delivery number, stored as the places at which it changes."""

from array import array
from collections import deque

import numpy as np
import zstandard

from totalorder.kafka.block import Ints

_CHUNK = 4_096
"""This many changes are compressed together. A live subscriber keeps them for as long as the job is down."""
_BEFORE_ALL = -(2**62)


class StepLog:
    """Changes are appended in ascending order, and are read and forgotten from the oldest on. The first value is 0.

    Attributes:
        last: The newest value.
    """

    __slots__ = ("_newest", "_numbers", "_packed", "_since", "_values", "last")

    def __init__(self) -> None:
        self.last, self._since = 0, _BEFORE_ALL
        """The newest change."""
        self._numbers, self._values = np.array([_BEFORE_ALL]), np.zeros(1, np.int64)
        """The oldest changes, which have been read."""
        self._packed: deque[tuple[int, bytes]] = deque()
        """The chunks after those, each with its first number."""
        self._newest = array("q")
        """The changes after those, as pairs of number and value."""

    def set(self, number: int, value: int) -> None:
        """Give this value to `number` and all later numbers. It replaces one that was set for the same number."""
        if value == self.last:
            return
        self.last = value
        self._since = number
        newest = self._newest
        if newest and newest[-2] == number:
            newest[-1] = value
            return

        newest.append(number)
        newest.append(value)
        if len(newest) >= 2 * _CHUNK:
            self._packed.append((newest[0], _pack(self._take_newest())))

    def _take_newest(self) -> Ints:
        changes = np.array(self._newest).reshape(-1, 2).T
        del self._newest[:]
        return changes

    def between(self, first: int, last: int) -> Ints | int:
        """Return the values of the numbers from `first` through `last`, or one value if they all have it."""
        if self._since <= first:
            return self.last

        self._unpack_through(last)
        numbers = self._numbers
        values = self._values
        begin, end = numbers.searchsorted((first, last), side="right").tolist()
        assert begin, "a forgotten value was read"
        if begin == end:
            return int(values.item(begin - 1))
        edges = np.concatenate(((first,), numbers[begin:end], (last + 1,)))
        return values[begin - 1 : end].repeat(edges[1:] - edges[:-1])

    def _unpack_through(self, last: int) -> None:
        chunks = []
        while self._packed and self._packed[0][0] <= last:
            chunks.append(_unpack(self._packed.popleft()[1]))
        if self._newest and self._newest[0] <= last:
            chunks.append(self._take_newest())
        if chunks:
            self._numbers = np.concatenate([self._numbers, *(chunk[0] for chunk in chunks)])
            self._values = np.concatenate([self._values, *(chunk[1] for chunk in chunks)])

    def forget(self, through: int) -> None:
        """Free the values up to this number, as far as they have been read."""
        if _BEFORE_ALL < self._since <= through + 1:
            self._numbers, self._values, self._since = np.array([_BEFORE_ALL]), np.array([self.last]), _BEFORE_ALL
            self._packed.clear()
            del self._newest[:]
        elif len(self._numbers) > 1:
            keep = max(0, int(self._numbers.searchsorted(through + 1, side="right")) - 1)
            self._numbers, self._values = self._numbers[keep:], self._values[keep:]


def _pack(changes: Ints) -> bytes:
    """The deltas are small, so most of their bytes are equal once those of the same significance lie together."""
    deltas = np.ascontiguousarray(np.diff(changes, prepend=0))
    packed = zstandard.compress(deltas.view(np.uint8).reshape(-1, 8).T.tobytes(), 1)
    return bytes(memoryview(packed))  # the compressor's result keeps its whole allocation


def _unpack(packed: bytes) -> Ints:
    planes = np.frombuffer(zstandard.decompress(packed), np.uint8).reshape(8, -1)
    changes: Ints = np.ascontiguousarray(planes.T).view(np.int64).reshape(2, -1).cumsum(axis=1)
    return changes
