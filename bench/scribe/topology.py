"""A transit-stub network: a backbone of transit domains, and stub domains that each attach to one transit router."""

from dataclasses import dataclass

import numpy as np

from totalorder.bench.workload import Floats, Ints

# Routers lie on a plane, and the delay of a link is its length. Each value is the side of a square, in milliseconds.
_WORLD_MS, _TRANSIT_DOMAIN_MS, _STUB_OFFSET_MS, _STUB_DOMAIN_MS = 100.0, 20.0, 20.0, 10.0
_LINK_PROBABILITY = 0.5


@dataclass(frozen=True, kw_only=True)
class Shape:
    """The size of each level. The defaults give 5,050 routers."""

    transit_domains: int = 10
    transit_routers: int = 5
    """Per transit domain."""
    stub_domains: int = 10
    """Per transit router."""
    stub_routers: int = 10
    """Per stub domain."""


class Topology:
    """A random network of a given shape. Transit routers have the lowest numbers.

    Attributes:
        links: The delay of each link in milliseconds, in both directions.
        delay: The delay of the shortest path between each pair of routers.
        toward: For each pair of routers, the second router on that path.
    """

    def __init__(self, shape: Shape, rng: np.random.Generator) -> None:
        self._rng = rng
        transit = shape.transit_domains * shape.transit_routers
        self.routers = transit * (1 + shape.stub_domains * shape.stub_routers)
        self.links: dict[tuple[int, int], float] = {}
        self._coordinates = np.zeros((self.routers, 2))
        domains = np.arange(transit).reshape(shape.transit_domains, -1)
        for domain in domains:
            self._add_domain(domain, self._scatter(_WORLD_MS), _TRANSIT_DOMAIN_MS)
        for first, second in self._connected_graph(len(domains)):
            self._add_link(int(rng.choice(domains[first])), int(rng.choice(domains[second])))
        stubs = np.arange(transit, self.routers).reshape(-1, shape.stub_routers)
        parents = np.arange(len(stubs)) // shape.stub_domains
        for stub, parent in zip(stubs, parents.tolist(), strict=True):
            self._add_domain(stub, self._coordinates[parent] + self._scatter(_STUB_OFFSET_MS), _STUB_DOMAIN_MS)
            self._add_link(int(stub[0]), parent)
        self._find_paths(transit, stubs, parents)

    def crossings(self, sources: Ints, targets: Ints) -> Ints:
        """Return each link on the path from each source router to its target, as `from * routers + to`."""
        links = [np.zeros(0, dtype=np.int64)]
        while (moving := sources != targets).any():
            sources, targets = sources[moving], targets[moving]
            following = self.toward[sources, targets].astype(np.int64)
            links.append(sources * self.routers + following)
            sources = following
        return np.concatenate(links)

    def _scatter(self, side: float) -> Floats:
        return self._rng.uniform(-side / 2, side / 2, size=2)

    def _add_domain(self, routers: Ints, centre: Floats, side: float) -> None:
        self._coordinates[routers] = [centre + self._scatter(side) for _ in routers]
        for first, second in self._connected_graph(len(routers)):
            self._add_link(int(routers[first]), int(routers[second]))

    def _connected_graph(self, size: int) -> list[tuple[int, int]]:
        """Return the edges of a random graph in which each vertex has at least one edge to a lower one."""
        edges = []
        for vertex in range(1, size):
            linked = self._rng.random(vertex) < _LINK_PROBABILITY
            if not linked.any():
                linked[self._rng.integers(vertex)] = True
            edges += [(vertex, int(lower)) for lower in np.flatnonzero(linked)]
        return edges

    def _add_link(self, first: int, second: int) -> None:
        length = float(np.linalg.norm(self._coordinates[first] - self._coordinates[second]))
        self.links[first, second] = self.links[second, first] = length

    def _find_paths(self, transit: int, stubs: Ints, parents: Ints) -> None:
        """Compose the paths from those within each level. A stub domain has one exit, so no path passes through it."""
        backbone_delay, backbone_toward = self._floyd_warshall(np.arange(transit))
        exit_ = np.concatenate([np.arange(transit), np.repeat(parents, stubs.shape[1])])
        # Each stub domain together with its transit router, which comes first.
        local = [np.concatenate([[parent], stub]) for stub, parent in zip(stubs, parents, strict=True)]
        within = [self._floyd_warshall(routers) for routers in local]
        to_exit = np.concatenate([np.zeros(transit), *(delay[1:, 0] for delay, _ in within)]).astype(np.float32)
        self.delay = backbone_delay.astype(np.float32)[np.ix_(exit_, exit_)]
        self.delay += to_exit[:, None]
        self.delay += to_exit[None, :]
        self.toward = np.empty((self.routers, self.routers), dtype=np.int16)
        self.toward[:transit] = backbone_toward[:, exit_]
        for routers, (delay, toward) in zip(local, within, strict=True):
            self.toward[routers[1:]] = toward[1:, :1]
            self.toward[np.ix_(routers, routers)] = toward
            self.delay[np.ix_(routers, routers)] = delay

    def _floyd_warshall(self, routers: Ints) -> tuple[Floats, Ints]:
        names = routers.tolist()
        delay = np.array([[self.links.get((a, b), 0.0 if a == b else np.inf) for b in names] for a in names])
        toward = np.tile(routers, (len(names), 1))
        for via in range(len(names)):
            detour = delay[:, via, None] + delay[via]
            toward = np.where(detour < delay, toward[:, via, None], toward)
            delay = np.minimum(delay, detour)
        return delay, toward
