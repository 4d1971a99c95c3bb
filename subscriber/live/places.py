"""Gives each item of live delivery its LivePosition. An event carries only the numbers, until it is asked for one."""

from collections import deque
from typing import NamedTuple

from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.subscriber.live.ledger import Ledger
from totalorder.subscriber.live_position import (
    UNBOUNDED,
    Key,
    Kind,
    LivePosition,
    RecordRef,
    Window,
    fold,
    without_prefix,
)
from totalorder.subscriber.position import Position


class Place(NamedTuple):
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


class Places:
    """Issues the places of one reader, so that each compares as after all earlier ones.

    An event that its stamp delivered may have no known key. It then gets the previous key as a lower bound.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._unconfirmed = ledger.unconfirmed
        self.scope = 0
        """The `scope_of` the reader's topics."""
        self.last = Place(0, "f", (0,), None, None)
        """The newest place that was issued, or the start."""
        self._g = self._checksum = 0
        self._prefixes: deque[int] = deque()
        """The checksum before each of the last live deliveries."""

    def start_at(self, g: int, resumed: LivePosition | None) -> None:
        """Set the start, and the live position that it was resolved from."""
        self._g, self.last = g, Place(g, "f", (0,) if resumed is None else resumed.key, None, None)

    def passed(self, g: int) -> None:
        """Note that every event through `g` is delivered and confirmed."""
        self._g = max(self._g, g)

    def live(self, key: Key, last_g: int) -> Place:
        """Return the place of the ledger's newest live delivery, whose g is at most `last_g`."""
        _, source, offset, crc = self._unconfirmed[-1][:4]
        self._prefixes.append(self._checksum)
        self._checksum = fold(self._checksum, topic_ref(source.topic_id), source.partition, offset, crc)
        self.last = Place(self._g, "e", key, (source.topic_id, source.partition, offset), self._window(last_g))
        return self.last

    def stamped(self, g: int, record: tuple[str, int, int], key: Key | None) -> Place:
        """Return the place of an event that its stamp delivered. `key` may be only the slice time, or unknown."""
        self.passed(g)
        before = self.last.key
        if key is not None and len(key) > 1 and key > before:
            self.last = Place(g, "k", key, record, None)
        elif key is not None and key[0] >= before[0]:
            self.last = Place(g, "s", max(before, key[:1]), record, None)
        else:
            self.last = Place(g, "b", before, record, None)
        return self.last

    def progress(self, time_ms: int | None, unstamped: tuple[str, int, int] | None, last_g: int) -> Place:
        """Return the furthest place through which everything is delivered.

        Args:
            time_ms: The time of a slice through which that holds, if one is known.
            unstamped: A record of the last slice with events up to then, unless that slice is stamped.
            last_g: An upper bound on the g at that time.
        """
        last = self.last
        end = last.key if time_ms is None else max(last.key, (time_ms + 1,))
        if unstamped is not None and end > last.key and last.kind != "b":
            self.last = Place(self._g, "p", end, unstamped, self._window(last_g))
        elif not self._unconfirmed and (last.window is None or (time_ms is not None and unstamped is None)):
            end = end if unstamped is None else last.key
            if (self._g, end) != (last.g, last.key):
                self.last = Place(self._g, "f", end, None, None)
        return self.last

    def _window(self, last_g: int) -> tuple[int, int, int, int, int]:
        events, prefixes = len(self._unconfirmed), self._prefixes
        while len(prefixes) > events:
            prefixes.popleft()
        span = max(events, last_g - self._g)
        return span, events, self.scope, self._checksum, prefixes[0] if events else self._checksum
