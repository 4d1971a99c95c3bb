# cython: wraparound=False
"""The loops over the ranges of slices, compiled at installation with the types of slice_kernel.pxd.

A table of `ranges` has a column for each partition that advanced. `offsets` has one offset for each partition number.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt

Ints = npt.NDArray[np.int64]
_NUMBER, _BEGIN, _END = range(3)
"""The lines of `ranges`."""
_TIME, _TAU, _RANK, _PARTITION, _OFFSET = range(5)
_UNKNOWN = int(np.iinfo(np.int64).min)
"""As in keys.py, which cannot import them because they become C variables."""


def renumber(ranges: Ints, numbers: Ints, counted: int) -> int:
    """Replace the indexes of a layout by its `numbers`. Return the size of the range of the partition `counted`."""
    size = 0
    for at in range(ranges.shape[1]):
        ranges[_NUMBER, at] = numbers[ranges[_NUMBER, at]]
        if ranges[_NUMBER, at] == counted:
            size += ranges[_END, at] - ranges[_BEGIN, at]
    return int(size)


def own_ranges(ranges: Ints, is_own: Ints, sources: list[Any]) -> tuple[list[int], dict[Any, int]]:
    """Return the first offsets of the marked partitions, and their end offsets by their entries in `sources`."""
    begins, ends = [], {}
    for at in range(ranges.shape[1]):
        if is_own[ranges[_NUMBER, at]]:
            begins.append(int(ranges[_BEGIN, at]))
            ends[sources[ranges[_NUMBER, at]]] = int(ranges[_END, at])
    return begins, ends


def are_own_below(ranges: Ints, is_own: Ints, sources: list[Any], floors: dict[Any, int]) -> bool:
    """Return whether no range of a marked partition ends above the floor of its entry in `sources`, or above 0."""
    for at in range(ranges.shape[1]):
        if is_own[ranges[_NUMBER, at]]:
            floor = floors.get(sources[ranges[_NUMBER, at]], 0)
            if ranges[_END, at] > floor:
                return False
    return True


def copy_ends(ranges: Ints, offsets: Ints) -> None:
    """Set `offsets` to the ends of the ranges."""
    for at in range(ranges.shape[1]):
        offsets[ranges[_NUMBER, at]] = ranges[_END, at]


def lies_below(ranges: Ints, offsets: Ints) -> bool:
    """Return whether no range ends above its partition's offset."""
    for at in range(ranges.shape[1]):  # noqa: SIM110  (A generator would not be compiled to a loop.)
        if ranges[_END, at] > offsets[ranges[_NUMBER, at]]:
            return False
    return True


def range_of(ranges: Ints, number: int) -> tuple[int, int]:
    """Return the first and the end offset of a partition, or zeros if it did not advance."""
    for at in range(ranges.shape[1]):
        if ranges[_NUMBER, at] == number:
            return int(ranges[_BEGIN, at]), int(ranges[_END, at])
    return 0, 0


def count_below(ranges: Ints, offsets: Ints) -> int:
    """Return the number of offsets in the ranges that lie below those of their partitions."""
    count = 0
    for at in range(ranges.shape[1]):
        count += max(0, min(offsets[ranges[_NUMBER, at]], ranges[_END, at]) - ranges[_BEGIN, at])
    return int(count)


def raise_ends(number: Ints, offset: Ints, offsets: Ints) -> None:
    """Raise `offsets` past the events with these partition numbers and offsets."""
    for row in range(len(number)):
        offsets[number[row]] = max(offsets[number[row]], offset[row] + 1)


def locate(ranges: Ints, partitions: int, number: Ints, offset: Ints, found: Ints) -> None:
    """Fill `found` with the index of each event's range, or -1. A partition's ranges and events are in offset order."""
    current, following = np.full(partitions, -1, np.int64), np.empty(ranges.shape[1], np.int64)
    for at in range(ranges.shape[1] - 1, -1, -1):
        following[at] = current[ranges[_NUMBER, at]]
        current[ranges[_NUMBER, at]] = at

    for row in range(len(number)):
        at = current[number[row]]
        while at >= 0 and ranges[_END, at] <= offset[row]:
            at = following[at]
        current[number[row]] = at
        found[row] = at if at >= 0 and ranges[_BEGIN, at] <= offset[row] else -1


def fill_keys(
    keys: Ints,
    events: tuple[Ints, Ints, Ints],
    ranges: tuple[Ints, Ints, Ints, Ints, Ints],
    known_to: Ints,
    taus: Ints,
    latest: Callable[[int, int, int], int | None],
) -> None:
    """Fill a table of keys. See StampedKeys for the last three arguments, but `latest` takes a partition number.

    `events` has the range (from `locate`), offset and timestamp of each event. `ranges` has the partition number, first
    offset, slice time, rank and Kafka partition of each range. The rank is unknown in a backlog.
    """
    located, offsets, timestamps = events
    numbers, begins, times, ranks, partitions = ranges
    unknown_to = np.full(len(known_to), -1, np.int64)
    for row in range(len(located)):
        at, offset = located[row], offsets[row]
        keys[row, _TIME] = _UNKNOWN if at < 0 else times[at]
        keys[row, _TAU] = keys[row, _RANK] = keys[row, _PARTITION] = keys[row, _OFFSET] = _UNKNOWN
        if at < 0 or ranks[at] == _UNKNOWN:
            continue

        number, reached, tau = numbers[at], begins[at], timestamps[row]
        if reached < known_to[number] <= offset:
            reached, tau = known_to[number], max(tau, taus[number])
        if reached < offset:
            between = None if unknown_to[number] == offset else latest(int(number), int(reached), int(offset))
            if between is None:
                unknown_to[number] = offset + 1
                continue
            tau = max(tau, between)

        known_to[number], taus[number] = offset + 1, tau
        keys[row, _TAU], keys[row, _RANK] = tau, ranks[at]
        keys[row, _PARTITION], keys[row, _OFFSET] = partitions[at], offset


def are_ascending(keys: Ints) -> bool:
    """Return whether every key is wholly known, and greater than the one before it."""
    for row in range(len(keys)):
        if keys[row, _RANK] == _UNKNOWN:
            return False
        if row:
            column = _TIME
            while column < _OFFSET and keys[row, column] == keys[row - 1, column]:
                column += 1
            if keys[row, column] <= keys[row - 1, column]:
                return False
    return True
