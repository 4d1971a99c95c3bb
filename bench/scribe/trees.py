"""Routes and multicast trees in an overlay, and their cost compared with IP multicast."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from totalorder.bench.scribe.overlay import Overlay, random_id
from totalorder.bench.workload import Floats, Ints
from totalorder.relay.overlay.ids import ID_SPACE

_SMALLEST_GROUP = 11
_MAX_GROUPS = 1_500


@dataclass(frozen=True, kw_only=True)
class Lookups:
    """Routes from random nodes to random keys."""

    hops: Ints
    misrouted: int
    """How many did not end at the node that is closest to the key."""


@dataclass(frozen=True, kw_only=True)
class Tree:
    """One group's tree, in node numbers."""

    root: int
    members: Sequence[int]
    parents: dict[int, int]
    """The parent of each node but the root. A parent is listed before its children."""


@dataclass(frozen=True, kw_only=True)
class TreeCosts:
    """The cost of sending one message from the root of each tree to its members."""

    rad: Floats
    """For each group, the mean delay in the tree divided by the mean delay with IP multicast."""
    rmd: Floats
    """For each group, the same ratio for the maximum delays."""
    tables: Ints
    """For each node, the number of trees in which it has children."""
    entries: Ints
    """For each node, the number of its children in all trees."""
    stress: Ints
    """For each directed link, including those between nodes and routers, the number of messages that cross it."""
    ip_stress: Ints


def closest(ids: Sequence[int], key: int) -> int:
    """Return the index of the id that is closest to a key, without using the routing code. The ids must be sorted."""
    after = bisect_left(ids, key) % len(ids)
    return after if (ids[after] - key) % ID_SPACE <= (key - ids[after - 1]) % ID_SPACE else (after - 1) % len(ids)


def look_up(overlay: Overlay, count: int, rng: np.random.Generator) -> Lookups:
    """Route `count` random keys from random nodes."""
    hops, misrouted = np.zeros(count, dtype=np.int64), 0
    for lookup, node in enumerate(rng.integers(len(overlay), size=count).tolist()):
        key = random_id(rng)
        while (following := overlay.next_hop(node, key)) != node:
            node = following
            hops[lookup] += 1
        misrouted += node != closest(overlay.ids, key)
    return Lookups(hops=hops, misrouted=misrouted)


def group_sizes(nodes: int) -> list[int]:
    """Return sizes that follow a Zipf law. For 100,000 nodes these are 1,500 groups of 11 to 100,000 members."""
    sizes = (int(nodes * rank**-1.25 + 0.5) for rank in range(1, _MAX_GROUPS + 1))
    return [size for size in sizes if size >= _SMALLEST_GROUP]


def build_tree(overlay: Overlay, key: int, members: Sequence[int]) -> Tree:
    """Join each member along its route, which ends at the first node that is already in the tree."""
    root = closest(overlay.ids, key)
    parents: dict[int, int] = {}
    for node in members:
        route = []
        while node != root and node not in parents:
            parent = overlay.next_hop(node, key)
            assert parent != node, "a route ends at the node that is closest to the key"
            route.append((node, parent))
            node = parent
        parents.update(reversed(route))
    return Tree(root=root, members=members, parents=parents)


def random_trees(overlay: Overlay, rng: np.random.Generator) -> list[Tree]:
    """Build a tree for each of the group sizes, with a random key and random members."""
    return [
        build_tree(overlay, random_id(rng), rng.choice(len(overlay), size, replace=False).tolist())
        for size in group_sizes(len(overlay))
    ]


def measure(overlay: Overlay, trees: Iterable[Tree]) -> TreeCosts:
    """Compute the delay and the stress of the trees and of IP multicast from the same roots."""
    rad, rmd = [], []
    tables, entries = np.zeros((2, len(overlay)), dtype=np.int64)
    stress, ip_stress = _LinkCounter(overlay), _LinkCounter(overlay)
    for tree in trees:
        children, parents = np.array(list(tree.parents)), np.array(list(tree.parents.values()))
        arrival = {tree.root: 0.0}
        for (child, parent), delay in zip(tree.parents.items(), overlay.delay(parents, children).tolist(), strict=True):
            arrival[child] = arrival[parent] + delay
        members = np.array([member for member in tree.members if member != tree.root])
        roots = np.full_like(members, tree.root)
        ours, direct = np.array([arrival[member] for member in members.tolist()]), overlay.delay(roots, members)
        rad.append(ours.mean() / direct.mean())
        rmd.append(ours.max() / direct.max())
        forwarders, counts = np.unique(parents, return_counts=True)
        tables[forwarders] += 1
        entries[forwarders] += counts
        stress.add(parents, children, multicast=False)
        ip_stress.add(roots, members, multicast=True)
    return TreeCosts(
        rad=np.array(rad),
        rmd=np.array(rmd),
        tables=tables,
        entries=entries,
        stress=stress.counts,
        ip_stress=ip_stress.counts,
    )


class _LinkCounter:
    """Counts messages on the links from nodes to routers, from routers to nodes, and between routers."""

    def __init__(self, overlay: Overlay) -> None:
        self._overlay = overlay
        topology = overlay.topology
        self._router_links = np.sort([first * topology.routers + second for first, second in topology.links])
        self.counts = np.zeros(2 * len(overlay) + len(self._router_links), dtype=np.int64)

    def add(self, sources: Ints, targets: Ints, *, multicast: bool) -> None:
        """Count one message from each source to its target. A multicast crosses no link twice."""
        overlay = self._overlay
        crossed = overlay.topology.crossings(overlay.router[sources], overlay.router[targets])
        between = 2 * len(overlay) + np.searchsorted(self._router_links, crossed)
        links = np.concatenate([sources, len(overlay) + targets, between])
        np.add.at(self.counts, np.unique(links) if multicast else links, 1)
