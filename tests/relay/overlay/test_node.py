"""Joining, trees, repair and replacement, one fault at a time, with the default timeouts on a simulated clock."""

import math

import pytest
from relay_mesh.checker import check_leaf_sets, check_trees, closest
from relay_mesh.world import World

from totalorder.relay.overlay.lag import LagMeter
from totalorder.relay.overlay.messages import Join, Want
from totalorder.relay.overlay.tuning import Tuning

DEEP = {"digit_bits": 2, "leaf_size": 4}
"""Small tables, so that few relays make trees with forwarders."""


def mesh(size, topics=("orders", "payments"), seed=1, **tuning):
    """Returns a settled mesh with one client at each relay."""
    world = World(seed, size, Tuning(**tuning))
    world.clock.run(2)
    for relay in world.live():
        world.add_client(topics, relay=relay)
    world.clock.run(3)
    check_trees(world)
    return world


def tree(relay, name="orders"):
    return relay.node.status()["trees"][name]


def forwarder(world):
    return max((r for r in world.live() if tree(r)["parent"]), key=lambda relay: len(tree(relay)["children"]))


def dismiss_clients(world, relay):
    for client in [client for client in world.clients if client.session.relay is relay]:
        client.disconnect()
        world.clients.remove(client)


def seconds_until_current(world):
    """Publishes a batch now, and returns how long it takes to reach all clients."""
    world.domain.add_batch()
    start, g = world.clock.now, world.domain.g
    while any(client.position < g for client in world.clients) and world.clock.now < start + 60:
        world.clock.run(0.05)
    return world.clock.now - start


def readers(world, name="orders"):
    return [relay for relay in world.live() if name in relay.cursors]


def test_kafka_serves_each_event_once_to_forty_relays():
    world = mesh(40)
    world.publishing = False
    world.clock.run(2)
    world.count.clear()
    first = len(world.domain.facts)
    for _ in range(10):
        world.domain.add_batch()
    world.check()
    assert world.count["entries read from Kafka"] == sum(f.topic != "refunds" for f in world.domain.facts[first:])
    assert world.count["deep paths"] > 0
    assert world.count["second roots"] == 0


def test_joins_take_few_hops_and_fill_the_tables_with_near_peers():
    world = World(2, 60, Tuning(maintain_s=1000))
    world.clock.run(2)
    check_leaf_sets(world)
    assert world.network.sent[Join] <= 3 * 60 * (1 + math.ceil(math.log(60, 16)))  # two seeds, and one repeat
    places = {relay.peer.id: relay.place for relay in world.live()}
    chosen, average = [], []
    for relay in world.live():
        for digit in {other >> 124 for other in places} - {relay.peer.id >> 124}:
            distances = [abs(place - relay.place) for other, place in places.items() if other >> 124 == digit]
            chosen.append(abs(places[relay.node.pastry.routing.entry(digit << 124)] - relay.place))
            average.append(sum(distances) / len(distances))
    assert sum(chosen) < 0.7 * sum(average)


def test_the_time_to_open_a_link_does_not_count_as_distance():
    world = World(1, 1, Tuning(ping_s=1000, peer_timeout_s=2000, maintain_s=1000))
    first, second = world.live()[0], world.start_relay()
    second.place, first.send_delay = first.place, 0.2
    world.clock.run(0.3)
    first.send_delay = 0.0
    world.clock.run(2)
    assert second.node.status()["mesh"]["peers"][0]["round_trip_ms"] < 10


def test_a_request_stops_at_the_first_relay_in_the_tree():
    world = mesh(16, **DEEP, refresh_s=1000, child_timeout_s=2000)
    relay = next(r for r in world.live() if tree(r)["depth"] == 2 and not tree(r)["children"])
    dismiss_clients(world, relay)
    world.clock.run(0.5)
    assert "orders" not in relay.rings
    world.network.sent.clear()
    world.add_client(("orders",), relay=relay)
    world.check()
    assert world.network.sent[Want] == 1


def test_trees_disappear_with_their_last_client():
    world = mesh(20)
    for relay in world.live():
        dismiss_clients(world, relay)
    world.clock.run(0.5)
    assert [(r.cursors, dict(r.rings), r.node.trees.trees) for r in world.live()] == [({}, {}, {})] * 20


@pytest.mark.parametrize("victim", ["root", "forwarder"])
@pytest.mark.parametrize(("fault", "limit_s"), [("kill", 1), ("stall", 4)])
def test_a_tree_is_repaired_without_a_replay(victim, fault, limit_s):
    world = mesh(16, **DEEP)
    relay = closest(world.live(), "orders") if victim == "root" else forwarder(world)
    assert tree(relay)["children"]
    dismiss_clients(world, relay)
    relay.kill(vanish=fault == "stall")
    assert seconds_until_current(world) < limit_s
    world.clock.run(8)
    assert world.check().count["replays"] == 0


@pytest.mark.parametrize("more_follows", [True, False])
def test_a_lost_span_is_requested_again_from_the_same_parent(more_follows):
    world = mesh(4, topics=("orders",))
    world.publishing = more_follows
    world.clock.run(1)
    world.count.clear()
    world.network.loss = 1.0
    world.domain.add_batch()
    readers(world)[0].poll_kafka()
    world.clock.run(0.1)
    world.network.loss, g = 0.0, world.domain.g
    assert sum(client.position < g for client in world.clients) == 3
    world.clock.run(1.2)
    assert all(client.position >= g for client in world.clients)
    assert world.check().count["parent chosen"] == 0


def test_a_suspended_relay_does_not_remove_its_peers():
    world = mesh(5)
    relay = world.live()[2]
    relay.events.clear()
    relay.stall(20)
    world.clock.run(30)
    assert [event for _, event, _ in relay.events if event == "relay lost"] == []
    world.check()


def test_an_overload_of_all_relays_changes_no_tree():
    world = mesh(8)
    for relay in world.live():
        relay.tick_delay = 1.0
    world.clock.run(3)
    world.count.clear()
    for relay in world.live():
        relay.send_delay = 4.0
    world.clock.run(30)
    assert [name for name in world.count if name.startswith(("relay lost", "parent", "reading"))] == []
    for relay in world.live():
        relay.send_delay = relay.tick_delay = 0.0
    world.clock.run(20)
    victim = closest(world.live(), "orders")
    dismiss_clients(world, victim)
    victim.kill(vanish=True)
    assert seconds_until_current(world) < 4


def test_a_new_root_takes_over_without_a_pause():
    world = mesh(6)
    old = closest(world.live(), "orders")
    new = world.start_relay(node_id=old.node.trees.trees["orders"].key)
    new.kafka_up = False  # its Reader takes a while to start
    world.clock.run(1.5)
    assert readers(world) == [old, new]
    assert seconds_until_current(world) < 0.5
    new.kafka_up = True
    world.clock.run(3)
    assert readers(world) == [new]
    world.check()


@pytest.mark.parametrize(("setting", "value", "normal"), [("kafka_delay", 20.0, 0.0), ("kafka_up", False, True)])
def test_children_leave_a_root_that_is_slow_or_cut_off_from_kafka_and_return(setting, value, normal):
    world = mesh(8)
    root = closest(world.live(), "orders")
    assert root is not closest(world.live(), "payments")
    dismiss_clients(world, root)
    setattr(root, setting, value)
    world.clock.run(10)
    assert seconds_until_current(world) < 0.5
    assert len([relay for relay in readers(world) if relay is not root]) == 1
    world.clock.run(30)  # the children try the root again, and keep their present parent meanwhile
    assert seconds_until_current(world) < 0.5
    setattr(root, setting, normal)
    world.clock.run(40)
    world.check()


def test_a_relay_reads_kafka_itself_while_no_peer_can():
    world = mesh(6)
    for relay in world.live():
        relay.kafka_up = False
    lucky = next(relay for relay in world.live() if not relay.cursors)
    lucky.kafka_up = True
    world.clock.run(7)
    g = world.domain.g
    world.clock.run(0.5)
    assert next(client for client in world.clients if client.session.relay is lucky).position >= g
    for relay in world.live():
        relay.kafka_up = True
    world.clock.run(40)
    world.check()


def test_a_relay_reads_kafka_itself_when_two_parents_in_turn_are_stuck():
    world = mesh(8)
    first = closest(world.live(), "orders")
    second = closest([relay for relay in world.live() if relay is not first], "orders")
    assert closest(world.live(), "payments") not in (first, second)
    for relay in (first, second):
        relay.kafka_delay = 1000.0
        dismiss_clients(world, relay)
    world.clock.run(20)
    assert world.count["reading Kafka: slow"] > 0
    assert seconds_until_current(world) < 0.5


def test_a_relay_whose_seed_is_down_works_alone_and_joins_later():
    world = mesh(3)
    late = world.start_relay(seeds=["relay-4"])
    world.add_client(("orders",), relay=late)
    world.clock.run(4)
    assert late in readers(world)
    assert seconds_until_current(world) < 0.5
    world.start_relay(seeds=["relay-0"])
    world.clock.run(6)
    world.check()


@pytest.mark.parametrize("state", ["dead", "stalled", "slow"])
def test_a_replacement_takes_over_the_children_and_gets_history_from_the_parent(state):
    world = mesh(16, **DEEP)
    old = forwarder(world)
    children, low = tree(old)["children"], old.rings["orders"].low
    dismiss_clients(world, old)
    {"dead": lambda: old.kill(vanish=True), "stalled": lambda: old.stall(10), "slow": lambda: None}[state]()
    old.send_delay = 1.5
    new = world.start_relay(node_id=old.peer.id, seeds=[tree(old)["parent"]])
    new.place = old.place
    assert seconds_until_current(world) < 1
    world.clock.run(1)
    assert set(children) <= set(tree(new)["children"])
    assert new.rings["orders"].low == low
    assert "orders" not in new.cursors
    world.clock.run(20)
    assert not old.up
    world.check()


def test_a_relay_that_started_earlier_cannot_replace_a_later_one():
    world = mesh(4)
    holder = world.live()[2]
    world.started, everyone = [], world.started  # the incarnation is the number of earlier relays
    intruder = world.start_relay(node_id=holder.peer.id, address="intruder", seeds=["relay-0"])
    world.started += everyone
    world.clock.run(2)
    assert intruder.node.replaced_by == holder.peer
    assert holder.up
    world.check()


def test_a_child_without_a_ring_gets_limited_history():
    world = mesh(2, history_bytes=4000)
    world.clock.run(30)
    late = world.start_relay(node_id=world.live()[0].node.trees.trees["orders"].key ^ 1 << 127)
    world.add_client(("orders",), relay=late)
    world.publishing = False
    world.clock.run(1)
    assert 3000 < late.rings["orders"].size < 6000 < world.live()[0].rings["orders"].size


def test_a_relay_joins_a_limited_number_of_trees_for_its_children():
    world = mesh(2, max_trees=3)
    first, second = world.live()
    for name in ("refunds", "idle", "*"):
        first.node.receive(second.peer, Want(name, None), world.clock.now)
    assert list(first.node.trees.trees) == ["orders", "payments", "refunds"]


def test_lag_counts_from_the_first_report_of_a_later_position():
    meter = LagMeter()
    for now, position in [(1, 10), (2, 10), (3, 20), (4, 15)]:
        meter.observe(position)
        meter.sample(now)
    assert [meter.lag(high, 5) for high in (9, 10, 19, 20)] == [4, 2, 2, 0]
