"""A member's events: a gapless prefix of each source, less what was trimmed from its start."""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Mapping
from heapq import merge

from totalorder.edge.core.events import Place, StoredEvent, Vector
from totalorder.edge.core.messages import Entry, PlaceKey
from totalorder.edge.core.store import SourceState, Store

_MAX_EARLY = 4096
_MAX_TRIMMED = 5000
"""The most entries of one source that one call deletes, which bounds the pause."""


class EventLog:
    """Keeps entries in a store and tracks the state of each source.

    Attributes:
        sources: The state of each known source. `ids` has the same keys, sorted.
        changed: The states to write at the next commit.
        early: Entries that wait in memory because an earlier one is missing, each with whether to pass it on.
    """

    def __init__(self, store: Store, sources: Iterable[SourceState]) -> None:
        self._store = store
        self.sources = {state.source: state for state in sources}
        self.ids = sorted(self.sources)
        self.changed: dict[int, SourceState] = {}
        self.early: dict[int, dict[int, tuple[Entry, bool]]] = {}
        self._oldest: dict[int, int] = {}

    def edit(self, source: int) -> SourceState:
        """Return the state of a source, creating it if necessary, and mark it for the next commit."""
        state = self.sources.get(source)
        if state is None:
            state = self.sources[source] = SourceState(source)
            insort(self.ids, source)
        self.changed[source] = state
        return state

    def add(self, entry: Entry, relay: bool, now: int) -> list[tuple[Entry, bool]]:
        """Take an entry beyond its source's prefix, and return the entries that the prefix gained."""
        source = entry.source
        state = self.edit(source)
        if entry.sequence > state.top + 1:
            if sum(map(len, self.early.values())) < _MAX_EARLY:
                self.early.setdefault(source, {}).setdefault(entry.sequence, (entry, relay))
            return []
        early, gained = self.early.get(source, {}), []
        item: tuple[Entry, bool] | None = (entry, relay)
        while item is not None:
            entry = item[0]
            assert entry.sequence == state.top + 1, "a source's prefix has no gap"
            self._store.add_entry(entry, now)
            state.top, state.time = entry.sequence, entry.time
            if entry.part == entry.parts - 1:
                state.complete = entry.sequence
            gained.append(item)
            item = early.pop(state.top + 1, None)
        if not early:
            self.early.pop(source, None)
        return gained

    def scan(self, ranges: Iterable[tuple[int, int, int]]) -> Iterator[tuple[Entry, int]]:
        """Yield the entries in these (source, after, last) ranges by place, each with its round of arrival."""
        streams = [self._stream(source, after, last) for source, after, last in ranges if after < last]
        return streams[0] if len(streams) == 1 else merge(*streams, key=lambda item: item[0].key)

    def _stream(self, source: int, after: int, last: int) -> Iterator[tuple[Entry, int]]:
        step = 8
        while after < last:
            yield from self._store.entries(source, after, min(last, after + step))
            after += step
            step = min(2 * step, 128)

    def events(self, after: Mapping[int, int], until: Vector | None = None) -> Iterator[tuple[StoredEvent, int]]:
        """Yield the complete events between two vectors by place, each with its round of arrival."""
        ranges = [
            (s, max(after.get(s, 0), state.floor), state.complete if until is None else until.get(s, 0))
            for s, state in self.sources.items()
        ]
        parts: list[Entry] = []
        for entry, arrived in self.scan(ranges):
            parts.append(entry)  # The parts of an event are adjacent, because they share a time and a source.
            if entry.part == entry.parts - 1:
                yield assemble(parts), arrived
                parts = []

    def vector_at(self, place: PlaceKey) -> Vector:
        """Return the vector of the events up to this place. Trimmed events count as included."""
        return {
            source: self._last_where(state, state.complete, lambda entry, _: entry.key <= place)
            for source, state in self.sources.items()
        }

    def _last_where(self, state: SourceState, last: int, holds: Callable[[Entry, int], bool]) -> int:
        """Return the end of the last event whose entries all meet a condition that holds for a prefix."""

        def at(sequence: int) -> tuple[Entry, int]:
            return self._store.entries(state.source, sequence - 1, sequence)[0]

        found = state.floor + bisect_left(range(state.floor + 1, last + 1), True, key=lambda n: not holds(*at(n)))
        if found == state.floor:
            return found
        entry = at(found)[0]
        return found if entry.part == entry.parts - 1 else found - entry.part - 1

    def trimmable(self, keep_for_uplink: bool) -> Iterator[tuple[SourceState, int, int]]:
        """Yield each source with events that only retention keeps, their end, and when the oldest was complete."""
        for source, state in self.sources.items():
            last = min(state.acked, state.complete, state.uplinked if keep_for_uplink else state.top)
            if last > state.floor:
                if source not in self._oldest:
                    end = state.floor + self._store.entries(source, state.floor, state.floor + 1)[0][0].parts
                    self._oldest[source] = self._store.entries(source, end - 1, end)[0][1]
                yield state, last, self._oldest[source]

    def trim(self, cutoff: int, keep_for_uplink: bool) -> None:
        """Delete the events that arrived up to round `cutoff` and that neither the application nor Kafka needs."""
        for state, last, oldest in self.trimmable(keep_for_uplink):
            if oldest <= cutoff:
                floor = self._last_where(state, min(last, state.floor + _MAX_TRIMMED), lambda _, at: at <= cutoff)
                if floor > state.floor:
                    self._raise_floor(state, floor, self._store.entries(state.source, floor - 1, floor)[0][0].time)
                    self._store.delete_entries(state.source, 0, floor)

    def skip(self, source: int, floor: int, time: int) -> None:
        """Continue a source after `floor`, because no peer has the entries before it."""
        state = self.edit(source)
        assert floor > state.top, "a source only skips forward"
        self._store.delete_entries(source, state.complete, state.top)
        self._store.delete_entries(source, 0, state.acked)
        self._raise_floor(state, floor, time)
        state.top = state.complete = floor
        state.time = time
        self.early.pop(source, None)

    def _raise_floor(self, state: SourceState, floor: int, time: int) -> None:
        state.floor, state.floor_time = floor, time
        self.changed[state.source] = state
        self._oldest.pop(state.source, None)


def assemble(parts: list[Entry]) -> StoredEvent:
    """Return the event that consists of these entries."""
    last = parts[-1]
    assert len(parts) == last.parts, "an event has all its parts"
    return StoredEvent(Place(*last.key), last.topic, b"".join([part.data for part in parts]), parts[0].sequence)
