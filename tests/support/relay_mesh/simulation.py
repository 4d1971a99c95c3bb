"""A seeded simulation of a whole mesh: a domain, relays, clients and faults."""

import random
from collections import Counter

from relay_mesh.checker import Violation, check_clients, check_leaf_sets, check_live, check_trees
from relay_mesh.domain import TOPICS, Domain
from relay_mesh.network import Clock, Network
from relay_mesh.relays import Client, Relay

from totalorder.relay.core.errors import Refusal
from totalorder.relay.core.lanes import LossInLead
from totalorder.relay.overlay.tuning import Tuning

STAMP_DELAY_S = 1.0


class Simulation:
    """A mesh without faults. Tests add clients and faults themselves, or call `run_with_faults`."""

    def __init__(self, seed, relays, tuning=None, *, ring_bytes=10**9, one_tree=False, live_share=0):
        """`live_share` is the share of the relays that run with --live."""
        self.rng, self.clock, self.count = random.Random(seed), Clock(), Counter()
        self.tuning, self.ring_bytes, self.one_tree = tuning or Tuning(), ring_bytes, one_tree
        self.live_share, self.lane_events = live_share, self.rng.choice((5, 10**6)) if 0 < live_share < 1 else 10**6
        self.network = Network(self.clock, self.rng)
        self.domain = Domain(self.clock, self.rng, STAMP_DELAY_S if live_share else 0.0)
        self.started, self.clients, self.publishing = [], [], True
        for _ in range(relays):
            self.start_relay()
            self.clock.run(self.rng.uniform(0, 0.1))
        self._batch()

    def live(self):
        return [relay for relay in self.started if relay.up]

    def start_relay(self, *, node_id=None, address=None, seeds=None):
        if seeds is None:
            seeds = [self.rng.choice(self.live()).address, "relay-0"] if self.started else []
        address = address or f"relay-{len(self.started)}"
        relay = Relay(self, self.rng.getrandbits(128) if node_id is None else node_id, address, seeds)
        self.network.relays[address] = relay
        self.started.append(relay)
        return relay

    def add_client(self, topics, above=None, relay=None):
        live = bool(self.live_share) and self.rng.random() < 0.75
        self.clients.append(Client(self, topics, above, relay, live=live))
        return self.clients[-1]

    def _batch(self):
        if self.publishing:
            self.domain.add_batch()
            for relay in self.started:
                if relay.cursors:
                    relay.later(0.01, relay.poll_kafka)
            self.clock.after(self.rng.uniform(0.1, 0.7), self._batch)

    def check(self):
        """Stops publishing, lets the last batch arrive and runs all checks."""
        self.publishing = False
        self.clock.run(1.5)
        check_clients(self)
        check_leaf_sets(self)
        check_trees(self)
        return self


class Faults:
    """Each method without an underscore is a fault. A fault that lasts is undone after `seconds`."""

    def __init__(self, sim):
        self._sim, self._rng = sim, sim.rng

    def _set(self, target, name, value, normal, seconds):
        setattr(target, name, value)
        self._sim.clock.after(seconds, setattr, target, name, normal)

    def _kill(self, relay, *, vanish=False):
        # The first relay stays, as the seed that every relay knows. `restart` covers its death.
        if relay.address != "relay-0":
            relay.kill(vanish=vanish)

    def kill(self, relay, seconds):
        self._kill(relay)

    def vanish(self, relay, seconds):
        self._kill(relay, vanish=True)

    def restart(self, relay, seconds):
        relay.kill(vanish=self._rng.random() < 0.3)
        self._sim.start_relay(address=relay.address, seeds=["relay-0"])

    def join(self, relay, seconds):
        self._sim.start_relay()

    def replace_dead(self, relay, seconds):
        if relay.address != "relay-0":
            relay.kill(vanish=self._rng.random() < 0.5)
            self._sim.start_relay(node_id=relay.peer.id)

    def replace_slow(self, relay, seconds):
        if relay.address != "relay-0":
            self.slow_links(relay, seconds)
            self._sim.start_relay(node_id=relay.peer.id)

    def stall(self, relay, seconds):
        relay.stall(seconds)

    def partition(self, relay, seconds, *, both_ways=True):
        network = self._sim.network
        inside = {relay.address} | {other.address for other in self._sim.live() if self._rng.random() < 0.3}
        outside = set(network.relays) - inside
        for cut in [(inside, outside), (outside, inside)][: 1 + both_ways]:
            network.cuts.append(cut)
            self._sim.clock.after(seconds, network.cuts.remove, cut)

    def one_way_partition(self, relay, seconds):
        self.partition(relay, seconds, both_ways=False)

    def reset_links(self, relay, seconds):
        self._sim.network.close_links_to(relay.address)

    def lose_messages(self, relay, seconds):
        self._set(self._sim.network, "loss", 0.15, 0.0, seconds)

    def slow_links(self, relay, seconds):
        self._set(relay, "send_delay", self._rng.uniform(0.5, 2.5), 0.0, seconds)

    def overload(self, relay, seconds):
        self._set(relay, "tick_delay", 1.0, 0.0, seconds)
        self._set(relay, "send_delay", 1.0, 0.0, seconds)

    def slow_kafka(self, relay, seconds):
        self._set(self._a_root(relay), "kafka_delay", 6.0, 0.0, seconds)

    def kafka_outage(self, relay, seconds):
        for each in self._sim.live() if self._rng.random() < 0.3 else [self._a_root(relay)]:
            self._set(each, "kafka_up", False, True, seconds)

    def kill_root(self, relay, seconds):
        self._kill(self._a_root(relay))

    def slow_client(self, relay, seconds):
        self._set(self._rng.choice(self._sim.clients), "delay", 2.0, 0.0, seconds)

    def change_subscription(self, relay, seconds):
        self._rng.choice(self._sim.clients).subscribe(*_subscription(self._rng))

    def _a_root(self, default):
        return self._rng.choice([relay for relay in self._sim.live() if relay.cursors] or [default])


FAULTS = [name for name in vars(Faults) if not name.startswith("_")]
FAULTS_S, LONGEST_FAULT_S, SETTLE_S = 12.0, 8.0, 60


def _subscription(rng):
    return tuple(sorted(rng.sample(TOPICS, rng.randint(1, 3)))), rng.choice((None, None, 50, 90))


def run_with_faults(seed, *, live=False):
    """Runs one seed and returns what happened. Raises `Violation` if a check fails.

    With `live`, most clients are live, and either all relays or most of them.
    """
    try:
        return _run_with_faults(seed, live)
    except (Refusal, LossInLead) as error:
        raise Violation(f"a client was refused: {error!r}") from error


def _run_with_faults(seed, live):
    rng = random.Random(seed)
    # Small tables give deep trees with few relays, and small rings and pages reach their limits.
    tuning = Tuning(
        digit_bits=rng.choice((1, 2, 4)),
        leaf_size=rng.choice((2, 4, 4, 16)),
        maintain_s=3.0,
        avoid_s=6.0,
        page_bytes=rng.choice((1000, 10**6)),
        history_bytes=rng.choice((3000, 10**6)),
    )
    sim = Simulation(
        seed,
        rng.randint(4, 14),
        tuning,
        ring_bytes=rng.choice((12_000, 10**6)),
        one_tree=rng.random() < 0.15,
        live_share=rng.choice((0.7, 1)) if live else 0,
    )
    faults = Faults(sim)
    for _ in range(8):
        sim.add_client(*_subscription(rng))

    def inject(name):
        if len(sim.live()) > 2:
            sim.count[name] += 1
            getattr(faults, name)(rng.choice(sim.live()), rng.uniform(0.5, LONGEST_FAULT_S))

    def run_one_second(*, impatient):
        sim.clock.run(1)
        for client in sim.clients:
            if not client.session.relay.up or (impatient and sim.clock.now - client.moved_at > 6):
                sim.count["resumes"] += 1
                client.connect()

    for name in rng.choices(FAULTS, k=14):
        sim.clock.after(rng.uniform(0, FAULTS_S), inject, name)
    for _ in range(int(FAULTS_S + LONGEST_FAULT_S)):
        run_one_second(impatient=True)
    # From here on a client stays with a live relay, so the mesh has to repair itself.
    for _ in range(SETTLE_S):
        run_one_second(impatient=False)
        if _is_repaired(sim):
            break
    else:
        check_leaf_sets(sim)
        check_trees(sim)
    sim.publishing = False
    for _ in range(SETTLE_S):
        run_one_second(impatient=False)
        if _is_repaired(sim) and all(client.position == sim.domain.g for client in sim.clients):
            break
    check_clients(sim)
    check_leaf_sets(sim)
    check_trees(sim)
    if sim.live_share == 1:
        sim.clock.run(3)  # A tail that was dropped is requested again within this time.
        sim.domain.add_batch(is_plain=True)
        sim.clock.run(0.9 * STAMP_DELAY_S)
        check_live(sim)
    return sim.count


def _is_repaired(sim):
    try:
        check_leaf_sets(sim)
        check_trees(sim)
    except Violation:
        return False
    return True
