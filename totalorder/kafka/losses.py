"""Builds the errors that report which partitions and offsets Kafka no longer has."""

from collections.abc import Collection, Mapping

from totalorder.errors import EventsLost
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.damage import repair_command
from totalorder.sequencer.wire.stamps import Source

_START_NOW = 'start="now" (--start now) starts at the present and discards the undelivered events of every topic'
BEGIN = 'start="earliest" (--start earliest) starts with the oldest events that are still available'
OTHER_REPLICA = "Check the broker's disk. If another replica has an intact copy, make it the leader"
_PLACES_SHOWN = 5

Offsets = Mapping[Partition, int]


class CorruptRecords(EventsLost):
    """The records of `source` at `offsets` are corrupt. All earlier ones were returned, and `read` can skip them."""

    source: Source
    offsets: range


def corrupt(at: Partition, offsets: range, reason: str) -> CorruptRecords:
    """Returns the error for a corrupt batch."""
    where = _place(at, offsets.start) + (f" to {offsets[-1]}" if len(offsets) > 1 else "")
    error = CorruptRecords(f"Corrupt records: {where} cannot be read: {reason}", remedy=OTHER_REPLICA)
    error.source, error.offsets = at.source, offsets
    return error


def corruption_remedy(source: Source) -> str:
    """Returns the remedy for a corrupt batch of an event partition."""
    return f"{OTHER_REPLICA}. Otherwise, {repair_command(source.topic, source.partition)} accepts the loss"


def removed(positions: Offsets, begins: Offsets) -> EventsLost | None:
    """Returns an error if any of the next read `positions` is before its log start offset in `begins`, else None.

    If only events are lost, Fetcher.poll catches the error and continues. No other records may be skipped.
    """
    lost = [(at, offset, begins[at]) for at, offset in sorted(positions.items()) if offset < begins.get(at, 0)]
    if not lost:
        return None
    ranges = [f"{_place(at, first)} to {end - 1} ({end - first:,} offsets)" for at, first, end in lost]
    return EventsLost(
        f"Kafka no longer has {_shown(ranges)}: they were removed before they were read",
        remedy=f"Raise the retention of the topic. {BEGIN}; {_START_NOW}",
        gone={at.source: begin for at, _, begin in lost},
    )


def cut_short(positions: Offsets, ends: Offsets) -> EventsLost:
    """Returns the error for logs that no longer hold the records that were read before `positions`."""
    places = [
        f"{_place(at, offset)}, and the log ends at {ends[at]}" if at in ends else _place(at, offset)
        for at, offset in sorted(positions.items())
    ]
    return EventsLost(
        f"The log was truncated, or its topic was recreated, while it was being read: {_shown(places)}",
        remedy=f"New records cannot be distinguished from the removed ones. To continue, {_START_NOW}",
    )


def topics_deleted(positions: Offsets, deleted: Collection[str], recreated: Collection[str]) -> EventsLost:
    """Returns the error for topics that were deleted or recreated."""
    lost = []
    for at, offset in sorted(positions.items()):
        if at.topic in deleted:
            lost.append(f"{_place(at, offset)} and later offsets: the topic was deleted")
        elif at.topic in recreated:
            lost.append(f"{_place(at, offset)} and later offsets: the topic was deleted and created again")
    return EventsLost(
        f"Kafka no longer has {_shown(lost)}", remedy=f"These records are lost. To continue, {_START_NOW}"
    )


def unreadable(positions: Offsets, error: Exception) -> EventsLost:
    """Returns the error for a record that the client cannot decode. The client does not always identify the record."""
    places = [_place(at, offset) for at, offset in sorted(positions.items())]
    return EventsLost(
        f"A record at or after {_shown(places)} cannot be read: {error}",
        remedy=f"Header names must be UTF-8 and records must be intact. Fix the producer. To continue, {_START_NOW}",
    )


def _place(at: Partition, offset: int) -> str:
    return f"{at.topic}[{at.number}]@{offset}"


def _shown(places: list[str]) -> str:
    more = len(places) - _PLACES_SHOWN
    return ", ".join(places[:_PLACES_SHOWN]) + (f" and {more} more partitions" if more > 0 else "")
