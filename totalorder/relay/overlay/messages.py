"""The messages between relays. Decoding checks the limits in their annotations."""

from typing import Annotated

import msgspec

from totalorder.relay.core.spans import LiveSpan, Span

MAX_PEERS = 512
"""The most peers in one message."""

Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
TreeName = Annotated[str, msgspec.Meta(min_length=1, max_length=1024)]
HexId = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
Address = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9._:\[\]-]{1,260}\Z")]


class Peer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One run of one relay.

    Attributes:
        hex_id: Its Pastry id, as `format_id` writes it.
        address: Where other relays connect to it.
        incarnation: Its start time. Of two relays with the same id, the later one replaces the earlier.
    """

    hex_id: HexId
    address: Address
    incarnation: Count = 0

    @property
    def id(self) -> int:
        """The Pastry id as a number."""
        return int(self.hex_id, 16)


class _Message(msgspec.Struct, frozen=True, array_like=True):
    pass


class Ping(_Message, frozen=True, tag=1):
    """Requests a `Pong`. `frontier` is the furthest position that any of the sender's rings has reached."""

    sent_at: float
    frontier: Count


class Pong(_Message, frozen=True, tag=2):
    """Returns a ping's `sent_at`, from which its sender computes the round-trip time."""

    sent_at: float
    frontier: Count


class Join(_Message, frozen=True, tag=3):
    """Travels towards the id of `peer`. Each relay on the route sends `Peers` to it."""

    peer: Peer


class GetPeers(_Message, frozen=True, tag=4):
    """Requests `Peers`."""


class Peers(_Message, frozen=True, tag=5):
    """The sender's leaf set and routing table. `ends_join` marks the response from the end of a join's route."""

    peers: Annotated[list[Peer], msgspec.Meta(max_length=MAX_PEERS)]
    ends_join: bool = False


class Replaced(_Message, frozen=True, tag=6):
    """Reports that a relay has taken the id of an earlier one, which may be the receiver."""

    by: Peer


class Want(_Message, frozen=True, tag=7):
    """Makes the sender a child that needs the tree after position `after`, or recent history if that is None.

    With `refresh`, a parent that already has this child only keeps it for longer. With `live`, the child also needs
    the tail.
    """

    tree: TreeName
    after: Count | None
    refresh: bool = False
    live: bool = False


class Leave(_Message, frozen=True, tag=8):
    """Removes the sender from the tree's children."""

    tree: TreeName


class Data(_Message, frozen=True, tag=9):
    """A span for a child. `oldest` means that the sender's ring starts where the span starts.

    `witness` identifies the history of the span's end. Earlier releases ignore it.
    """

    span: Span
    oldest: bool
    witness: str = ""


class Beat(_Message, frozen=True, tag=10):
    """A heartbeat: the path from Kafka to the sender works.

    Attributes:
        tree: The tree.
        root: The id of the relay that reads Kafka.
        depth: The sender's distance from that relay, in edges.
        high: The end of the sender's ring.
        sent: The position through which the sender has sent the tree to the receiver.
        current: False while the sender is catching up.
    """

    tree: TreeName
    root: HexId
    depth: Annotated[int, msgspec.Meta(ge=0, le=255)]
    high: Count
    sent: Count
    current: bool


class LiveData(_Message, frozen=True, tag=11):
    """A live span. Only a child that has requested the tail receives it, because earlier releases would refuse it."""

    span: LiveSpan


Message = Ping | Pong | Join | GetPeers | Peers | Replaced | Want | Leave | Data | Beat | LiveData
