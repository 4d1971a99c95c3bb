"""With the job down, live delivery continues through large samples, transactions and other topics' retirements."""

import random

import pytest
from live_delivery.domain import CutSimulation, LiveSimulation, drain, values

from totalorder.errors import SequencerUnavailable
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Retire, encode_request
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.live.ordering import run_builder
from totalorder.testing.kafka import SimTransport

A0, CONTROL = Partition("a", 0), Partition("d.control", 0)


@pytest.fixture
def sim():
    made = LiveSimulation()
    made.has_standby = made.sequencer.divides = True
    made.sequencer.time_ms += 10_000
    return made


def retire(sim, topic):
    request = Retire(id="operator", nonce="n", topic=topic, topic_id=sim.kafka.ids[topic], seen={})
    sim.kafka.append(CONTROL, value=encode_request(request))


def write_slice(sim, rng, count=150):
    """Write events with many equal and decreasing timestamps, and some markers. Return the number of the events."""
    for number in range(count):
        topic = rng.choice("aab")
        partition = rng.randrange(sim.kafka.topics[topic])
        sim.write(topic, f"{sim.kafka.moment:0200}", partition=partition, time_ms=number // 10 + rng.randrange(3))
        if rng.random() < 0.05:
            sim.kafka.skip(Partition(topic, partition))
    return count


def test_a_pause_in_sampling_keeps_causes_before_their_effects(sim):
    subscriber, written = sim.live("ab"), []
    sim.running = False
    for time_ms in range(3 * sim.sequencer.backlog_above):
        sim.write("c", "neighbour", time_ms=time_ms)
        if time_ms % 50 == 0:
            written.append(f"{time_ms}")
            sim.write("ba"[len(written) % 2], written[-1], time_ms=time_ms)
    assert values(drain(subscriber)) == written == sim.stamped_values()
    assert drain(subscriber) == []


def test_a_neighbours_history_remains_a_backlog_that_others_pass(sim):
    sim.sequencer.backlog_above = 10
    subscriber, neighbour = sim.live("a"), sim.live("c", id="neighbour")
    sim.running = False
    for time_ms in range(1_000):
        sim.write("c", "old", time_ms=time_ms)
    sim.write("a", "new", time_ms=1_000)
    assert (values(drain(subscriber)), drain(neighbour)) == (["new"], [])
    sim.running = True
    assert len(drain(neighbour)) == 1_000


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("limit", ["bytes", "offsets"])
def test_a_slice_beyond_the_buffers_has_the_order_and_the_keys_of_its_stamps(sim, monkeypatch, limit, seed):
    rng = random.Random(seed)
    whole = sim.reader("ab", start="now")
    assert whole.poll(1) is None
    transport = SimTransport(sim.kafka, rng, sim.tick, most=rng.choice([2, 9]), fair=rng.random() < 0.5)
    subscriber = sim.live(live_transport=transport, max_buffered=8 if limit == "offsets" else 1_000)
    sim.running = False
    count = write_slice(sim, rng)
    expected = drain(whole)

    monkeypatch.setattr(budget, "BUFFER_BYTES", rng.choice([1, 4_000, 8_000]) if limit == "bytes" else 1 << 30)
    monkeypatch.setattr(run_builder, "MAX_ORDERED", 1_000 if limit == "bytes" else 20)
    events, buffers, most = [], subscriber._source._live.machine.buffers, 0
    while len(events) < count and (event := subscriber.poll(60)):
        events.append(event)
        most = max(most, buffers.count(without=()))
    assert [event.position.key for event in events] == [event.position.key for event in expected]
    assert most < count / 2
    assert values(events) == sim.stamped_values()
    assert (drain(subscriber), subscriber.metrics().unconfirmed) == ([], 0)


def test_a_barrier_stops_a_large_slice_before_its_first_part(sim, monkeypatch):
    monkeypatch.setattr(run_builder, "MAX_ORDERED", 20)
    subscriber = sim.live(live_transport=SimTransport(sim.kafka, sim.rng, sim.tick, most=2, fair=True))
    sim.running = False
    write_slice(sim, random.Random(1))
    for topic in "cccccca":
        retire(sim, topic)
    assert drain(subscriber) == []
    sim.running = True
    assert values(drain(subscriber)) == sim.stamped_values()


def test_the_stamps_take_over_within_a_large_slice(sim, monkeypatch):
    monkeypatch.setattr(run_builder, "MAX_ORDERED", 20)
    transport = SimTransport(sim.kafka, sim.rng, sim.tick, most=2, fair=True)
    subscriber = sim.live(live_transport=transport, max_buffered=8)
    sim.running = False
    write_slice(sim, random.Random(1))
    events = [subscriber.poll(5) for _ in range(40)]
    expected = sim.stamped_values()
    assert values(events + drain(subscriber)) == expected


def test_max_wait_ms_applies_to_each_part(monkeypatch):
    monkeypatch.setattr(run_builder, "MAX_ORDERED", 20)
    sim = CutSimulation()
    subscriber = sim.live(max_wait_ms=500, max_buffered=8)
    sim.running, sim.unavailable = False, {("b", 0)}
    count = write_slice(sim, random.Random(1))
    late = {record.value.decode() for record in sim.kafka.ever(Partition("b", 0))}
    early = [subscriber.poll(5), *drain(subscriber)]
    sim.unavailable = set()
    rest = drain(subscriber)

    assert (len(early), {event.tag for event in early}) == (count - len(late), {None})
    assert (set(values(rest)), {event.tag for event in rest}) == (late, {"out_of_order"})
    assert values(early) == [value for value in sim.stamped_values() if value not in late]


def test_transactions_in_a_compacted_topic_do_not_wait(sim):
    sim.kafka.policies["a"] = "compact"
    subscriber = sim.live()
    sim.running = False
    for value in ("committed", "aborted", "committed too"):
        sim.kafka.hold(A0)
        sim.write("a", value)
        sim.kafka.release(A0, lambda record: record.value == b"aborted")
    assert values(drain(subscriber)) == ["committed", "committed too"] == sim.stamped_values()


def test_another_topics_retirement_stops_neither_delivery_nor_a_restart(sim):
    first, neighbour = sim.live("a"), sim.live("c", id="neighbour")
    sim.running = False
    retire(sim, "c")
    sim.tick(1)
    sim.write("c", "retired")
    sim.write("a", "1")
    assert (values(drain(first, ack=True)), drain(neighbour)) == (["1"], [])
    first.close()

    second = sim.live("a")
    sim.write("a", "2")
    assert values(drain(second)) == ["2"]
    with pytest.raises(SequencerUnavailable):
        sim.live("c", id="neighbour")
    assert sim.stamped_values("ac") == ["1", "2"]


def test_a_position_between_events_never_names_a_record_that_a_retirement_leaves_unstamped(sim):
    reader = sim.reader("b", start="now")
    assert reader.poll(1) is None
    sim.running = False
    retire(sim, "a")
    for topic, value in (("b", "1"), ("b", "2"), ("a", "retired")):
        sim.tick(1)
        sim.write(topic, value)
    assert values(drain(reader)) == ["1", "2"]
    position = reader.live_frontier
    sim.write("b", "3")
    sim.tick(1)

    sim.running = True
    while sim.sequencer.run(limit=1):
        pass
    for topics in ("b", "bc"):
        with sim.reader(topics, live=False, start=position, until="now") as resumed:
            assert values(resumed) == ["3"]
