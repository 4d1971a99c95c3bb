"""The sort keys of many events as a table, and how to find those of events that their stamps deliver."""

from collections.abc import Callable, Sequence

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.arrays import differences, running_max, sorted_order
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.live.ordering.slices import QueuedSlice, locate
from totalorder.subscriber.live_position import Key

TIME, TAU, RANK, PARTITION, OFFSET = range(5)
"""The columns of a table of keys. A row may have only its time, or nothing; the rest is then UNKNOWN."""
UNKNOWN = -(1 << 63)


def unknown_keys(count: int) -> Ints:
    """Return a table in which nothing is known."""
    return np.full((count, 5), UNKNOWN)


def key_in(row: list[int]) -> Key:
    """Return the known part of a row."""
    return tuple(row) if row[RANK] != UNKNOWN else () if row[TIME] == UNKNOWN else (row[TIME],)


def greatest(keys: Ints) -> Key:
    """Return the greatest key of a table."""
    for column in (TIME, TAU, RANK, PARTITION, OFFSET):
        if len(keys) > 1 and not (is_greatest := keys[:, column] == keys[:, column].max()).all():
            keys = keys.compress(is_greatest, axis=0)
    return key_in(keys[0].tolist()) if len(keys) else ()


def are_ascending(keys: Ints) -> bool:
    """Return whether every key is wholly known, and greater than the one before it."""
    is_greater = keys[1:, OFFSET] > keys[:-1, OFFSET]
    for column in (PARTITION, RANK, TAU, TIME):
        later, earlier = keys[1:, column], keys[:-1, column]
        is_greater = (later > earlier) | ((later == earlier) & is_greater)
    return bool(is_greater.all() and (keys[:, RANK] != UNKNOWN).all())


class StampedKeys:
    """Finds the keys of stamped events, which must be passed in their order.

    τ depends on all earlier records of an event's range. `latest(source, begin, end)` returns the highest timestamp of
    those that were not passed here: UNKNOWN if the offsets have no records, and None if that is not certain.
    """

    def __init__(self, latest: Callable[[Source, int, int], int | None]) -> None:
        self._latest = latest
        self._taus: dict[Source, tuple[int, int]] = {}
        """For each partition, the offset after its last event with a known τ, and that τ."""

    def of(self, events: EventColumns, number: Ints, slices: Sequence[QueuedSlice]) -> Ints:
        """Return the keys. An event in a backlog has only its time, and one outside `slices` has nothing.

        `number` is that of each event's partition in the slices.
        """
        keys = unknown_keys(len(events))
        rows = sorted_order(events.source, size=len(events.sources))
        source, offset = events.source[rows], events.records.offsets[rows]
        owner, begin = locate(slices, number[rows], offset)
        keys[rows, TIME] = np.array([*(each.time_ms for each in slices), UNKNOWN])[owner]
        for layout in {id(each.layout): each.layout for each in slices}.values():
            has_order = np.array([*(each.layout is layout and not each.is_backlog for each in slices), False])
            if not len(at := has_order[owner].nonzero()[0]):
                continue
            tau = events.records.timestamps[rows[at]]
            is_known = self._raise(tau, events.sources, source[at], offset[at], begin[at])
            at, ranks = at[is_known], np.array([layout.ranks.get(each.topic_id, 0) for each in events.sources])
            found = rows[at]
            keys[found, TAU], keys[found, RANK] = tau[is_known], ranks[source[at]]
            keys[found, PARTITION], keys[found, OFFSET] = events.partitions()[found], offset[at]
        return keys

    def _raise(self, tau: Ints, sources: Sequence[Source], source: Ints, offset: Ints, begin: Ints) -> Ints:
        """Turn timestamps, sorted by partition and offset, into τ. Return the indexes at which it is known.

        A *segment* is a part of a range with consecutive offsets. Only one that does not start its range needs a loop.
        """
        is_first, is_known = differences(source, -1) != 0, np.ones(len(tau), np.bool_)
        starts = (is_first | (offset == begin) | (differences(offset, 0) != 1)).nonzero()[0]
        running_max(tau, starts)
        bounds = np.append(starts, len(tau))
        for number in (offset != begin)[starts].nonzero()[0].tolist():
            start, end = bounds.item(number), bounds.item(number + 1)
            at, first, own = sources[source.item(start)], begin.item(start), offset.item(start)
            if not is_first[start] and is_known[start - 1]:
                self._taus[at] = offset.item(start - 1) + 1, tau.item(start - 1)
            known_to, before = self._taus.get(at, (0, UNKNOWN))
            if not first < known_to <= own:
                known_to, before = first, UNKNOWN
            if (latest := UNKNOWN if known_to == own else self._latest(at, known_to, own)) is None:
                is_known[start:end] = False
            elif (latest := max(latest, before)) > tau.item(start):
                np.maximum(tau[start:end], latest, out=tau[start:end])
        lasts = (np.append(is_first[1:], True) & is_known).nonzero()[0]
        reached = zip((offset[lasts] + 1).tolist(), tau[lasts].tolist(), strict=True)
        self._taus.update(zip(map(sources.__getitem__, source[lasts].tolist()), reached, strict=True))
        return is_known.nonzero()[0]
