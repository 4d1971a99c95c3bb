"""A live reader with nothing to deliver reads the slice log rarely, and misses nothing. The clock is simulated."""

import logging
from collections import Counter

import pytest
from live_delivery.domain import CutSimulation, CutTransport, drain, values

from totalorder.errors import Fenced
from totalorder.subscriber.live.schedule import LogSchedule

SAMPLE_S = 0.005


class Polls(CutTransport):
    """Waits like a real client: until it has records or the time is up. Counts the polls that return each topic."""

    def __init__(self, sim):
        super().__init__(sim)
        self.most, self.returned, self.polls = 1_000, Counter(), 0

    def poll(self, timeout_s):
        deadline, self.polls = self.sim.now + timeout_s, self.polls + 1
        while not (found := super().poll(SAMPLE_S if self.sim.now < deadline else 0)) and self.sim.now < deadline:
            pass
        self.returned.update({record.topic for record in found})
        return found


class Neighbour(CutSimulation):
    """Topic c gets an event for each sample, and the job is stopped."""

    def __init__(self, kind="live", **settings):
        super().__init__()
        self.feed, self.stamps, self.is_busy = Polls(self), Polls(self), False
        self._unused = [self.stamps]
        self.stream = getattr(self, kind)(live_transport=self.feed, **settings)
        self.write("a", "first")
        assert values(drain(self.stream)) == ["first"]
        self.running, self.is_busy = False, True

    def tick(self, timeout_s):
        if self.is_busy and timeout_s:
            self.write("c", "other")
        super().tick(timeout_s)

    def settings(self, *arguments):
        return super().settings(*arguments) | ({"transport": self._unused.pop()} if self._unused else {})

    def reads_in(self, seconds, poll=None):
        """Return how often the log is read in this time."""
        before, deadline = self.feed.returned["d.slices"], self.now + seconds
        while self.now < deadline:
            assert not (poll or self.stream.poll)(0.5)
        return self.feed.returned["d.slices"] - before

    def rest(self):
        """Poll until a rest has just begun."""
        self.reads_in(1)
        before = self.feed.returned["d.slices"]
        while self.feed.returned["d.slices"] == before or not self.feed.paused:
            assert self.stream.poll(SAMPLE_S) is None


@pytest.mark.parametrize("kind", ["live", "reader"])
def test_a_neighbours_slices_are_read_in_bulk_and_an_own_event_is_not_delayed(kind):
    sim = Neighbour(kind)
    queue = sim.stream._source._delivery.machine.queue
    work, offsets = queue.work, queue.offsets
    assert 6 <= sim.reads_in(4) <= 10
    assert queue.offsets - offsets > 600
    assert queue.work - work < (queue.offsets - offsets) / 5

    for value in "xyz":
        sim.rest()
        sim.write("b", value)
        written_at = sim.now
        assert values([sim.stream.poll(1)]) == [value]
        assert sim.now - written_at < 4 * SAMPLE_S
    sim.is_busy = False
    assert sim.stamped_values() == ["first", *"xyz"]
    assert drain(sim.stream) == []
    assert sim.stream.metrics().unconfirmed == 0


def test_a_reader_that_has_fallen_behind_merges_the_slices_between_its_events():
    """Otherwise a service that lacks CPU time would need more of it, and never catch up."""
    sim = Neighbour()
    sim.rest()
    for number in range(5):
        sim.write("a", f"{number}")
        for _ in range(100):
            sim.tick(SAMPLE_S)

    assert sim.stream.poll(1).value == b"0"
    assert len(sim.stream._source._live.machine.queue.slices) < 25
    assert values([sim.stream.poll(1) for _ in range(4)]) == ["1", "2", "3", "4"]


def test_a_reservation_stays_ahead_of_the_slices_that_were_not_read():
    sim = Neighbour()
    sim.write("a", "sizes the reservations")
    sim.stream.poll(1)
    sim.reads_in(3)
    for step in range(12):
        sim.reads_in(0.5)
        sim.stream.poll(0.07 * step)
        sim.write("a", "x")
        sent = len(sim.stamps.sent)
        sim.stream._source._delivery._schedule.due_at += 0.05  # or it might extend the reservation meanwhile
        assert sim.stream.poll(1) is not None
        assert len(sim.stamps.sent) == sent


def test_no_event_after_a_successors_request_is_delivered():
    sim = Neighbour()
    sim.rest()
    sim.running, sim.is_busy = True, False
    sim.subscriber("ab")
    sim.write("a", "for the successor")
    with pytest.raises(Fenced):
        sim.stream.poll(1)


def test_a_new_partition_is_found():
    sim = Neighbour()
    sim.rest()
    sim.kafka.create("a", 3)
    sim.reads_in(0.02)
    sim.write("a", "new", partition=2)
    assert values([sim.stream.poll(0.6)]) == ["new"]


def test_a_record_that_cannot_be_fetched_is_found_and_given_up_in_time(caplog):
    sim = Neighbour(max_wait_ms=100, stalled_after_s=1)
    sim.rest()
    sim.unavailable.add(("a", 1))
    sim.write("a", "unavailable", partition=1)
    with caplog.at_level(logging.WARNING):
        sim.reads_in(3)
    assert "waits for records of a[1]" in caplog.text

    sim.write("b", "overtakes")
    assert values([sim.stream.poll(0.2)]) == ["overtakes"]
    sim.unavailable.clear()
    assert sim.stream.poll(0.1).tag == "out_of_order"


def test_a_reader_that_waits_for_progress_follows_every_slice():
    sim = Neighbour("reader")
    sim.rest()
    before = sim.stream.live_frontier
    sim.reads_in(1)
    assert sim.stream.live_frontier > before
    assert sim.reads_in(1, lambda timeout_s: sim.stream.poll_batch(timeout_s=timeout_s, progress=True)) > 100
    assert sim.reads_in(2, lambda timeout_s: sim.stream.poll_batch(timeout_s=timeout_s)) < 10


def test_the_first_sync_needs_no_further_poll():
    sim = Neighbour()
    sim.write("a", "x")
    sim.stream.ack(sim.stream.poll(1))
    sim.rest()
    horizon = sim.stream._source.tracker.horizon
    (source,) = (at for at in horizon.acknowledged if (at.topic, at.partition) == ("a", 0))
    assert horizon.acknowledged[source] == 2


def test_an_idle_subscriber_reads_the_stamps_less_often():
    sim = Neighbour()
    sim.is_busy, counts = False, []
    for _ in range(3):
        before = sim.stamps.polls
        sim.reads_in(6)
        counts.append(sim.stamps.polls - before)
    assert counts[0] >= 11
    assert counts[2] <= 7


def test_a_rest_begins_only_after_a_read_and_ends_in_time():
    schedule = LogSchedule(0)
    assert not schedule.may_rest(0)
    for now, length_s in ((1, 0.5), (20, 1)):
        schedule.note_slices(1)
        assert schedule.may_rest(now)
        schedule.begin_rest(now)
        assert [schedule.may_rest(now + length_s + more) for more in (-0.01, 0)] == [True, False]
        schedule.end_rest(now + length_s)
        assert not schedule.may_rest(now + length_s)


@pytest.mark.parametrize(("gap_s", "may_rest"), [(0.005, False), (0.05, True)])
def test_a_busy_reader_does_not_rest_between_its_records(gap_s, may_rest):
    schedule = LogSchedule(0)
    for number in range(20):
        schedule.note_own(now := number * gap_s)
    schedule.note_slices(1)
    assert (schedule.may_rest(now), schedule.may_rest(now + 0.03)) == (may_rest, True)


def test_a_rest_is_shorter_if_its_slices_are_expensive():
    schedule = LogSchedule(0)
    schedule.begin_rest(0)
    schedule.end_rest(0.5)
    schedule.note_slices(150)
    schedule.note_slices(1)
    schedule.begin_rest(1)
    assert schedule.due_at == pytest.approx(1.1)
