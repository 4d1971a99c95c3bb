"""Decides when a merge has delivered the events below the end offsets that a `sync` has found at each site."""

from collections.abc import Callable, Mapping
from typing import Any

from totalorder.sites.core.items import Item
from totalorder.sites.core.lane import Lane

Offsets = Mapping[Any, int]
"""An offset for each Kafka partition."""
RecordOf = Callable[[Item], tuple[Any, int] | None]
"""Returns an event's partition and offset, or None for a loss."""


def unread(ends: Offsets, passed: Offsets) -> dict[Any, int]:
    """Return the end offsets that a stream's slices have not reached."""
    return {source: end for source, end in ends.items() if end > passed.get(source, 0)}


def last_needed_ms(lane: Lane, ends: Offsets, record_of: RecordOf) -> int:
    """Return the slice time of the lane's last item below `ends`, or 0. The lane must have received all such items."""
    for item, _ in reversed(lane.items):
        if any(record is None or record[1] < ends.get(record[0], 0) for record in map(record_of, item.singles())):
            return int(item.through_ms)
    return 0


def has_delivered(lane: Lane, slice_ms: int) -> bool:
    """Return whether all the lane's items through a slice time are delivered."""
    return slice_ms < lane.items[0][0].slice_ms if lane.items else slice_ms <= lane.frontier_ms


def sealed_ms(lane: Lane, present_ms: int) -> int | None:
    """Return the time of the site's seal if its later events are still postponed when the order is at `present_ms`."""
    if lane.absences and present_ms < lane.absences[-1].rejoined_ms:
        return lane.absences[-1].sealed_ms
    return None
