"""The rules that keep several regions' ordered topics equal (docs/adr/0086). It does no I/O of its own.

Each region's topic is a *copy* of the federation's order. Equal sequence numbers must stand for the same source record.
The positions in their headers may differ, because each export saves its own progress at the other sites.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

from totalorder.errors import Contradiction, EventsLost, StateError
from totalorder.export import records
from totalorder.export.state import TopicState
from totalorder.kafka.transport import Record
from totalorder.sites.core.membership import Membership
from totalorder.sites.core.position import FederationPosition
from totalorder.subscriber.api.ordered_records import START

REBUILD = (
    "Rebuild this region from a peer: stop its export and services, delete the ordered topic and its position topic, "
    "restore a backup of each service's database from the peer, and run this command for each, the oldest first, with "
    "`--catch-up-from SITE --start stored:SERVICE_ID --database RESTORED` (docs/operations/regions.md#rebuild-a-region)"
)
_DIFFERENT = f"One of the two has left the order: the region that was sealed, or that skipped a loss alone. {REBUILD}"
_BATCH_RECORDS, _BATCH_BYTES = 2_000, 8 << 20


class Copy(Protocol):
    """An ordered topic with one partition, as of one commit of its export."""

    @property
    def label(self) -> str:
        """Its name in messages."""

    @property
    def state(self) -> TopicState:
        """The saved state, whose `sequence` is the number of the last record."""

    @property
    def position(self) -> FederationPosition:
        """The saved position. It can be far beyond the last record."""

    @property
    def first(self) -> int:
        """The number of the first record that Kafka has, or the next number if it has none."""

    def record(self, sequence: int) -> Record | None:
        """Returns the record with this number, if Kafka has it."""

    def records(self, after: int, through: int) -> Iterator[Record]:
        """Yields the records after one number and through another. Raises Error unless Kafka has all of them."""


def position_of(record: Record) -> FederationPosition:
    """Returns the position just after a record of a federation's export."""
    return FederationPosition.parse((records.header(record.headers, records.POSITION) or b"").decode("latin-1"))


# --- comparing --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Agreement:
    """What a comparison of two copies has covered. Each range has sequence numbers.

    Attributes:
        equal: The records that are equal in both.
        markers: How many of them are loss markers.
        earlier: The records before those, which at least one of the two does not have.
        only_here, only_there: The records after those, which only one of the two has so far.
    """

    equal: range
    markers: int
    earlier: range
    only_here: range
    only_there: range


def compare(own: Copy, peer: Copy) -> Agreement:
    """Compares the records that both have. Raises Contradiction if they differ, and StateError if there are none."""
    first, last = max(own.first, peer.first), min(own.state.sequence, peer.state.sequence)
    if first > last:
        raise StateError(
            f"Nothing was verified: {_extent(own)}, and {_extent(peer)}",
            remedy="Run both exports until they have written new events, and verify again",
        )

    markers = 0
    for mine, theirs in zip(own.records(first - 1, last), peer.records(first - 1, last), strict=True):
        _check_equal(own, mine, peer, theirs)
        markers += records.is_marker(mine.headers)

    return Agreement(
        equal=range(first, last + 1),
        markers=markers,
        earlier=range(1, first),
        only_here=range(last + 1, own.state.sequence + 1),
        only_there=range(last + 1, peer.state.sequence + 1),
    )


def _extent(copy: Copy) -> str:
    if copy.first > copy.state.sequence:
        return f"{copy.label} has no records"
    return f"{copy.label} has records {copy.first} to {copy.state.sequence}"


def _check_equal(own: Copy, mine: Record, peer: Copy, theirs: Record) -> None:
    if _content(mine) == _content(theirs):
        return
    here, there = _source(mine), _source(theirs)
    what = f"{here} in {own.label}, but {there if here != there else 'has other content'} in {peer.label}"
    raise Contradiction(f"Regions differ: record {records.sequence_of(mine.headers)} is {what}", remedy=_DIFFERENT)


def _content(record: Record) -> object:
    if records.is_marker(record.headers):
        return _source(record)
    return record.key, record.value, [pair for pair in record.headers if pair[0] not in (records.POSITION, START)]


def _source(record: Record) -> str:
    """A marker's first offset is left out. Two exports may have read different numbers of a site's empty slices."""
    if records.is_marker(record.headers):
        with suppress(ValueError, KeyError, TypeError):
            facts = json.loads(record.headers[0][1] or b"")
            return "the loss of {site}/{topic}[{partition}] through {last_offset}".format(**facts)
    names = records.SITE, records.TOPIC, records.PARTITION, records.OFFSET
    return "{}/{}[{}]@{}".format(*((records.header(record.headers, name) or b"").decode("latin-1") for name in names))


# --- catching up ------------------------------------------------------------------------------------------------------


def check_within_seals(peer: Copy, membership: Membership) -> None:
    """Raises Contradiction if the peer has exported events that a seal has postponed, which it may not know yet."""
    for cursor in peer.position.cursors:
        unknown = membership.absences(cursor.site)[cursor.seals :]
        if unknown and cursor.last_ms > unknown[0].sealed_ms:
            raise Contradiction(
                f"Peer has left the order: {peer.label} has events of {cursor.site!r} beyond that site's seal",
                remedy="Use another peer. That region must be rebuilt (docs/operations/regions.md#rebuild-a-region)",
            )


def unreached_seals(position: FederationPosition, membership: Membership) -> list[str]:
    """Returns the sealed sites that must still be read after this position."""
    sealed = (cursor for cursor in position.cursors if membership.is_sealed(cursor.site))
    return [cursor.site for cursor in sealed if cursor.through_ms < membership.absences(cursor.site)[-1].sealed_ms]


def check_continues(own: Copy, peer: Copy) -> None:
    """Raises Error unless the peer's next record is the one that `own` would get next."""
    last, shared = own.state.sequence, min(own.state.sequence, peer.state.sequence)
    mine, theirs = own.record(shared), peer.record(shared)
    if mine is not None and theirs is not None:
        _check_equal(own, mine, peer, theirs)
    if shared < last:
        raise StateError(
            f"Peer is behind: {own.label} ends at record {last}, and {peer.label} at {shared}",
            remedy="Catch up from a region with a longer topic. If this is the longest, the others catch up from it",
        )

    following = peer.record(last + 1)
    if following is None and last < peer.state.sequence:
        raise EventsLost(f"Events lost: {peer.label} no longer has record {last + 1}", remedy=REBUILD)
    reached = position_after(peer, last) if theirs is None else position_of(theirs)
    if (mine is None or theirs is None) and not _has_reached(own.position, reached):
        raise StateError(
            f"Cannot compare the regions: {_extent(own)}, and {_extent(peer)}. Their positions do not show that they "
            f"agree through record {last}",
            remedy=REBUILD,
        )

    # A marker's place depends on how many empty slices the peer had read.
    if following is None or records.is_marker(following.headers):
        return
    if _has_reached(own.position, position_of(following)):
        raise Contradiction(
            f"Regions differ: record {last + 1} of {peer.label} is {_source(following)}, which {own.label} has passed "
            "without exporting it",
            remedy=_DIFFERENT,
        )


def position_after(copy: Copy, sequence: int) -> FederationPosition | None:
    """Returns a position between this record and the next, if one is known."""
    if sequence == copy.state.since and copy.state.origin is not None:
        return FederationPosition.parse(copy.state.origin)
    record = copy.record(sequence)
    return None if record is None else position_of(record)


def _has_reached(position: FederationPosition, other: FederationPosition | None) -> bool:
    return other is not None and position.compare(other) in (0, 1)


def transactions(peer: Copy, after: int) -> Iterator[tuple[list[Record], FederationPosition]]:
    """Yields the peer's records after a number in batches, each with the position to commit together with it.

    The last batch, which may be empty, has the peer's saved position. Only that can show that a seal was reached.
    """
    batch, size = list[Record](), 0
    for record in peer.records(after, peer.state.sequence):
        if len(batch) >= _BATCH_RECORDS or size >= _BATCH_BYTES:
            yield batch, position_of(batch[-1])
            batch, size = [], 0
        batch.append(record)
        size += len(record.key or b"") + len(record.value or b"")
    yield batch, peer.position


# --- skipping a loss --------------------------------------------------------------------------------------------------


def is_further(peer: Copy, sequence: int, unread: tuple[str, int] | None) -> bool:
    """Returns whether a peer has got further than an export that would write a loss marker after this record.

    `unread` has a sealed site and its first slice time that the export lacks. A peer that has read that slice would
    write no marker, or a later one, even if the slice was empty.
    """
    if peer.state.sequence != sequence or unread is None:
        return peer.state.sequence > sequence
    site, slice_ms = unread
    return any(cursor.site == site and cursor.through_ms >= slice_ms for cursor in peer.position.cursors)
