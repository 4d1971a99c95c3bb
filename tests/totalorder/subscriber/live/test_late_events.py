"""The unreliable service within one domain: live delivery passes a partition that the subscriber cannot read."""

import random

import pytest
from live_delivery.domain import CutSimulation, drain, values

from totalorder.errors import Fenced, SettingsError
from totalorder.kafka.transport import Partition

pytestmark = pytest.mark.slow


@pytest.fixture
def sim():
    return CutSimulation()


def tagged(events):
    return [(event.value.decode(), event.tag) for event in events]


def write_around_an_outage(sim):
    sim.unavailable.add(("a", 0))
    for time_ms, (topic, value) in enumerate([("b", "1"), ("a", "2"), ("b", "3")]):
        sim.write(topic, value, time_ms=time_ms)


@pytest.mark.parametrize("is_job_running", [False, True])
@pytest.mark.parametrize("kind", ["live", "reader"])
def test_other_partitions_continue_and_late_events_are_tagged(sim, kind, is_job_running):
    stream = getattr(sim, kind)(max_wait_ms=200)
    assert drain(stream) == []
    sim.running = is_job_running
    write_around_an_outage(sim)
    assert tagged(drain(stream)) == [("1", None), ("3", None)]
    sim.write("a", "4")
    sim.write("b", "5", time_ms=9)
    assert tagged(drain(stream)) == [("5", None)]
    sim.unavailable.clear()
    assert tagged(drain(stream)) == [("2", "out_of_order"), ("4", "out_of_order")]
    sim.write("a", "6")
    assert tagged(drain(stream)) == [("6", None)]
    assert sim.stamped_values() == list("123456")
    assert drain(stream) == []


def test_without_a_limit_or_within_it_delivery_waits(sim):
    streams = [sim.live(id="strict"), sim.live(id="patient", max_wait_ms=60_000)]
    sim.running = False
    write_around_an_outage(sim)
    assert [drain(stream) for stream in streams] == [[], []]
    sim.unavailable.clear()
    assert [tagged(drain(stream)) for stream in streams] == [[("1", None), ("2", None), ("3", None)]] * 2


def test_a_full_buffer_ends_the_wait(sim):
    subscriber = sim.live(max_buffered_events=5, max_buffered=2)
    sim.running = False
    write_around_an_outage(sim)
    for value in "456":
        assert drain(subscriber) == []
        sim.write("b", value)
    assert drain(subscriber) == []
    sim.write("b", "7")
    assert values(drain(subscriber)) == list("134567")


def test_the_position_never_passes_an_unacknowledged_late_event(sim):
    with sim.live(max_wait_ms=200) as subscriber:
        write_around_an_outage(sim)
        assert values(drain(subscriber, ack=True)) == ["1", "3"]
        sim.unavailable.clear()
        assert values(drain(subscriber)) == ["2"]
    assert tagged(drain(sim.subscriber("ab"))) == [("2", "redelivered"), ("3", "redelivered")]


def test_nothing_is_redelivered_once_the_late_event_is_acknowledged(sim):
    with sim.live(max_wait_ms=200) as subscriber:
        sim.running = False
        write_around_an_outage(sim)
        drain(subscriber)
        sim.unavailable.clear()
        assert values(drain(subscriber, ack=True)) == ["2"]
        sim.running = True
    assert drain(sim.subscriber("ab")) == []


@pytest.mark.parametrize("is_job_back", [False, True])
@pytest.mark.parametrize("limit", [{"max_wait_ms": 500}, {"max_buffered_events": 1}])
def test_a_late_event_that_the_previous_process_handled_is_tagged_redelivered(sim, limit, is_job_back):
    sim.has_standby = True
    with sim.live(**limit) as old:
        sim.running = False
        for time_ms, (topic, value) in enumerate([("b", "1"), ("a", "2"), ("b", "3")]):
            sim.write(topic, value, time_ms=time_ms)
        assert values(drain(old, ack=True)) == ["1", "2", "3"]

    sim.unavailable.add(("a", 0))
    new = sim.subscriber("ab", live=True, live_transport=sim.transport(), **limit)
    assert tagged([new.poll(10), new.poll(10)]) == [("1", "redelivered"), ("3", "redelivered")]
    sim.write("a", "4", time_ms=4)
    sim.write("b", "5", time_ms=5)
    assert tagged(drain(new)) == [("5", None)]

    sim.running = is_job_back
    assert drain(new) == []
    sim.unavailable.clear()
    repeat, fresh = tagged(drain(new))
    assert repeat == ("2", "redelivered")
    assert fresh == ("4", "out_of_order") or is_job_back  # a stamp's tag follows the reservation, which may cover it


@pytest.mark.parametrize("is_job_running", [False, True])
@pytest.mark.parametrize("limit", [{"max_wait_ms": 200}, {"max_buffered_events": 1}])
def test_a_restart_delivers_while_a_stamped_event_is_unavailable(sim, limit, is_job_running):
    sim.has_standby = True
    with sim.live(**limit) as old:
        write_around_an_outage(sim)
        assert values(drain(old, ack=True)) == ["1", "3"]

    sim.running = is_job_running
    new = sim.subscriber("ab", live=True, live_transport=sim.transport(), **limit)
    sim.write("b", "4", time_ms=4)
    assert tagged([new.poll(10), new.poll(10)]) == [("3", "redelivered"), ("4", None)]

    sim.running, sim.unavailable = True, set()
    assert tagged(drain(new, ack=True)) == [("2", "redelivered")]
    new.close()
    assert drain(sim.subscriber("ab")) == []


def test_a_restart_after_a_clean_close_tags_no_event_as_redelivered(sim):
    sim.live(max_wait_ms=200).close()
    write_around_an_outage(sim)
    new = sim.subscriber("ab", live=True, live_transport=sim.transport(), max_wait_ms=200)
    assert tagged([new.poll(10), new.poll(10)]) == [("1", None), ("3", None)]


def test_a_partition_that_ends_with_a_transaction_marker_catches_up(sim):
    subscriber = sim.live(max_wait_ms=200)
    sim.running = False
    write_around_an_outage(sim)
    sim.kafka.skip(Partition("a", 0))
    drain(subscriber)
    sim.unavailable.clear()
    assert values(drain(subscriber)) == ["2"]
    sim.write("a", "4")
    assert tagged(drain(subscriber)) == [("4", None)]


def test_no_event_is_delivered_after_a_takeover(sim):
    subscriber = sim.live(max_wait_ms=200)
    sim.unavailable.add(("d.control", 0))
    sim.subscriber("ab")
    sim.write("b", "after the takeover")
    with pytest.raises(Fenced):
        assert drain(subscriber) == []


@pytest.mark.parametrize(
    ("settings", "message"),
    [({"max_wait_ms": 5}, "needs live=True"), ({"live": True, "max_buffered_events": 0}, "max_buffered_events")],
)
def test_invalid_limits_are_refused(sim, settings, message):
    with pytest.raises(SettingsError, match=message):
        sim.subscriber("ab", live_transport=sim.transport(), **settings)


def random_run(seed):
    """Return what a subscriber received through random outages, and the stamped order."""
    sim, rng, events = CutSimulation(), random.Random(seed), []
    limit = rng.choice([{"max_wait_ms": 100}, {"max_buffered_events": 3}])
    with sim.live(max_buffered=rng.choice([2, 1_000]), **limit) as subscriber:
        for number in range(150):
            topic, partition = rng.choice("abc"), rng.randrange(2)
            sim.write(topic, f"{topic}{partition} {number:03}", partition=partition, time_ms=rng.randrange(50))
            if rng.random() < 0.1:
                sim.kafka.skip(Partition(topic, partition))
            if rng.random() < 0.1:
                sim.unavailable ^= {rng.choice([("a", 0), ("a", 1), ("b", 0)])}
            if rng.random() < 0.05:
                sim.running = not sim.running
            if rng.random() < 0.7:
                events += subscriber.poll_batch(rng.randint(1, 5), rng.choice([0, 0.05, 0.3]))
            if events and rng.random() < 0.2:
                subscriber.ack(events[-1])
        sim.running, sim.unavailable = True, set()
        events += drain(subscriber)
        subscriber.ack(events[-1])
        assert subscriber.metrics().unconfirmed == 0
    assert drain(sim.subscriber("ab")) == []
    return events, sim.stamped_values()


@pytest.mark.parametrize("seed", range(2))
def test_every_repeat_is_tagged_through_random_outages_and_restarts(seed):
    sim, rng, seen, repeats = CutSimulation(), random.Random(seed), set(), 0
    sim.has_standby = True
    subscriber = sim.live(max_wait_ms=100)
    for number in range(120):
        sim.write(rng.choice("ab"), str(number), partition=rng.randrange(2), time_ms=rng.randrange(50))
        if rng.random() < 0.2:
            sim.unavailable ^= {rng.choice([("a", 0), ("b", 0)])}
        if rng.random() < 0.1:
            sim.running = rng.random() < 0.3
        if number % 20 == 19:
            if rng.random() < 0.5:
                subscriber.close()
            subscriber = sim.subscriber("ab", live=True, live_transport=sim.transport(), max_wait_ms=100)
        for event in subscriber.poll_batch(rng.choice([1, 50]), 0.3):
            assert event.value not in seen or event.tag == "redelivered", event
            repeats += event.value in seen
            seen.add(event.value)
            subscriber.ack(event)
    assert repeats


@pytest.mark.parametrize("seed", range(8))
def test_every_process_delivers_the_available_partitions_and_no_event_is_lost(seed):
    sim, rng, seen, available = CutSimulation(), random.Random(seed), set(), set()
    sim.has_standby = True
    subscriber = sim.live(max_wait_ms=100)
    for number in range(60):
        topic, partition = rng.choice("abc"), rng.randrange(2)
        sim.write(topic, str(number), partition=partition, time_ms=rng.randrange(50))
        available |= {str(number)} if topic == "b" else set()
        if rng.random() < 0.2:
            sim.unavailable ^= {("a", rng.randrange(2))}
        if rng.random() < 0.1:
            sim.running = rng.random() < 0.7
        if number % 6 == 5:
            if rng.random() < 0.5:
                subscriber.close()
            subscriber = sim.subscriber("ab", live=True, live_transport=sim.transport(), max_wait_ms=100)
        if rng.random() < 0.5:
            continue
        while not available <= seen:
            event = subscriber.poll(10)
            assert event is not None, available - seen
            assert event.value.decode() not in seen or event.tag == "redelivered", event
            seen.add(event.value.decode())
            if rng.random() < 0.7:
                subscriber.ack(event)

    sim.running, sim.unavailable = True, set()
    assert seen.union(values(iter(lambda: subscriber.poll(5), None))) == set(sim.stamped_values())
    assert subscriber.metrics().unconfirmed == 0


def test_untagged_events_keep_the_stamped_order_through_random_outages():
    late = 0
    for seed in range(20):
        events, stamped = random_run(seed)
        assert sorted(values(events)) == sorted(stamped), seed
        untagged = values(event for event in events if event.tag is None)
        assert untagged == [value for value in stamped if value in untagged], seed
        assert sorted(values(events), key=lambda value: value[:2]) == sorted(stamped), f"partition order, {seed}"
        late += len(events) - len(untagged)
    assert late > 100
