"""The messages that members exchange. Each fits into one datagram and is useful without any other."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated

from msgspec import Meta, Struct

ROUND_S = 0.02
MAX_SOURCE = 2**63 - 1
PART_BYTES = 1000
"""The most bytes of topic and value in one entry."""

Address = tuple[str, int]
Number = Annotated[int, Meta(ge=0, le=MAX_SOURCE)]
PlaceKey = tuple[Number, Number, Number]

_ENTRY_OVERHEAD = 36
_ENTRIES_BYTES = 1100


class Entry(Struct, array_like=True, frozen=True, gc=False):
    """An event, or part number `part` of a large one. All parts have one time and consecutive sequence numbers."""

    time: Number
    source: Number
    sequence: Number
    part: Annotated[int, Meta(ge=0, le=126)]
    parts: Annotated[int, Meta(ge=1, le=127)]
    topic: str
    data: bytes

    @property
    def key(self) -> PlaceKey:
        return self.time, self.source, self.sequence

    @property
    def size(self) -> int:
        """An upper bound of the encoded size."""
        return _ENTRY_OVERHEAD + len(self.topic) + len(self.data)


class Ball(Struct, array_like=True, tag=1):
    """Entries that are new to the sender. The receiver passes on those that are new to it."""

    entries: list[Entry]


class Digest(Struct, array_like=True, tag=2):
    """Requests the entries that the sender lacks of the sources from `low` to `high`.

    Each row has a source, the sender's last sequence number, and how many of those numbers are not in Kafka yet.
    `budget` limits the datagrams of the response. Unless the request is `urgent`, entries that are still spreading
    are left out.
    """

    low: Number
    high: Number
    rows: list[tuple[Number, Number, Number]]
    budget: Annotated[int, Meta(ge=2, le=64)]
    urgent: bool


class Page(Struct, array_like=True, tag=3):
    """One datagram of the response to a digest.

    If the response has several datagrams, `pending` is its first place, and the receiver must send another digest.
    """

    low: Number
    high: Number
    entries: list[Entry]
    pending: PlaceKey | None
    final: bool


class Query(Struct, array_like=True, tag=4):
    """Requests the receiver's holdings of these sources."""

    sources: list[Number]


class Holdings(Struct, array_like=True, tag=5):
    """Each row has a source, the last deleted sequence number, its time, and the last sequence number.

    `kept` is set in the response to a query. The sender then keeps the entries that it has for some seconds more.
    """

    rows: list[tuple[Number, Number, Number, Number]]
    kept: bool


class Gossip(Struct, array_like=True, tag=6):
    """Announces the sender. Each row has a live peer's source, the rounds since it was heard, and its candidacy.

    A candidacy is a counter that is odd while the member can be the gateway. `uplink` says that the group has one.
    """

    name: str
    candidacy: Number
    uplink: bool
    rows: list[tuple[Number, Number, Number]]


class Who(Struct, array_like=True, tag=7):
    """Requests the names and addresses of these sources."""

    sources: list[Number]


class Roster(Struct, array_like=True, tag=8):
    """Each row has a peer's source, name, host, port, the rounds since it was heard, and its candidacy."""

    rows: list[tuple[Number, str, str, Annotated[int, Meta(ge=1, le=65535)], Number, Number]]


class Hello(Struct, array_like=True, tag=9):
    """Requests the join point, from source `low` on."""

    low: Number


class Welcome(Struct, array_like=True, tag=10):
    """One page of the join point for the source `to`. Each row has a source and its last delivered sequence number.

    `following` is the `low` of the next page. `known` says that the newcomer's address had a member before.
    """

    to: Number
    low: Number
    following: Number | None
    rows: list[tuple[Number, Number]]
    last: PlaceKey | None
    clock: Number
    known: bool


Message = Ball | Digest | Page | Query | Holdings | Gossip | Who | Roster | Hello | Welcome
Outbox = list[tuple[Message, Sequence[Address]]]


def is_link_local(host: str) -> bool:
    """Return whether a numeric host is in fe80::/10, where an address is valid only together with an interface."""
    return host.startswith(("fe8", "fe9", "fea", "feb")) and host.find(":") == 4


def pack(entries: Iterable[Entry]) -> Iterator[list[Entry]]:
    """Yield consecutive lists of entries that each fit into a datagram."""
    batch: list[Entry] = []
    used = 0
    for entry in entries:
        size = entry.size
        if batch and used + size > _ENTRIES_BYTES:
            yield batch
            batch, used = [], 0
        batch.append(entry)
        used += size
    if batch:
        yield batch
