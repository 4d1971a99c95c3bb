"""Nodes on a topology, each with the relay's routing state."""

from itertools import groupby

import numpy as np

from totalorder.bench.scribe.topology import Topology
from totalorder.bench.workload import Floats, Ints
from totalorder.relay.overlay.ids import ID_BITS
from totalorder.relay.overlay.routing import RoutingState

_ACCESS_MS = (0.5, 1.5)


def random_id(rng: np.random.Generator) -> int:
    """Return a uniformly distributed id."""
    return int.from_bytes(rng.bytes(ID_BITS // 8))


class Overlay:
    """Nodes with random ids, each attached to a random router. Nodes are numbered in the order of their ids."""

    def __init__(self, topology: Topology, size: int, rng: np.random.Generator) -> None:
        self.topology = topology
        self.ids = sorted(random_id(rng) for _ in range(size))
        self.numbers = {node: number for number, node in enumerate(self.ids)}
        self.router = rng.integers(topology.routers, size=size)
        self.access_ms = rng.uniform(*_ACCESS_MS, size=size)
        self.states = [RoutingState(node) for node in self.ids]

    def __len__(self) -> int:
        return len(self.ids)

    def delay(self, sources: Ints, targets: Ints) -> Floats:
        """Return the one-way delay between pairs of distinct nodes, in milliseconds."""
        between = self.topology.delay[self.router[sources], self.router[targets]]
        return np.asarray(self.access_ms[sources] + between + self.access_ms[targets])

    def next_hop(self, node: int, key: int) -> int:
        """Return the number of the node to which `node` routes a key, which is `node` itself at the root."""
        return self.numbers[self.states[node].next_hop(key)]

    def fill_tables(self) -> None:
        """Offer each node its neighbours in the id space and the nearest candidate for each slot of its table.

        This is the state that joins and table maintenance approach. It takes seconds where joins would take hours.
        """
        everyone = np.arange(len(self))
        for step in range(1, min(self.states[0].leaf_size // 2, len(self) - 1) + 1):
            self._offer(everyone, (everyone + step) % len(self))
            self._offer(everyone, (everyone - step) % len(self))
        self._fill_row(everyone, 0)

    def _fill_row(self, nodes: Ints, row: int) -> None:
        """Fill one row, and the rows after it, for nodes that share `row` digits."""
        shift = ID_BITS - self.states[0].digit_bits * (row + 1)
        routers, inverse = np.unique(self.router[nodes], return_inverse=True)
        for _, group in groupby(nodes.tolist(), key=lambda node: self.ids[node] >> shift):
            candidates = np.array(list(group))
            delays = self.topology.delay[np.ix_(self.router[candidates], routers)]
            delays += self.access_ms[candidates, None].astype(np.float32)
            others = (nodes < candidates[0]) | (nodes > candidates[-1])
            self._offer(nodes[others], candidates[delays.argmin(axis=0)][inverse[others]])
            if len(candidates) > 1:
                self._fill_row(candidates, row + 1)

    def _offer(self, nodes: Ints, peers: Ints) -> None:
        for node, peer, delay in zip(nodes.tolist(), peers.tolist(), self.delay(nodes, peers).tolist(), strict=True):
            self.states[node].add(self.ids[peer], 2 * delay)
