"""Compares a group's offsets with a saved position. Uses no clock and no I/O.

A commit of the Subscriber only repeats its position, so a start ignores it. Every other commit is *foreign*: one of the
group's consumers or one of Kafka's tools has made it.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from totalorder.sequencer.wire.position import SavedPosition
from totalorder.sequencer.wire.stamps import Source
from totalorder.text import few

if TYPE_CHECKING:
    from totalorder.kafka.groups import Commits

Offsets = Mapping[Source, int]
_MAX_NAMED = 10


def metadata_of(domain: str, id: str, offset: int) -> str:  # noqa: A002
    """Return the metadata of an id's commit. It has the offset, because some clients commit the text that they find."""
    return f"totalorder:{domain}:{id}:{offset}"


def committed(commits: "Commits", sources: Iterable[Source]) -> dict[Source, int]:
    """Return the offsets of those partitions that have one."""
    found = {source: commits.get((source.topic, source.partition)) for source in sources}
    return {source: commit.offset for source, commit in found.items() if commit is not None}


def foreign(commits: "Commits", domain: str, id: str) -> "Commits":  # noqa: A002
    """Return the commits that the id has not made."""
    return {at: one for at, one in commits.items() if one.metadata != metadata_of(domain, id, one.offset)}


def highest(*several: Offsets) -> dict[Source, int]:
    """Return each partition's highest offset."""
    found: dict[Source, int] = {}
    for offsets in several:
        found |= beyond(offsets, found)
    return found


def beyond(offsets: Offsets, reached: Offsets) -> dict[Source, int]:
    """Return the offsets that are higher than those in `reached`."""
    return {source: offset for source, offset in offsets.items() if offset > reached.get(source, 0)}


def finished(saved: SavedPosition) -> dict[Source, int]:
    """Return the offsets below which the application or the group has finished every event."""
    return highest(saved.position.sources, saved.finished or {}, saved.group.handled if saved.group else {})


def label(source: Source) -> str:
    """Name a partition in a message."""
    return f"{source.topic}[{source.partition}]"


def listed(texts: Mapping[Source, object]) -> str:
    """Name some partitions in a message, each followed by its text."""
    return few([f"{label(source)} {text}".rstrip() for source, text in sorted(texts.items())], _MAX_NAMED)
