"""Reads a partition from an offset to its current end, for commands that display records."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from totalorder.errors import Error, SettingsError

if TYPE_CHECKING:
    from totalorder.kafka.transport import Partition, Record, Transport

_POLL_S = 0.5
_SILENT_POLLS = 20


def records_of(transport: "Transport", at: "Partition", from_offset: int | None) -> Iterator["Record"]:
    """Yields every record from the offset to the current end.

    The partition is assigned only during each poll, so that several of these iterators can share a transport.
    """
    first, end = transport.beginning_offsets([at])[at], transport.end_offsets([at])[at]
    position = first if from_offset is None else from_offset
    if not first <= position <= end:
        raise SettingsError(
            f"{at.topic}[{at.number}] has no offset {position}", remedy=f"Give an offset from {first} to {end}."
        )
    silent = 0
    while position < end:
        transport.read(at, position)
        found = [record for record in transport.poll(_POLL_S) if record.offset < end]
        position = transport.position(at)
        transport.stop(at)
        silent = 0 if found else silent + 1
        if silent > _SILENT_POLLS:
            raise Error(
                f"Read timed out: {at.topic}[{at.number}] returned no records before its end offset, {end}",
                remedy="Check that the broker is healthy.",
            )
        yield from found
