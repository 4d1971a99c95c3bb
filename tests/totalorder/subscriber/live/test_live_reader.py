"""Reader(live=True) and TimedReader on in-memory Kafka."""

import pytest
from federations.timed import poll_timed
from live_delivery.domain import LiveSimulation, drain, values

from totalorder.kafka.transport import Partition
from totalorder.relay.core.spans import EventEntry
from totalorder.relay.live.chunks import LiveChunker
from totalorder.sequencer import slice_author
from totalorder.sequencer.wire.slices import log as slice_log
from totalorder.sites.core.stamps import AwaitedStamps
from totalorder.sites.session.timed_reader import TimedReader
from totalorder.subscriber import Event, LiveEvent


@pytest.fixture
def sim(monkeypatch):
    for module in (slice_author, slice_log):
        monkeypatch.setattr(module, "KEY_EVERY", 4)
    return LiveSimulation()


def publish(sim, count):
    for _ in range(count):
        sim.publish("abc"[sim.count % 3])
        if sim.count % 2:
            sim.tick(0.01)
    sim.tick(0.01)


@pytest.mark.parametrize(
    ("before", "start"), [(0, "earliest"), (0, "now"), (7, "now"), (7, "earliest"), (40, "earliest")]
)
def test_reader_is_live_after_its_start_although_the_job_is_down(sim, before, start):
    publish(sim, before)
    skipped = len(sim.stamped_values()) if start == "now" else 0
    sim.running = False
    reader = sim.reader(start=start)
    events = drain(reader)
    position = reader.position
    publish(sim, 9)
    events += drain(reader)
    assert reader.position == position
    assert values(events) == sim.stamped_values()[skipped:]
    assert {type(event) for event in events} == {LiveEvent}
    assert drain(reader) == []
    assert reader.position > position


def test_reader_with_a_pattern_follows_a_new_topic(sim):
    reader = sim.reader(None, pattern="n.*")
    sim.running = False
    sim.kafka.create("new", 1)
    sim.sequencer.event_topics.append("new")
    sim.write("new", "x")
    sim.write("a", "y")
    assert values(drain(reader)) == ["x"]


def timed(reader):
    found = []
    for _ in range(40):
        before = reader.frontier_ms
        more = poll_timed(reader, 0.05)
        assert all(time_ms > before for time_ms, _ in more if time_ms)
        found += more
    return found


@pytest.mark.parametrize("live", [False, True])
def test_timed_reader_gives_the_times_of_old_and_new_slices(sim, live):
    publish(sim, 40)
    reader = sim.reader(kind=TimedReader, live=live)
    found = timed(reader)
    publish(sim, 6)
    found += timed(reader)
    times = {
        record.value: time_ms
        for cut in sim.sequencer.batches
        for time_ms, records in zip(cut.times, cut.slices, strict=True)
        for record in records
    }
    assert [(at, event.value) for at, event in found] == [(times[v.encode()], v.encode()) for v in sim.stamped_values()]
    assert {type(event) for _, event in found} == {LiveEvent if live else Event}


def test_frontier_follows_heartbeats_and_waits_for_stamps_but_not_for_aborted_records(sim):
    publish(sim, 3)
    sim.running = False
    reader = sim.reader(kind=TimedReader, live=False, start="now")
    sim.kafka.skip(Partition("a", 0), 3)
    sim.write("c", "not selected")
    assert timed(reader) == []
    assert reader.frontier_ms > sim.sequencer.time_ms - 500
    sim.write("a", "x")
    written_ms = sim.sequencer.time_ms
    assert timed(reader) == []
    assert reader.frontier_ms < written_ms + 500
    sim.running = True
    assert values(event for _, event in timed(reader)) == ["x"]
    assert reader.frontier_ms > sim.sequencer.time_ms - 500


def test_events_older_than_the_log_have_time_zero(sim):
    publish(sim, 40)
    sim.kafka.trim(sim.slices, 10)
    times = [time_ms for time_ms, _ in timed(sim.reader(kind=TimedReader, live=False))]
    assert len(times) == len(sim.stamped_values())
    assert times == sorted(times)
    assert times[0] == 0 < times[-1]


def test_timed_runs_have_the_keys_of_live_positions(sim):
    sim.running = False
    reader, plain = sim.reader(kind=TimedReader), sim.reader()
    publish(sim, 12)
    items = [item for _ in range(40) for run in reader.poll_runs(0.05, 5) for item in run.items(AwaitedStamps())]
    assert len(items) == 8
    assert [item.within for item in items] == [(*e.position.key, e.position.record[0]) for e in drain(plain)]


def test_relay_spans_are_the_same_from_events_and_from_positions(sim):
    publish(sim, 40)
    sim.kafka.trim(sim.slices, 10)
    sim.running = False
    publish(sim, 9)
    events, fast, plain = drain(sim.reader()), LiveChunker(0), LiveChunker(0)
    assert {event.position.kind for event in events} >= set("bke")
    for event in events:
        fast.add_events([event])
        plain.add(event.position, EventEntry(0, event.topic, 0, *event[1:9]))
        assert fast.take() == plain.take()
