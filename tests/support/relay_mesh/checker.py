"""Judges a simulation run from the domain's facts and the relays' ids. It shares no logic with the product."""

from relay_mesh.network import WINDOW
from relay_mesh.relays import ORDER

from totalorder.relay.overlay.trees import tree_key


class Violation(Exception):
    pass


def require(condition, message):
    if not condition:
        raise Violation(message)


def check_clients(sim):
    """Every client has received exactly the order restricted to its topics and its filter, to the end."""
    for client in sim.clients:
        ends = [start for start, *_ in client.history[1:]] + [client.position]
        for (start, topics, above, received), end in zip(client.history, ends, strict=True):
            expected = [
                (g, topic, offset, None if amount is None else b'{"amount": %d}' % amount)
                for g, topic, offset, amount in sim.domain.facts
                if start < g <= end and topic in topics and (amount is None or above is None or amount > above)
            ]
            require(received == expected, f"wrong sequence for {topics} after {start}")
            sim.count["deliveries"] += len(received)
    require(all(client.position == sim.domain.g for client in sim.clients), "a client is stuck")
    require(sim.network.fullest <= WINDOW, "a link held more spans than its window")


def check_live(sim):
    """Every live client has its last event, although that has no stamp yet."""
    for client in sim.clients:
        start, topics, above, received = client.history[-1]
        facts = [f for f in sim.domain.facts if f.g > start and f.topic in topics]
        expected = [f.g for f in facts if f.amount is None or above is None or f.amount > above]
        require(not client.live or [g for g, *_ in received] == expected, "a live client waits for the stamps")
        sim.count["live clients that were ahead at the end"] += client.live_position is not None


def closest(relays, tree):
    key = tree_key(ORDER, tree)
    return min(relays, key=lambda relay: min((relay.peer.id - key) % 2**128, (key - relay.peer.id) % 2**128))


def check_leaf_sets(sim):
    """Every leaf set has exactly the adjacent live relays."""
    circle, half = sorted(relay.peer.id for relay in sim.live()), sim.tuning.leaf_size // 2
    require(len(set(circle)) == len(circle), "two live relays have one id")
    for relay in sim.live():
        index = circle.index(relay.peer.id)
        adjacent = {circle[(index + step) % len(circle)] for step in range(-half, half + 1)} - {relay.peer.id}
        require(set(relay.node.pastry.routing.leaves) == adjacent, f"wrong leaf set at {relay.address}")


def check_trees(sim):
    """Only the closest relay reads each tree from Kafka, and the edges are exactly the paths from members to it."""
    live = {relay.address: relay for relay in sim.live()}
    status = {address: relay.node.status()["trees"] for address, relay in live.items()}
    wanted = {(client.session.relay.address, tree) for client in sim.clients for tree in client.view.trees}
    roots = {tree: closest(live.values(), tree).address for _, tree in wanted}
    readers = {(address, tree) for address, relay in live.items() for tree in relay.cursors}
    require(readers == {(root, tree) for tree, root in roots.items()}, f"wrong readers of Kafka: {sorted(readers)}")
    edges, members = set(), set(wanted)
    for address, tree in wanted:
        path = [address]
        while path[-1] != roots[tree]:
            parent = status.get(path[-1], {}).get(tree, {}).get("parent")
            require(parent in live and parent not in path, f"no path from {address} to the root of {tree}")
            edges.add((tree, parent, path[-1]))
            members.add((parent, tree))
            path.append(parent)
        sim.count["deep paths"] += len(path) > 2
    served = {(t, a, child) for a, trees in status.items() for t, each in trees.items() for child in each["children"]}
    require(served == edges, f"wrong children: {sorted(served ^ edges)}")
    rings = {(address, tree) for address, relay in live.items() for tree in relay.rings}
    require(rings == members, f"wrong rings: {sorted(rings ^ members)}")
