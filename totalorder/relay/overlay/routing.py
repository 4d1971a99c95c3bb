"""One node's Pastry routing table and leaf set, and the choice of the next hop."""

from array import array
from bisect import insort
from collections.abc import Container, Iterable

from totalorder.relay.overlay.ids import ID_BITS, ID_SPACE, remoteness, shared_digits


class RoutingState:
    """The peers that one node routes through.

    Row r of the table has, for each digit, the nearest known peer that shares r digits with this node and continues
    with that digit. The leaf set has the peers whose ids are next to this node's, half on each side. A node of an
    overlay of 100,000 takes under 2 KiB.

    Args:
        node: This node's id.
        digit_bits: Pastry's b. It must divide 128.
        leaf_size: Pastry's l, an even number.
    """

    __slots__ = ("_distances", "_table", "digit_bits", "id", "leaf_size", "leaves")

    def __init__(self, node: int, *, digit_bits: int = 4, leaf_size: int = 16) -> None:
        assert ID_BITS % digit_bits == 0, "an id is a whole number of digits"
        assert leaf_size > 0, "a leaf set is not empty"
        assert leaf_size % 2 == 0, "a leaf set has two equal halves"
        self.id = node
        self.digit_bits = digit_bits
        self.leaf_size = leaf_size
        self.leaves: list[int] = []
        """Clockwise from this node: the successors, nearest first, then the predecessors, nearest last."""
        self._table: list[int | None] = []
        self._distances = array("d")

    def add(self, peer: int, distance: float, *, margin: float = 0.0) -> None:
        """Offers a live peer to the table and to the leaf set.

        Args:
            peer: The peer's id.
            distance: Its proximity to this node, such as the round-trip time.
            margin: How much nearer it must be than the table's entry to replace that entry.
        """
        if peer == self.id:
            return
        slot = self._slot(peer)
        if (missing := slot + 1 - len(self._table)) > 0:
            self._table += [None] * missing
            self._distances.extend([0.0] * missing)
        if self._table[slot] in (None, peer) or distance + margin < self._distances[slot]:
            self._table[slot], self._distances[slot] = peer, distance
        if self._fits_leaf_set(peer):
            insort(self.leaves, peer, key=self._clockwise)
            if len(self.leaves) > self.leaf_size:
                del self.leaves[self.leaf_size // 2]

    def fill(self, peers: Iterable[tuple[int, float]]) -> None:
        """Adds each `(peer, distance)`."""
        for peer, distance in peers:
            self.add(peer, distance)

    def remove(self, peer: int) -> None:
        """Removes a peer. The caller offers the remaining peers again, so that they can take its places."""
        if peer in self.leaves:
            self.leaves.remove(peer)
        if self.entry(peer) == peer:
            self._table[self._slot(peer)] = None

    def has_room_for(self, peer: int) -> bool:
        """Returns whether a peer would be added whatever its distance."""
        return peer != self.id and (self.entry(peer) is None or self._fits_leaf_set(peer))

    def entry(self, key: int) -> int | None:
        """Returns the table's entry that shares one more digit with `key` than this node does."""
        slot = self._slot(key) if key != self.id else len(self._table)
        return self._table[slot] if slot < len(self._table) else None

    def peers(self) -> list[int]:
        """Returns each peer in the leaf set or the table once."""
        return self.leaves + [peer for peer in self._table if peer is not None and peer not in self.leaves]

    def next_hop(self, key: int, avoid: Container[int] = ()) -> int:
        """Returns the peer to which a message for `key` goes next, or this node's id if it is the root.

        This is Pastry's rule with one more condition: every hop is numerically closer to the key. So a route has no
        cycle even while the nodes disagree about who is alive.

        Args:
            key: The destination.
            avoid: Peers to route around.
        """
        if self._leaves_cover(key):
            candidates = [leaf for leaf in self.leaves if leaf not in avoid]
            return min([self.id, *candidates], key=lambda node: remoteness(node, key))
        own = remoteness(self.id, key)
        entry = self.entry(key)
        if entry is not None and entry not in avoid and remoteness(entry, key) < own:
            return entry
        closer = [peer for peer in self.peers() if peer not in avoid and remoteness(peer, key) < own]
        return min(
            closer,
            key=lambda peer: (-shared_digits(peer, key, self.digit_bits), remoteness(peer, key)),
            default=self.id,
        )

    def _slot(self, key: int) -> int:
        bits = self.digit_bits
        row = shared_digits(self.id, key, bits)
        return row << bits | (key >> (ID_BITS - bits * (row + 1))) & ((1 << bits) - 1)

    def _clockwise(self, key: int) -> int:
        return (key - self.id) % ID_SPACE

    def _leaves_cover(self, key: int) -> bool:
        if len(self.leaves) < self.leaf_size:
            return True
        half = self.leaf_size // 2
        return not self._clockwise(self.leaves[half - 1]) < self._clockwise(key) < self._clockwise(self.leaves[half])

    def _fits_leaf_set(self, peer: int) -> bool:
        return self._leaves_cover(peer) and peer not in self.leaves
