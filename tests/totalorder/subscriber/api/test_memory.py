"""The bytes that a Subscriber or Reader holds do not grow with the backlog, the partitions or the events' size."""

import tracemalloc
from unittest.mock import patch

import pytest
from live_delivery.domain import LiveSimulation

from totalorder.kafka.transport import Partition
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.fetch.ready_queue import ReadyQueue
from totalorder.testing.kafka import SimTransport

pytestmark = pytest.mark.slow
BUDGET, EVENT = 2 << 20, 20_000
SHAPES = {
    "one partition after another": [at for at in range(8) for _ in range(120)],
    "many partitions in turn": list(range(60)) * 16,
}


class CountingTransport(SimTransport):
    """Returns six events of a partition at a time, and like a real one a limited number of bytes for each poll."""

    events = _polled = 0

    def poll(self, timeout_s):
        self._polled = 0
        return super().poll(timeout_s)

    def _take(self, partition):
        if partition.topic != "a":
            return super()._take(partition)
        records = super()._take(partition) if self._polled < BUDGET // 4 else []
        self._polled += sum(len(record.value) for record in records)
        self.events += len(records)
        return records


class Domain(LiveSimulation):
    def __init__(self):
        super().__init__()
        self.kafka.create("a", 60)
        self.transports = []

    def transport(self):
        self.transports.append(CountingTransport(self.kafka, self.rng, self.tick, most=6, fair=True))
        return self.transports[-1]

    def fill(self, partitions, *, size=EVENT, slice_events=40):
        """Publish events whose timestamps count up from 1."""
        value = bytes(size)
        for number in partitions:
            self.count += 1
            self.kafka.append(Partition("a", number), value=value, timestamp_ms=self.count)
            if self.count % slice_events == 0:
                self.sequencer.look()


@pytest.fixture
def sim(monkeypatch):
    monkeypatch.setattr(budget, "BUFFER_BYTES", BUDGET)
    monkeypatch.setattr(budget, "BATCH_BYTES", BUDGET // 8)
    monkeypatch.setattr("totalorder.subscriber.fetch.shared.KEPT_BYTES", BUDGET)
    return Domain()


def read(stream, count):
    """Return the timestamps of the next events, the peak of allocated bytes, and the largest batch."""
    times, largest = [], 0
    tracemalloc.start()
    try:
        while len(times) < count:
            batch = stream.poll_batch(timeout_s=30)
            assert batch
            times += batch.timestamp_ms.tolist()
            largest = max(largest, sum(map(len, batch.value)))
        return times, tracemalloc.get_traced_memory()[1], largest
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("way", ["subscriber", "reader", "live subscriber", "live reader"])
def test_a_backlog_is_read_in_order_within_the_budget(sim, way, shape):
    sim.subscriber("a").close()
    sim.fill(SHAPES[shape])
    sim.sequencer.run()
    is_live = "live" in way
    if "reader" in way:
        stream = sim.reader("a", live=is_live)
    else:
        stream = sim.subscriber("a", live=is_live, live_transport=sim.transport())
    times, peak, largest = read(stream, sim.count)
    assert times == list(range(1, sim.count + 1))
    assert peak < 3 * BUDGET
    assert largest <= 2 * budget.BATCH_BYTES + EVENT
    fetches = sum(transport.events for transport in sim.transports) / sim.count
    assert fetches < (1.3 if "another" in shape else 4)


@pytest.mark.parametrize(("partitions", "times_larger"), [(60, 1), (300, 4)])
def test_a_wide_backlog_is_copied_in_larger_pieces_but_batches_stay_small(sim, partitions, times_larger):
    sim.kafka.create("b", partitions)
    for number in range(1_200):
        sim.kafka.append(Partition("b", number % partitions), value=bytes(1_500), timestamp_ms=number + 1)
    sim.sequencer.run()
    reader = sim.reader("b")
    with patch.object(ReadyQueue, "append", autospec=True, side_effect=ReadyQueue.append) as append:
        times, _, largest = read(reader, 1_200)
        sizes = [len(call.args[1].records.data) / budget.BATCH_BYTES for call in append.call_args_list]
    assert times == list(range(1, 1_201))
    assert times_larger / 2 < max(sizes) <= times_larger
    assert largest <= 2 * budget.BATCH_BYTES + 1_500


def test_live_delivery_of_large_events_needs_no_job(sim):
    subscriber = sim.live("a")
    sim.running = False
    sim.fill(SHAPES["one partition after another"], slice_events=10)
    times, peak, _ = read(subscriber, sim.count)
    assert (times, subscriber.metrics().live) == (list(range(1, sim.count + 1)), sim.count)
    assert peak < 3 * BUDGET


def test_a_slice_that_exceeds_the_budget_is_delivered_without_the_job(sim):
    subscriber = sim.live("a")
    sim.running = False
    sim.fill(list(range(12)) * 50, slice_events=10**6)
    times, peak, _ = read(subscriber, sim.count)
    assert times == list(range(1, sim.count + 1))
    assert peak < 3 * BUDGET < sim.count * EVENT

    sim.running = True
    assert not subscriber.poll_batch(timeout_s=5)
    sim.running = False
    sim.fill([3])
    assert subscriber.poll(5).timestamp_ms == sim.count


@pytest.mark.parametrize("is_live", [False, True])
def test_events_larger_than_the_budget_pass(sim, is_live):
    subscriber = sim.live("a") if is_live else sim.subscriber("a")
    sim.fill([2, 1, 2, 0], size=BUDGET + 1)
    assert [len(subscriber.poll_batch(timeout_s=30)) for _ in range(4)] == [1] * 4
