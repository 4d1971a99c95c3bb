"""Gives each item of live delivery its LivePosition. An event carries only the numbers, until it is asked for one."""

from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Any, NamedTuple

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.live.ledger import Ledger
from totalorder.subscriber.live.ordering.keys import PARTITION, RANK, TIME, UNKNOWN, greatest, key_in
from totalorder.subscriber.live_position import (
    UNBOUNDED,
    Key,
    Kind,
    LivePosition,
    RecordRef,
    Window,
    without_prefix,
)
from totalorder.subscriber.position import Position


class PositionParts(NamedTuple):
    """The parts of a LivePosition. `window` has the span, events and scope, and two checksums for `without_prefix`."""

    g: int
    kind: Kind
    key: Key
    record: tuple[str, int, int] | None
    window: tuple[int, int, int, int, int] | None

    def position(self, origin: Position) -> LivePosition:
        """Return the position in the order of `origin`."""
        record = window = None
        if self.record is not None:
            record = RecordRef(topic_ref(self.record[0]), *self.record[1:])
        if self.window is not None:
            span, events, scope, checksum, prefix = self.window
            window = Window(min(span, UNBOUNDED), events, scope, without_prefix(checksum, prefix, events))
        return LivePosition(origin.at(self.g), self.kind, self.key, record, window)


Located = tuple[str, int, int]
"""A record's topic id, partition and offset."""
FlatParts = tuple[Any, ...]
"""The usual PositionParts, but much cheaper: g, slice time, τ, rank, the parts of Located, and those of any window."""


_STAMPED_FIELDS = 7
"""The length of FlatParts without a window."""


def expanded(parts: PositionParts | FlatParts) -> PositionParts:
    """Return either form as PositionParts."""
    if isinstance(parts, PositionParts):
        return parts
    g, time_ms, tau, rank, topic_id, partition, offset = parts[:7]
    key = (time_ms, tau, rank, partition, offset)
    record = (topic_id, partition, offset)
    window = parts[7:]
    return PositionParts(g, "e" if window else "k", key, record, window or None)


def position_at(parts: tuple[Any, ...], origin: Position) -> LivePosition:
    """Return the position for parts of either form. A store needs one for each event, so the usual case is direct."""
    if len(parts) != _STAMPED_FIELDS:
        return expanded(parts).position(origin)
    g, time_ms, tau, rank, topic_id, partition, offset = parts
    record = tuple.__new__(RecordRef, (topic_ref(topic_id), partition, offset))
    return LivePosition(origin.at(g), "k", (time_ms, tau, rank, partition, offset), record)


def _stamped(before: Key, g: int, record: Located, key: Key) -> PositionParts:
    """Return the position of an event that its stamp delivered. Its key is the greater of `before` and `key`."""
    if len(key) > 1 and key > before:
        return PositionParts(g, "k", key, record, None)
    if key and key[0] >= before[0]:
        return PositionParts(g, "s", max(before, key[:1]), record, None)
    return PositionParts(g, "b", before, record, None)


class StampedPositions(NamedTuple):
    """The positions of consecutive events that their stamps delivered, after a position with the key `before`."""

    before: Key
    g: Ints
    keys: Ints
    are_ascending: bool

    def of(self, rows: slice, located: Sequence[Sequence[Any]]) -> Iterable[PositionParts | FlatParts]:
        """Return the positions of some of the events. `located` has their topic ids, partitions and offsets."""
        keys = self.keys[rows]
        stamps = self.g[rows].tolist()
        if self.are_ascending and tuple(self.keys[0].tolist()) > self.before:
            return zip(stamps, *keys[:, :PARTITION].T.tolist(), *located, strict=True)

        found = []
        before = max(self.before, greatest(self.keys[: rows.start]))
        records = zip(*located, strict=True)
        if (keys[:, RANK] == UNKNOWN).all() and (keys[:, TIME] == keys[0, TIME]).all():  # a backlog, or no slice
            _, kind, key, _, _ = _stamped(before, 0, ("", 0, 0), key_in(keys[0].tolist()))
            return map(
                tuple.__new__, repeat(PositionParts), zip(stamps, repeat(kind), repeat(key), records, repeat(None))
            )

        for g, record, row in zip(stamps, records, keys.tolist(), strict=True):
            found.append(parts := _stamped(before, g, record, key_in(row)))
            before = parts.key
        return found


class LivePositions(NamedTuple):
    """The positions of consecutive live deliveries, after `earlier` unconfirmed ones. `last_g` bounds their g."""

    g: int
    scope: int
    prefix: int
    earlier: int
    checksums: Ints
    last_g: Ints
    keys: Ints

    def of(self, rows: slice, located: Sequence[Sequence[Any]]) -> Iterable[FlatParts]:
        """See StampedPositions."""
        g = self.g
        last_g = self.last_g[rows]
        counts = np.arange(first := self.earlier + rows.start + 1, first + len(last_g))
        spans = np.maximum(counts, last_g - g).tolist()
        checksums = self.checksums[rows].tolist()
        window = spans, counts.tolist(), repeat(self.scope), checksums, repeat(self.prefix)
        return zip(repeat(g), *self.keys[rows, :PARTITION].T.tolist(), *located, *window)


class PositionIssuer:
    """Issues the positions of one reader, so that each compares as after all earlier ones.

    An event that its stamp delivered may have no known key. It then gets the previous key as a lower bound.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._unconfirmed = ledger.unconfirmed
        self.scope = 0
        """The `scope_of` the reader's topics."""
        self.last = PositionParts(0, "f", (0,), None, None)
        """The newest position that was issued, or the start."""
        self.g = 0
        """The g through which every event is delivered and confirmed."""

    def start_at(self, g: int, resumed: LivePosition | None) -> None:
        """Set the start, and the live position that it was resolved from."""
        self.g = g
        self.last = PositionParts(g, "f", (0,) if resumed is None else resumed.key, None, None)

    def passed(self, g: int) -> None:
        """Note that every event through `g` is delivered and confirmed."""
        if g > self.g:
            self.g = g

    def live(self, record: Located, key: Key, last_g: int) -> PositionParts:
        """Return the position of the ledger's newest live delivery, whose g is at most `last_g`."""
        self.last = PositionParts(self.g, "e", key, record, self._window(last_g))
        return self.last

    def of_run(self, keys: Ints, last_g: Ints, checksums: Ints) -> LivePositions:
        """Return the positions that the next live deliveries will have. It issues none of them."""
        queue = self._unconfirmed
        return LivePositions(self.g, self.scope, queue.prefix, queue.count, checksums, last_g, keys)

    def stamped(self, g: int, record: Located, key: Key) -> PositionParts:
        """Return the position of an event that its stamp delivered. `key` may be only the slice time, or empty."""
        self.last = _stamped(self.last.key, g, record, key)
        return self.last

    def stamped_block(self, events: EventColumns, positions: StampedPositions) -> None:
        """Note that the positions of a block were issued."""
        (last,) = positions.of(slice(len(events) - 1, None), list(zip(last_record(events))))
        self.last = expanded(last)

    def progress(self, time_ms: int | None, unstamped: tuple[str, int, int] | None, last_g: int) -> PositionParts:
        """Return the furthest position through which everything is delivered.

        Args:
            time_ms: The time of a slice through which that holds, if one is known.
            unstamped: A record of the last slice with events up to then, unless that slice is stamped.
            last_g: An upper bound on the g at that time.
        """
        last = self.last
        end = last.key if time_ms is None else max(last.key, (time_ms + 1,))
        if unstamped is not None and end > last.key and last.kind != "b":
            self.last = PositionParts(self.g, "p", end, unstamped, self._window(last_g))
        elif not self._unconfirmed and (last.window is None or (time_ms is not None and unstamped is None)):
            end = end if unstamped is None else last.key
            if (self.g, end) != (last.g, last.key):
                self.last = PositionParts(self.g, "f", end, None, None)
        return self.last

    def _window(self, last_g: int) -> tuple[int, int, int, int, int]:
        queue = self._unconfirmed
        return max(queue.count, last_g - self.g), queue.count, self.scope, queue.checksum, queue.prefix


def last_record(events: EventColumns) -> Located:
    """Return where the last event's record is."""
    source = events.sources[events.source.item(-1)]
    return source.topic_id, source.partition, events.records.offsets.item(-1)
