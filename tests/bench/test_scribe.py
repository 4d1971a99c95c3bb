"""`bench scribe`: its shortcuts against direct computations and against the relay's message-driven code."""

import heapq
import json
from collections import Counter

import numpy as np
import pytest

from totalorder.bench.harness.outcome import Request, Size
from totalorder.bench.scribe import command
from totalorder.bench.scribe.joins import ORDER, JoinedNetwork
from totalorder.bench.scribe.overlay import Overlay
from totalorder.bench.scribe.topology import Shape, Topology
from totalorder.bench.scribe.trees import Tree, build_tree, group_sizes, look_up, measure
from totalorder.relay.overlay.routing import RoutingState
from totalorder.relay.overlay.trees import tree_key


@pytest.fixture(scope="module")
def topology():
    return Topology(Shape(transit_domains=3, transit_routers=3, stub_domains=2, stub_routers=4), rng())


def rng():
    return np.random.default_rng(0)


def dijkstra(topology, source):
    """Return the delay and the links of the shortest path to each router."""
    found, heap = {}, [(0.0, source, ())]
    while heap:
        delay, router, path = heapq.heappop(heap)
        if router not in found:
            found[router] = delay, path
            for (first, second), length in topology.links.items():
                if first == router:
                    heapq.heappush(heap, (delay + length, second, (*path, (first, second))))
    return found


def test_the_composed_paths_are_the_shortest(topology):
    for source in range(0, topology.routers, 7):
        found = dijkstra(topology, source)
        assert len(found) == topology.routers == 81
        for target, (delay, path) in found.items():
            assert topology.delay[source, target] == pytest.approx(delay, rel=1e-5)
            crossed = topology.crossings(np.array([source]), np.array([target]))
            assert tuple(divmod(link, topology.routers) for link in crossed.tolist()) == path


def test_filled_tables_are_those_of_a_node_that_was_offered_every_peer(topology):
    overlay = Overlay(topology, 300, rng())
    overlay.fill_tables()
    for node in range(0, 300, 29):
        expected = RoutingState(overlay.ids[node])
        expected.fill(zip(overlay.ids, overlay.delay(np.full(300, node), np.arange(300)).tolist(), strict=True))
        assert overlay.states[node].peers() == expected.peers()
    assert command.broken({300: look_up(overlay, 200, rng())}) == []


def test_routes_that_end_at_the_wrong_node_fail_the_command(topology):
    (failure,) = command.broken({50: look_up(Overlay(topology, 50, rng()), 20, rng())})
    assert "did not end at the closest node" in failure


def test_the_costs_of_a_small_tree(topology):
    overlay = Overlay(topology, 4, rng())
    costs = measure(overlay, [Tree(root=0, members=[0, 2, 3], parents={1: 0, 2: 1, 3: 1})])

    def route(a, b):
        delay, path = dijkstra(topology, overlay.router[a])[overlay.router[b]]
        return delay + overlay.access_ms[a] + overlay.access_ms[b], [("up", a), *path, ("down", b)]

    ours = [route(0, 1)[0] + route(1, member)[0] for member in (2, 3)]
    direct = [route(0, member)[0] for member in (2, 3)]
    assert costs.rad == pytest.approx([sum(ours) / sum(direct)])
    assert costs.rmd == pytest.approx([max(ours) / max(direct)])
    assert (costs.tables.tolist(), costs.entries.tolist()) == ([1, 1, 0, 0], [1, 2, 0, 0])
    crossed = Counter(route(0, 1)[1] + route(1, 2)[1] + route(1, 3)[1])
    assert sorted(costs.stress[costs.stress > 0]) == sorted(crossed.values())
    assert costs.ip_stress[costs.ip_stress > 0].tolist() == [1] * len({*route(0, 2)[1], *route(0, 3)[1]})


def test_the_groups_of_the_published_experiment():
    sizes = group_sizes(100_000)
    assert (len(sizes), sizes[0], sizes[-1]) == (1_500, 100_000, 11)


def test_the_union_of_routes_is_the_tree_that_relays_build_by_messages(topology):
    overlay = Overlay(topology, 40, rng())
    network = JoinedNetwork(overlay)
    network.join_all(rng())
    members = range(0, 40, 2)
    for member in members:
        network.nodes[member].want("orders", network.clock.now / 1_000)
    network.run(1_000)
    trees = {number: node.status()["trees"].get("orders") for number, node in network.nodes.items()}
    parents = {number: int(tree["parent"]) for number, tree in trees.items() if tree and tree["parent"]}
    assert parents == build_tree(overlay, tree_key(ORDER, "orders"), members).parents
    assert len(set(parents.values())) > 1


@pytest.mark.long
def test_the_command_writes_its_data_and_plot(tmp_path):
    outcome = command.run(Request(size=Size.SMOKE, out=tmp_path))
    data, plot = outcome.write()
    assert json.loads(data.read_text())["trees"]["rad_median"] > 1
    assert plot.read_bytes()[:4] == b"\x89PNG"
    assert not outcome.broken
