"""Checks recorded deliveries against an edge group's guarantees. It shares no code with the group."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise

from totalorder.common.text import few
from totalorder.edge.demo.history import Entry

ORDER = "One order: events that are not late are sorted by place"
COMPLETE = "Nothing missing: every event arrived"
ONCE = "Nothing twice, unless tagged as redelivered"
SOURCE_ORDER = "Each publisher's events are in the order it sent them"
_EXAMPLES = 3


def check(published: Collection[Entry], streams: Mapping[str, Sequence[Entry]]) -> dict[str, list[str]]:
    """Returns the violations of each guarantee.

    Args:
        published: Every event that was published.
        streams: The deliveries of each member, or the records of the Kafka topic, by name.
    """
    known = {(entry.label, entry.place) for entry in published}
    violations: dict[str, list[str]] = {ORDER: [], COMPLETE: [], ONCE: [], SOURCE_ORDER: []}
    for name, stream in streams.items():
        first = first_deliveries(stream)
        found = {(entry.label, entry.place) for entry in stream}
        repeats = Counter(entry.place for entry in _unflagged_repeats(stream))
        for guarantee, problem, examples in (
            (ORDER, "has out of order", _inversions([entry for entry in first if not entry.late])),
            (COMPLETE, "lacks", sorted(label for label, _ in known - found)),
            (COMPLETE, "has unknown events", sorted(label for label, _ in found - known)),
            (ONCE, "repeats", [entry.label for entry in first if entry.place in repeats]),
            (SOURCE_ORDER, "has out of order", [label for own in _by_source(first) for label in _inversions(own)]),
        ):
            if examples:
                violations[guarantee].append(f"{name} {problem} {few(examples, _EXAMPLES)}")
    return violations


def first_deliveries(stream: Sequence[Entry]) -> list[Entry]:
    """Returns the stream without repetitions."""
    first: dict[str, Entry] = {}
    for entry in stream:
        first.setdefault(entry.place, entry)
    return list(first.values())


def _unflagged_repeats(stream: Sequence[Entry]) -> Iterator[Entry]:
    seen: set[str] = set()
    for entry in stream:
        if entry.place in seen and not entry.redelivered:
            yield entry
        seen.add(entry.place)


def _inversions(entries: Sequence[Entry]) -> list[str]:
    return [after.label for before, after in pairwise(entries) if after.place < before.place]


def _by_source(entries: Sequence[Entry]) -> Collection[list[Entry]]:
    sources: dict[str, list[Entry]] = {}
    for entry in entries:
        sources.setdefault(entry.place.split("-")[1], []).append(entry)
    return sources.values()
