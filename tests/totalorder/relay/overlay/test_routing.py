"""Routing tables and leaf sets, compared with a search of all nodes."""

import math
import random

import pytest

from totalorder.relay.overlay.ids import ID_SPACE, format_id, hash_id, remoteness
from totalorder.relay.overlay.routing import RoutingState


def closest(ids, key):
    return min(ids, key=lambda node: min((node - key) % ID_SPACE, (key - node) % ID_SPACE))


def overlay(rng, size, known=1.0, **shape):
    places = {rng.getrandbits(128): rng.random() for _ in range(size)}
    nodes = {node: RoutingState(node, **shape) for node in places}
    for node, state in nodes.items():
        state.fill((peer, abs(places[peer] - places[node])) for peer in places if rng.random() < known)
    return nodes, places


def route(nodes, start, key, avoid=()):
    path = [start]
    while (hop := nodes[path[-1]].next_hop(key, avoid)) != path[-1]:
        assert hop not in path
        path.append(hop)
    return path


def test_hashed_ids_are_stable_and_separate_their_parts():
    assert hash_id("ab", "c") != hash_id("a", "bc")
    assert format_id(hash_id("shop", "orders")) == "d9a47b8e0ac07193cc7d322f7490ff42"


def test_nodes_at_equal_distance_do_not_tie():
    assert remoteness(3, 1) < remoteness(ID_SPACE - 1, 1) < remoteness(4, 1)


@pytest.mark.parametrize("size", [1, 2, 16, 17, 18, 200])
def test_routes_end_at_the_closest_node_in_few_hops(size):
    rng = random.Random(size)
    nodes, _ = overlay(rng, size)
    hops = []
    for key in [rng.getrandbits(128) for _ in range(200)] + [0, ID_SPACE - 1, *nodes]:
        path = route(nodes, rng.choice(list(nodes)), key)
        assert path[-1] == closest(nodes, key)
        hops.append(len(path) - 1)
    assert sum(hops) / len(hops) <= math.ceil(math.log(size, 16))
    assert size > 16 or max(hops) <= 1


def test_the_leaf_set_has_the_adjacent_ids_and_the_table_the_nearest_peers():
    nodes, places = overlay(random.Random(1), 80)
    circle = sorted(nodes)
    for index, node in enumerate(circle):
        assert nodes[node].leaves == [circle[(index + step) % 80] for step in [*range(1, 9), *range(-8, 0)]]
        for digit in set("0123456789abcdef") - {format_id(node)[0]}:
            fitting = [peer for peer in circle if format_id(peer)[0] == digit]
            nearest = min(fitting, key=lambda peer: abs(places[peer] - places[node]), default=None)
            assert nodes[node].entry(int(digit, 16) << 124) == nearest


def test_an_entry_is_replaced_only_by_a_peer_that_is_nearer_by_the_margin():
    state, first, second = RoutingState(0), 5 << 124, (5 << 124) + 1
    state.add(first, 10)
    state.add(second, 9, margin=2)
    assert state.entry(first) == first
    state.add(second, 7, margin=2)
    assert state.entry(first) == second
    state.remove(second)
    assert (state.entry(first), state.peers()) == (None, [first])


def test_routes_go_around_an_avoided_root():
    rng = random.Random(2)
    nodes, _ = overlay(rng, 60)
    for _ in range(200):
        key = rng.getrandbits(128)
        root = closest(nodes, key)
        others = [node for node in nodes if node != root]
        path = route(nodes, rng.choice(others), key, {root})
        assert root not in path
        assert path[-1] == closest(others, key)


def test_routes_have_no_cycle_when_nodes_know_random_peers():
    rng = random.Random(3)
    nodes, _ = overlay(rng, 60, known=0.15, digit_bits=2, leaf_size=2)
    for _ in range(2000):
        key = rng.getrandbits(128)
        ranks = [remoteness(node, key) for node in route(nodes, rng.choice(list(nodes)), key)]
        assert ranks == sorted(ranks, reverse=True)
