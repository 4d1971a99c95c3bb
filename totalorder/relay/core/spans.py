"""Spans and their entries: the unit in which events travel from Kafka to a relay and between relays."""

from collections.abc import Sequence
from itertools import pairwise

import msgspec

WHOLE_DOMAIN = "*"
"""The name of the tree that carries all topics of a domain. Every other tree is named after its one topic."""

Key = tuple[int, ...]
"""A place in the order that is known before the stamps, as in a LivePosition."""
START: Key = (0,)
"""A key before all events."""

_ENTRY_BYTES = 400
_HEADER_BYTES = 150
_KEY_PARTS = 5


class EventEntry(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=0):
    """One event with its place in the order and in Kafka. The fields mean the same as in `Event`."""

    g: int
    topic: str
    n: int
    kafka_topic: str
    topic_id: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    timestamp_ms: int


class LossEntry(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Events that Kafka deleted before they were read. The fields mean the same as in `Lost`.

    A loss whose topic is None may concern any topic, so it is part of every tree.
    """

    g: int
    topic: str | None
    n: int | None
    kafka_topic: str
    topic_id: str
    partition: int
    first_offset: int
    last_offset: int


Entry = EventEntry | LossEntry


class Span(msgspec.Struct, frozen=True, array_like=True):
    """All entries of `tree` with `after < g <= through`, sorted by g. Several losses may share a g."""

    tree: str
    after: int
    through: int
    entries: Sequence[Entry] = ()

    def is_well_formed(self) -> bool:
        """Return whether the entries are sorted, lie within the bounds and belong to the tree."""
        entries = self.entries
        if not 0 <= self.after <= self.through:
            return False
        if entries and not (self.after < entries[0].g and entries[-1].g <= self.through):
            return False
        return all(a.g <= b.g for a, b in pairwise(entries)) and all(belongs_to(e, self.tree) for e in entries)


class LiveEntry(EventEntry, frozen=True, array_like=True, gc=False, tag=2):
    """An event that has no stamp yet. Its `g` and `n` are 0, and `last_g` is an upper bound on the g that it gets."""

    sort_key: Key
    last_g: int


class LiveSpan(msgspec.Struct, frozen=True, array_like=True):
    """All events of `tree` that follow position `base` and have `after < sort_key <= through`, sorted by that key.

    A span whose `after` is empty starts a tail.
    """

    tree: str
    base: int
    after: Key
    through: Key
    entries: Sequence[LiveEntry] = ()

    def is_well_formed(self) -> bool:
        """Return whether the entries are sorted, lie within the bounds and belong to the tree."""
        keys = [max(self.after, START), *(entry.sort_key for entry in self.entries)]
        if self.base < 0 or keys[-1] > self.through or max(len(self.after), len(self.through)) > _KEY_PARTS:
            return False
        is_sorted = all(a < b and len(b) == _KEY_PARTS for a, b in pairwise(keys))
        return is_sorted and all(belongs_to(entry, self.tree) for entry in self.entries)


def belongs_to(entry: Entry, tree: str) -> bool:
    """Return whether a tree carries an entry."""
    return entry.topic is None or tree in (entry.topic, WHOLE_DOMAIN)


def size_of(entry: Entry) -> int:
    """Estimate the bytes of memory that an entry takes, including Python's overhead."""
    if isinstance(entry, LossEntry):
        return _ENTRY_BYTES
    size = _ENTRY_BYTES + len(entry.key or b"") + len(entry.value or b"")
    for name, value in entry.headers:
        size += _HEADER_BYTES + len(name) + len(value or b"")
    return size
