# cython: wraparound=False
"""Each function replaces a sort or several passes of NumPy. kernel.pxd has the C types, and every index is checked.

Row r of a table of stamps has the gates `gates[:, starts[r] : starts[r + 1]]`, whose two lines are topic ids and n.
"""

import numpy as np
import numpy.typing as npt

Ints = npt.NDArray[np.int64]
_SPARE_SLOTS = 4_096
"""A table with a slot for each value of a column's range may be this much longer than the column."""


def tally(column: Ints) -> list[tuple[int, int, int]]:
    """Returns each distinct value in ascending order, with its count and its last index. No value is negative."""
    slots, lowest, size = _slots(column)
    counts, lasts = np.zeros(size, np.int64), np.empty(size, np.int64)
    for row in range(len(slots)):
        slot = slots[row] - lowest
        counts[slot] += 1
        lasts[slot] = row

    found = []
    for slot in range(size):
        if counts[slot]:
            row = lasts[slot]
            found.append((int(column[row]), int(counts[slot]), int(row)))
    return found


def group(column: Ints, order: Ints, places: Ints) -> list[tuple[int, int, int]]:
    """Fills `order` with the indexes that sort the column stably, and `places` with the place of each row in `order`.

    Returns each distinct value in ascending order, with its start and end in `order`. No value is negative.
    """
    slots, lowest, size = _slots(column)
    ends = np.zeros(size + 1, np.int64)
    for row in range(len(slots)):
        ends[slots[row] - lowest + 1] += 1
    for slot in range(size):
        ends[slot + 1] += ends[slot]

    for row in range(len(slots)):
        slot = slots[row] - lowest
        place = ends[slot]
        ends[slot] = place + 1
        order[place], places[row] = row, place

    spans, start = [], 0
    for slot in range(size):
        if ends[slot] > start:
            spans.append((int(column[order[start]]), int(start), int(ends[slot])))
            start = ends[slot]
    return spans


def _slots(column: Ints) -> tuple[Ints, int, int]:
    """Returns a column that sorts in the same way and has a small range, with the start and the size of that range."""
    if not len(column):
        return column, 0, 0
    lowest = highest = column[0]
    for row in range(len(column)):
        value = column[row]
        lowest, highest = min(lowest, value), max(highest, value)
    if highest - lowest < len(column) + _SPARE_SLOTS:
        return column, lowest, highest - lowest + 1
    distinct, ranks = np.unique(column, return_inverse=True)
    return ranks, 0, len(distinct)


def steps_within(values: Ints, groups: Ints, size: int, steps: Ints) -> None:
    """Fills `steps` with each value minus the one before it in its group, or minus 0. Groups are below `size`."""
    before = np.zeros(size, np.int64)
    for row in range(len(values)):
        steps[row] = values[row] - before[groups[row]]
        before[groups[row]] = values[row]


def take_gates(starts: Ints, topics: Ints, ns: Ints, at: Ints, new_starts: Ints) -> Ints:
    """Returns the gates of the rows `at`, given as two lines, and fills `new_starts` with their starts."""
    new_starts[0] = count = 0
    for row in range(len(at)):
        count += starts[at[row] + 1] - starts[at[row]]
        new_starts[row + 1] = count

    taken = np.empty((2, count), np.int64)
    target, count = taken, 0
    for row in range(len(at)):
        for gate in range(starts[at[row]], starts[at[row] + 1]):
            target[0, count], target[1, count] = topics[gate], ns[gate]
            count += 1
    return taken


def keep_gates(topic: Ints, starts: Ints, gates: Ints, ids: Ints) -> None:
    """Removes, in place, each gate for its row's own topic or for a topic that is not among the sorted `ids`."""
    begin = count = starts[0]
    for row in range(len(topic)):
        end = starts[row + 1]
        for gate in range(begin, end):
            if gates[0, gate] != topic[row] and _index(ids, gates[0, gate]) < len(ids):
                gates[0, count], gates[1, count] = gates[0, gate], gates[1, gate]
                count += 1
        begin, starts[row + 1] = end, count


def count_open(topic: Ints, starts: Ints, gates: Ints, ids: Ints, clock: Ints) -> int:
    """Returns the number of leading rows whose gates are satisfied by `clock` and the rows before them.

    `clock` has the n of each of the sorted `ids`. It advances over those rows.
    """
    for row in range(len(topic)):
        for gate in range(starts[row], starts[row + 1]):
            if clock[_index(ids, gates[0, gate])] < gates[1, gate]:
                return row
        clock[_index(ids, topic[row])] += 1
    return len(topic)


def count_consecutive(topic: Ints, n: Ints, ids: Ints, clock: Ints) -> int:
    """Returns the number of leading rows that have the next n of their topic. `clock` is as for `count_open`."""
    for row in range(len(topic)):
        index = _index(ids, topic[row])
        if n[row] != clock[index] + 1:
            return row
        clock[index] = n[row]
    return len(topic)


def count_rising(column: Ints, before: int) -> int:
    """Returns the number of leading values that are greater than their predecessors. `before` precedes the first."""
    for row in range(len(column)):
        if column[row] <= before:
            return row
        before = column[row]
    return len(column)


def _index(ids: Ints, value: int) -> int:
    """Returns the index of a value among the sorted `ids`, or their number if it is absent."""
    low, high = 0, len(ids)
    guess: int = value - ids[0] if high else 0  # Topic ids are often consecutive.
    if 0 <= guess < high and ids[guess] == value:
        return guess

    while low < high:
        middle = (low + high) >> 1
        if ids[middle] == value:
            return middle
        if ids[middle] < value:
            low = middle + 1
        else:
            high = middle
    return len(ids)


def fold(checksum: int, factors: tuple[int, int, int], terms: Ints, offsets: Ints, crcs: Ints, found: Ints) -> None:
    """Fills `found` with a live position's checksum after each event. With its factors, no sum exceeds 64 bits."""
    base, spread, prime = factors
    for row in range(len(found)):
        offset, rest = int(offsets[row]), int(terms[row] + crcs[row])
        checksum = (checksum * base + offset % prime * spread % prime + rest) % prime
        found[row] = checksum
