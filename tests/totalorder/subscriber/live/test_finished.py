"""The offsets that a live subscriber saves for `status` show exactly what it has finished without the job."""

import random
import sqlite3
from contextlib import closing

import pytest
from live_delivery.domain import CutSimulation, LiveSimulation, drain

from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.position import decode_saved
from totalorder.subscriber import SqlitePositions


def saves(sim):
    at = Partition("d.positions", stamps_partition("s", sim.kafka.topics["d.positions"]))
    return [decode_saved(record.value) for record in sim.kafka.ever(at) if record.value is not None]


def finished(sim):
    return {f"{at.topic}{at.partition}": end for at, end in saves(sim)[-1].finished.items()}


def without_job(sim, **settings):
    subscriber = sim.live(**settings)
    sim.running, sim.has_standby = False, True
    return subscriber


@pytest.mark.parametrize("seed", range(3))
def test_the_offsets_follow_the_acknowledgements_through_restarts(seed):
    sim, rng, expected, taken = LiveSimulation(), random.Random(seed), {}, []
    subscriber = without_job(sim)
    for number in range(40):
        for _ in range(rng.randrange(4)):
            sim.write(rng.choice("abc"), "v", partition=rng.randrange(2), time_ms=rng.randrange(9))
        taken += subscriber.poll_batch(rng.randint(1, 4), 0.1)
        if count := rng.randint(0, len(taken)):
            subscriber.ack(taken[count - 1])
            expected |= {f"{event.topic}{event.partition}": event.offset + 1 for event in taken[:count]}
            del taken[:count]
        if number % 10 == 9:
            subscriber.close()
            assert finished(sim) == expected
            earlier, taken = len(saves(sim)), []
            subscriber = sim.subscriber("ab", live=True, live_transport=sim.transport())
            assert {len(each.finished) for each in saves(sim)[earlier:]} == {len(expected)}, "also during the replay"

    sim.running = True
    drain(subscriber, ack=True)
    subscriber.close()
    assert finished(sim) == {}, "the position has reached them"


def test_with_a_store_only_committed_events_count(tmp_path):
    sim = LiveSimulation()
    subscriber = without_job(sim, positions=SqlitePositions(tmp_path / "app.db"))
    sim.write("a", "committed", time_ms=1)
    sim.write("b", "rolled back", time_ms=2)
    with closing(sqlite3.connect(tmp_path / "app.db")) as connection:
        for event, end in zip(drain(subscriber), (connection.commit, connection.rollback), strict=True):
            subscriber.ack(event, within=connection)
            end()
    assert subscriber.poll(5) is None
    assert finished(sim) == {"a0": 1}


def test_a_late_event_counts_once_it_is_acknowledged():
    sim = CutSimulation()
    subscriber = without_job(sim, max_wait_ms=100)
    sim.unavailable.add(("a", 0))
    for topic in "ab":
        sim.write(topic, "v")
    for expected in ({"b0": 1}, {"a0": 1, "b0": 1}):
        drain(subscriber, ack=True)
        assert subscriber.poll(2) is None
        assert finished(sim) == expected
        sim.unavailable.clear()


def test_markers_and_the_events_of_other_keys_are_passed():
    sim = LiveSimulation(topic_by="key")
    subscriber = without_job(sim, topics="x", kafka_topics=["a"])
    for topic in "ab":
        sim.write(topic, "foreign", key=b"y")
    sim.kafka.skip(Partition("a", 1))
    assert subscriber.poll(61) is None
    assert finished(sim) == {"a0": 1, "a1": 1, "b0": 1}


def test_a_quiet_subscriber_saves_nothing_for_the_events_of_other_topics():
    sim = LiveSimulation()
    subscriber = without_job(sim)
    assert subscriber.poll(61) is None
    before = len(saves(sim))
    sim.write("c", "foreign")
    assert subscriber.poll(61) is None
    assert (len(saves(sim)), finished(sim)) == (before, {})


def test_a_subscriber_by_stamps_saves_no_offsets():
    sim = LiveSimulation()
    sim.subscriber("ab").close()
    assert {each.finished for each in saves(sim)} == {None}
