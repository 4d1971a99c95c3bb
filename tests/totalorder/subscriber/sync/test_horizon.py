"""A target is reached only after all its events, and always once they are acknowledged."""

import random

import pytest
from live_delivery.domain import LiveSimulation

from totalorder.errors import SettingsError
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.sync import horizon as module
from totalorder.subscriber.sync.horizon import ORDER, Horizon

SOURCES = [Source(topic, "id", number) for topic in "ab" for number in range(2)]


class Run:
    """Logs of wanted events, other records and markers, with a job and an application that lag at random."""

    def __init__(self, seed):
        self.rng, self.horizon = random.Random(seed), Horizon()
        self.horizon.is_used = True
        self.logs = {source: [] for source in SOURCES}
        self.read = dict.fromkeys(SOURCES, 0)
        self.order, self.batch = [], 0
        self.frontier = self.acknowledged = 0
        self.targets = []

    def wanted(self, g):
        return [(source, offset) for source, offset in self.order[:g] if self.logs[source][offset] == "event"]

    def write(self):
        self.logs[self.rng.choice(SOURCES)].append(self.rng.choice(["event", "event", "other", "marker"]))

    def stamp(self):
        ends = {}
        for source in self.rng.sample(SOURCES, 2):
            for offset in range(self.read[source], len(self.logs[source])):
                if self.logs[source][offset] != "marker":
                    self.order.append((source, offset))
                    ends[source] = offset + 1
            self.read[source] = len(self.logs[source])
        if ends:
            self.batch += 1
            self.horizon.stamped(self.batch, len(self.order), ends)

    def deliver(self):
        self.frontier = min(len(self.order), self.frontier + self.rng.randrange(4))
        self.horizon.deliver(self.frontier, len(self.wanted(self.frontier)), {})

    def acknowledge(self):
        self.acknowledged = min(len(self.wanted(self.frontier)), self.acknowledged + self.rng.randrange(3))
        self.horizon.acknowledge(self.acknowledged)

    def search(self):
        source = self.rng.choice(SOURCES)
        if set(self.logs[source][(begin := self.horizon.next_offset(source)) :]) == {"marker"}:
            self.horizon.gap(source, begin, len(self.logs[source]))

    def call(self):
        events = {(at, offset) for at, log in self.logs.items() for offset, kind in enumerate(log) if kind == "event"}
        self.targets.append(({ORDER: 0, **{source: len(log) for source, log in self.logs.items()}}, events))

    def check(self):
        done, pending = set(self.wanted(self.frontier)[: self.acknowledged]), []
        for target, events in self.targets:
            if rest := self.horizon.rest(target, self.horizon.acknowledged):
                pending.append((rest, events))
            else:
                assert events <= done
        self.targets = pending


@pytest.mark.parametrize("most", [2, 256])
def test_targets_end_neither_early_nor_never(monkeypatch, most):
    monkeypatch.setattr(module, "_MAX_QUEUED", most)
    for seed in range(25):
        run = Run(seed)
        healing = [run.stamp, run.deliver, run.acknowledge, run.search]
        for steps, count in (([run.write, run.write, run.call, *healing], 200), (healing, 2_000)):
            for _ in range(count):
                run.rng.choice(steps)()
                run.check()
                if steps is healing and not run.targets:
                    break
        assert not run.targets, seed


def test_a_grant_and_a_retirement_count_only_once_the_order_reaches_them():
    horizon, (old, retired) = Horizon(), SOURCES[1:3]
    horizon.started(7, {old: 100})
    horizon.retired(retired.kafka_topic, 9)
    assert horizon.rest({old: 100}, horizon.delivered) == {ORDER: 7}
    assert horizon.rest({old: 101, retired: 5}, horizon.delivered) == {old: 101, ORDER: 9}
    horizon.deliver(9, 0, {})
    assert not horizon.rest({old: 100, retired: 5}, horizon.delivered)


@pytest.mark.slow
@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
def test_a_subscribers_horizon_never_passes_an_unacknowledged_event(seed, live):
    """The job stops at times, the filter drops every other event, and the subscription starts in the past."""
    rng, sim, written, received, acknowledged = random.Random(seed), LiveSimulation(), [], [], 0

    def write():
        topic, partition, is_wanted = rng.choice("abc"), rng.randrange(2), rng.random() < 0.5
        offset = sim.transport().end_offsets([at := Partition(topic, partition)])[at]
        sim.write(topic, '{"wanted": true}' if is_wanted else "{}", partition=partition)
        written.append((topic, partition, offset, is_wanted and topic != "c"))

    for _ in range(10):
        write()
        sim.tick(1)
    settings = {"live": live, "live_transport": sim.transport(), "initial": "earliest", "save_interval_s": 1}
    subscriber = sim.subscriber("ab", where="wanted = TRUE", **settings)
    tracker = subscriber._source.tracker
    tracker.horizon.is_used = True
    for step in range(200):
        sim.running = step >= 120 or step % 60 < 30
        if step < 120 and rng.random() < 0.4:
            write()
        if (event := subscriber.poll(0.05)) is not None:
            received.append(event)
        if acknowledged < len(received) and rng.random() < 0.5:
            subscriber.ack(received[acknowledged])
            acknowledged += 1
        with subscriber._guard:
            tracker.observe(reads_store=False)
        passed = {(at.topic, at.partition): end for at, end in tracker.horizon.acknowledged.items()}
        pending = [one for one in written if one[2] >= passed.get(one[:2], 0) and one[0] != "c"]
        done = {(event.topic, event.partition, event.offset, True) for event in received[:acknowledged]}
        assert {one for one in written if one[3]} <= done.union(pending)
    assert not pending


@pytest.mark.parametrize("live", [False, True])
def test_a_compacted_event_needs_no_acknowledgement(live):
    sim, at = LiveSimulation(), Partition("a", 0)
    sim.kafka.policies["a"] = "compact"
    sim.subscriber("a").close()
    for value in "123":
        sim.write("a", value, key=b"same")
        sim.tick(1)
    sim.kafka.compact(at)
    subscriber = sim.subscriber("a", live=live, live_transport=sim.transport())
    tracker, event = subscriber._source.tracker, subscriber.poll(60)
    horizon, target = tracker.horizon, {Source("a", event.topic_id, 0): 3}
    assert subscriber.poll(1) is None
    with subscriber._guard:
        tracker.observe(reads_store=False)
    assert horizon.rest(target, horizon.acknowledged)
    subscriber.ack(event)
    with subscriber._guard:
        tracker.observe(reads_store=False)
    assert (event.value, horizon.rest(target, horizon.acknowledged)) == (b"3", {})


@pytest.mark.parametrize(("m", "message"), [(1, "a Kafka client of its own"), (2, "need min_subscriptions = 1")])
def test_sync_is_refused_where_it_cannot_work_and_the_subscriber_continues(m, message):
    subscriber = LiveSimulation(min_subscriptions=m).subscriber("a")
    for call in (subscriber.sync, subscriber.catch_up, lambda: subscriber.caught_up):
        with pytest.raises(SettingsError, match=message):
            call()
    assert subscriber.poll() is None
