"""Turns the events and positions of a live reader into consecutive live spans."""

from collections.abc import Iterable

import msgspec

from totalorder.errors import Error
from totalorder.relay.core.spans import START, WHOLE_DOMAIN, Entry, EventEntry, Key, LiveEntry, LiveSpan
from totalorder.subscriber.event import Event
from totalorder.subscriber.live.events import parts_of
from totalorder.subscriber.live_position import UNBOUNDED, AnyPosition, LivePosition, confirmed_of


class LiveChunker:
    """Collects the events of a reader that starts after position `base`."""

    def __init__(self, base: int) -> None:
        self._restart(base)

    def _restart(self, base: int) -> None:
        self._base, self._through = base, START
        self._after: Key = ()
        self._entries: list[LiveEntry] = []

    def add(self, position: AnyPosition, entry: Entry) -> None:
        """Add the reader's next item. One without a sort key has its stamp, so the spans start again after it."""
        if not (isinstance(position, LivePosition) and position.kind in "ek" and isinstance(entry, EventEntry)):
            self._restart(confirmed_of(position).g)
            return
        last_g = position.confirmed.g + (0 if position.window is None else position.window.span)
        self._append(LiveEntry(*msgspec.structs.astuple(entry), position.key, last_g))  # type: ignore[call-arg]

    def add_events(self, events: Iterable[Event]) -> None:
        """Do `add` for each event of a live Reader, without building its position."""
        for event in events:
            parts = parts_of(event)
            assert parts is not None, "a relay's live event has no position"
            if parts.kind in "ek":
                last_g = parts.g + (0 if parts.window is None else min(parts.window[0], UNBOUNDED))
                where = event.kafka_topic, event.topic_id, event.partition, event.offset
                content = event.key, event.value, event.headers, event.timestamp_ms
                self._append(LiveEntry(0, event.topic, 0, *where, *content, parts.key, last_g))
            else:
                self._restart(parts.g)

    def _append(self, entry: LiveEntry) -> None:
        if entry.sort_key <= self._through:
            raise Error("The slice log has gone back in time")
        self._entries.append(entry)
        self._through = entry.sort_key

    def take(self, frontier: LivePosition | None = None) -> LiveSpan:
        """Return the span of what was added since the last call, and up to the reader's frontier if that is known."""
        self._through = self._through if frontier is None else max(self._through, frontier.key)
        span = LiveSpan(WHOLE_DOMAIN, self._base, self._after, self._through, self._entries)
        self._after, self._entries = self._through, []
        return span
