"""Joining, trees, repair and replacement, one fault at a time, with the default timeouts on a simulated clock."""

import math

import pytest
from relay_mesh.checker import check_leaf_sets, check_trees, closest
from relay_mesh.simulation import Simulation

from totalorder.relay.overlay.lag import LagMeter
from totalorder.relay.overlay.messages import Join, Want
from totalorder.relay.overlay.tuning import Tuning

DEEP = {"digit_bits": 2, "leaf_size": 4}
"""Small tables, so that few relays make trees with forwarders."""


def mesh(size, topics=("orders", "payments"), seed=1, **tuning):
    """Returns a settled mesh with one client at each relay."""
    sim = Simulation(seed, size, Tuning(**tuning))
    sim.clock.run(2)
    for relay in sim.live():
        sim.add_client(topics, relay=relay)
    sim.clock.run(3)
    check_trees(sim)
    return sim


def tree(relay, name="orders"):
    return relay.node.status()["trees"][name]


def forwarder(sim):
    return max((r for r in sim.live() if tree(r)["parent"]), key=lambda relay: len(tree(relay)["children"]))


def dismiss_clients(sim, relay):
    for client in [client for client in sim.clients if client.session.relay is relay]:
        client.disconnect()
        sim.clients.remove(client)


def seconds_until_current(sim):
    """Publishes a batch now, and returns how long it takes to reach all clients."""
    sim.domain.add_batch()
    start, g = sim.clock.now, sim.domain.g
    while any(client.position < g for client in sim.clients) and sim.clock.now < start + 60:
        sim.clock.run(0.05)
    return sim.clock.now - start


def readers(sim, name="orders"):
    return [relay for relay in sim.live() if name in relay.cursors]


def test_kafka_serves_each_event_once_to_forty_relays():
    sim = mesh(40)
    sim.publishing = False
    sim.clock.run(2)
    sim.count.clear()
    first = len(sim.domain.facts)
    for _ in range(10):
        sim.domain.add_batch()
    sim.check()
    assert sim.count["entries read from Kafka"] == sum(f.topic != "refunds" for f in sim.domain.facts[first:])
    assert sim.count["deep paths"] > 0
    assert sim.count["second roots"] == 0


def test_joins_take_few_hops_and_fill_the_tables_with_near_peers():
    sim = Simulation(2, 60, Tuning(maintain_s=1000))
    sim.clock.run(2)
    check_leaf_sets(sim)
    assert sim.network.sent[Join] <= 3 * 60 * (1 + math.ceil(math.log(60, 16)))  # two seeds, and one repeat
    places = {relay.peer.id: relay.place for relay in sim.live()}
    chosen, average = [], []
    for relay in sim.live():
        for digit in {other >> 124 for other in places} - {relay.peer.id >> 124}:
            distances = [abs(place - relay.place) for other, place in places.items() if other >> 124 == digit]
            chosen.append(abs(places[relay.node.pastry.routing.entry(digit << 124)] - relay.place))
            average.append(sum(distances) / len(distances))
    assert sum(chosen) < 0.7 * sum(average)


def test_the_time_to_open_a_link_does_not_count_as_distance():
    sim = Simulation(1, 1, Tuning(ping_s=1000, peer_timeout_s=2000, maintain_s=1000))
    first, second = sim.live()[0], sim.start_relay()
    second.place, first.send_delay = first.place, 0.2
    sim.clock.run(0.3)
    first.send_delay = 0.0
    sim.clock.run(2)
    assert second.node.status()["mesh"]["peers"][0]["round_trip_ms"] < 10


def test_a_request_stops_at_the_first_relay_in_the_tree():
    sim = mesh(16, **DEEP, refresh_s=1000, child_timeout_s=2000)
    relay = next(r for r in sim.live() if tree(r)["depth"] == 2 and not tree(r)["children"])
    dismiss_clients(sim, relay)
    sim.clock.run(0.5)
    assert "orders" not in relay.rings
    sim.network.sent.clear()
    sim.add_client(("orders",), relay=relay)
    sim.check()
    assert sim.network.sent[Want] == 1


def test_trees_disappear_with_their_last_client():
    sim = mesh(20)
    for relay in sim.live():
        dismiss_clients(sim, relay)
    sim.clock.run(0.5)
    assert [(r.cursors, dict(r.rings), r.node.trees.trees) for r in sim.live()] == [({}, {}, {})] * 20


@pytest.mark.parametrize("victim", ["root", "forwarder"])
@pytest.mark.parametrize(("fault", "limit_s"), [("kill", 1), ("stall", 4)])
def test_a_tree_is_repaired_without_a_replay(victim, fault, limit_s):
    sim = mesh(16, **DEEP)
    relay = closest(sim.live(), "orders") if victim == "root" else forwarder(sim)
    assert tree(relay)["children"]
    dismiss_clients(sim, relay)
    relay.kill(vanish=fault == "stall")
    assert seconds_until_current(sim) < limit_s
    sim.clock.run(8)
    assert sim.check().count["replays"] == 0


@pytest.mark.parametrize("more_follows", [True, False])
def test_a_lost_span_is_requested_again_from_the_same_parent(more_follows):
    sim = mesh(4, topics=("orders",))
    sim.publishing = more_follows
    sim.clock.run(1)
    sim.count.clear()
    sim.network.loss = 1.0
    sim.domain.add_batch()
    readers(sim)[0].poll_kafka()
    sim.clock.run(0.1)
    sim.network.loss, g = 0.0, sim.domain.g
    assert sum(client.position < g for client in sim.clients) == 3
    sim.clock.run(1.2)
    assert all(client.position >= g for client in sim.clients)
    assert sim.check().count["parent chosen"] == 0


def test_a_suspended_relay_does_not_remove_its_peers():
    sim = mesh(5)
    relay = sim.live()[2]
    relay.events.clear()
    relay.stall(20)
    sim.clock.run(30)
    assert [event for _, event, _ in relay.events if event == "relay lost"] == []
    sim.check()


def test_an_overload_of_all_relays_changes_no_tree():
    sim = mesh(8)
    for relay in sim.live():
        relay.tick_delay = 1.0
    sim.clock.run(3)
    sim.count.clear()
    for relay in sim.live():
        relay.send_delay = 4.0
    sim.clock.run(30)
    assert [name for name in sim.count if name.startswith(("relay lost", "parent", "reading"))] == []
    for relay in sim.live():
        relay.send_delay = relay.tick_delay = 0.0
    sim.clock.run(20)
    victim = closest(sim.live(), "orders")
    dismiss_clients(sim, victim)
    victim.kill(vanish=True)
    assert seconds_until_current(sim) < 4


def test_a_new_root_takes_over_without_a_pause():
    sim = mesh(6)
    old = closest(sim.live(), "orders")
    new = sim.start_relay(node_id=old.node.trees.trees["orders"].key)
    new.kafka_up = False  # its Reader takes a while to start
    sim.clock.run(1.5)
    assert readers(sim) == [old, new]
    assert seconds_until_current(sim) < 0.5
    new.kafka_up = True
    sim.clock.run(3)
    assert readers(sim) == [new]
    sim.check()


@pytest.mark.parametrize(("setting", "value", "normal"), [("kafka_delay", 20.0, 0.0), ("kafka_up", False, True)])
def test_children_leave_a_root_that_is_slow_or_cut_off_from_kafka_and_return(setting, value, normal):
    sim = mesh(8)
    root = closest(sim.live(), "orders")
    assert root is not closest(sim.live(), "payments")
    dismiss_clients(sim, root)
    setattr(root, setting, value)
    sim.clock.run(10)
    assert seconds_until_current(sim) < 0.5
    assert len([relay for relay in readers(sim) if relay is not root]) == 1
    sim.clock.run(30)  # the children try the root again, and keep their present parent meanwhile
    assert seconds_until_current(sim) < 0.5
    setattr(root, setting, normal)
    sim.clock.run(40)
    sim.check()


def test_a_relay_reads_kafka_itself_while_no_peer_can():
    sim = mesh(6)
    for relay in sim.live():
        relay.kafka_up = False
    lucky = next(relay for relay in sim.live() if not relay.cursors)
    lucky.kafka_up = True
    sim.clock.run(7)
    g = sim.domain.g
    sim.clock.run(0.5)
    assert next(client for client in sim.clients if client.session.relay is lucky).position >= g
    for relay in sim.live():
        relay.kafka_up = True
    sim.clock.run(40)
    sim.check()


def test_a_relay_reads_kafka_itself_when_two_parents_in_turn_are_stuck():
    sim = mesh(8)
    first = closest(sim.live(), "orders")
    second = closest([relay for relay in sim.live() if relay is not first], "orders")
    assert closest(sim.live(), "payments") not in (first, second)
    for relay in (first, second):
        relay.kafka_delay = 1000.0
        dismiss_clients(sim, relay)
    sim.clock.run(20)
    assert sim.count["reading Kafka: slow"] > 0
    assert seconds_until_current(sim) < 0.5


def test_a_relay_whose_seed_is_down_works_alone_and_joins_later():
    sim = mesh(3)
    late = sim.start_relay(seeds=["relay-4"])
    sim.add_client(("orders",), relay=late)
    sim.clock.run(4)
    assert late in readers(sim)
    assert seconds_until_current(sim) < 0.5
    sim.start_relay(seeds=["relay-0"])
    sim.clock.run(6)
    sim.check()


@pytest.mark.parametrize("state", ["dead", "stalled", "slow"])
def test_a_replacement_takes_over_the_children_and_gets_history_from_the_parent(state):
    sim = mesh(16, **DEEP)
    old = forwarder(sim)
    children, low = tree(old)["children"], old.rings["orders"].low
    dismiss_clients(sim, old)
    {"dead": lambda: old.kill(vanish=True), "stalled": lambda: old.stall(10), "slow": lambda: None}[state]()
    old.send_delay = 1.5
    new = sim.start_relay(node_id=old.peer.id, seeds=[tree(old)["parent"]])
    new.place = old.place
    assert seconds_until_current(sim) < 1
    sim.clock.run(1)
    assert set(children) <= set(tree(new)["children"])
    assert new.rings["orders"].low == low
    assert "orders" not in new.cursors
    sim.clock.run(20)
    assert not old.up
    sim.check()


def test_a_relay_that_started_earlier_cannot_replace_a_later_one():
    sim = mesh(4)
    holder = sim.live()[2]
    sim.started, everyone = [], sim.started  # the incarnation is the number of earlier relays
    intruder = sim.start_relay(node_id=holder.peer.id, address="intruder", seeds=["relay-0"])
    sim.started += everyone
    sim.clock.run(2)
    assert intruder.node.replaced_by == holder.peer
    assert holder.up
    sim.check()


def test_a_child_without_a_ring_gets_limited_history():
    sim = mesh(2, history_bytes=4000)
    sim.clock.run(30)
    late = sim.start_relay(node_id=sim.live()[0].node.trees.trees["orders"].key ^ 1 << 127)
    sim.add_client(("orders",), relay=late)
    sim.publishing = False
    sim.clock.run(1)
    assert 3000 < late.rings["orders"].size < 6000 < sim.live()[0].rings["orders"].size


def test_a_relay_joins_a_limited_number_of_trees_for_its_children():
    sim = mesh(2, max_trees=3)
    first, second = sim.live()
    for name in ("refunds", "idle", "*"):
        first.node.receive(second.peer, Want(name, None), sim.clock.now)
    assert list(first.node.trees.trees) == ["orders", "payments", "refunds"]


def test_lag_counts_from_the_first_report_of_a_later_position():
    meter = LagMeter()
    for now, position in [(1, 10), (2, 10), (3, 20), (4, 15)]:
        meter.observe(position)
        meter.sample(now)
    assert [meter.lag(high, 5) for high in (9, 10, 19, 20)] == [4, 2, 2, 0]
