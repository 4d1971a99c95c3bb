"""Reader(live=True) and TimedReader on in-memory Kafka."""

import pytest
from live_delivery.domain import LiveWorld, drain, values

from totalorder.kafka.transport import Partition
from totalorder.sequencer import slice_author
from totalorder.sequencer.wire.slices import log as slice_log
from totalorder.sites.session.timed_reader import TimedReader
from totalorder.subscriber import Event, LiveEvent


@pytest.fixture
def world(monkeypatch):
    for module in (slice_author, slice_log):
        monkeypatch.setattr(module, "KEY_EVERY", 4)
    return LiveWorld()


def publish(world, count):
    for _ in range(count):
        world.publish("abc"[world.count % 3])
        if world.count % 2:
            world.tick(0.01)
    world.tick(0.01)


@pytest.mark.parametrize(
    ("before", "start"), [(0, "earliest"), (0, "now"), (7, "now"), (7, "earliest"), (40, "earliest")]
)
def test_reader_is_live_after_its_start_although_the_job_is_down(world, before, start):
    publish(world, before)
    skipped = len(world.stamped_values()) if start == "now" else 0
    world.running = False
    reader = world.reader(start=start)
    events = drain(reader)
    position = reader.position
    publish(world, 9)
    events += drain(reader)
    assert reader.position == position
    assert values(events) == world.stamped_values()[skipped:]
    assert {type(event) for event in events} == {LiveEvent}
    assert drain(reader) == []
    assert reader.position > position


def test_reader_with_a_pattern_follows_a_new_topic(world):
    reader = world.reader(None, pattern="n.*")
    world.running = False
    world.kafka.create("new", 1)
    world.sequencer.event_topics.append("new")
    world.write("new", "x")
    world.write("a", "y")
    assert values(drain(reader)) == ["x"]


def timed(reader):
    found = []
    for _ in range(40):
        before = reader.frontier_ms
        more = reader.poll_timed(0.05)
        assert all(time_ms > before for time_ms, _ in more if time_ms)
        found += more
    return found


@pytest.mark.parametrize("live", [False, True])
def test_timed_reader_gives_the_times_of_old_and_new_slices(world, live):
    publish(world, 40)
    reader = world.reader(kind=TimedReader, live=live)
    found = timed(reader)
    publish(world, 6)
    found += timed(reader)
    times = {
        record.value: time_ms
        for cut in world.sequencer.batches
        for time_ms, records in zip(cut.times, cut.slices, strict=True)
        for record in records
    }
    assert [(at, event.value) for at, event in found] == [
        (times[v.encode()], v.encode()) for v in world.stamped_values()
    ]
    assert {type(event) for _, event in found} == {LiveEvent if live else Event}


def test_frontier_follows_heartbeats_and_waits_for_stamps_but_not_for_aborted_records(world):
    publish(world, 3)
    world.running = False
    reader = world.reader(kind=TimedReader, live=False, start="now")
    world.kafka.skip(Partition("a", 0), 3)
    world.write("c", "not selected")
    assert timed(reader) == []
    assert reader.frontier_ms > world.sequencer.time_ms - 500
    world.write("a", "x")
    written_ms = world.sequencer.time_ms
    assert timed(reader) == []
    assert reader.frontier_ms < written_ms + 500
    world.running = True
    assert values(event for _, event in timed(reader)) == ["x"]
    assert reader.frontier_ms > world.sequencer.time_ms - 500


def test_events_older_than_the_log_have_time_zero(world):
    publish(world, 40)
    world.kafka.trim(world.slices, 10)
    times = [time_ms for time_ms, _ in timed(world.reader(kind=TimedReader, live=False))]
    assert len(times) == len(world.stamped_values())
    assert times == sorted(times)
    assert times[0] == 0 < times[-1]
