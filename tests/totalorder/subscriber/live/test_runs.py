"""Ordering, keys and positions by runs agree with the rules for one event at a time."""

import pickle
import random
from zlib import crc32

import numpy as np
import pytest
from harness.native import interpreted
from live_delivery.domain import LiveSimulation, drain, values

from totalorder.kafka.block import RecordBlock
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.slices.log import Slice, slice_order_with_tau
from totalorder.sequencer.wire.slices.records import MAX_OFFSET, Layout
from totalorder.sequencer.wire.stamps import KafkaTopic
from totalorder.subscriber.live.events import LivePart
from totalorder.subscriber.live.ordering import run_kernel, slice_kernel
from totalorder.subscriber.live.ordering.keys import RANK, UNKNOWN, StampedKeys, key_in
from totalorder.subscriber.live.ordering.runs import ordered_run
from totalorder.subscriber.live.ordering.slices import PartitionTable, QueuedSlice
from totalorder.subscriber.live.unconfirmed import Unconfirmed


class History:
    """Random slices with offset gaps and unordered timestamps. `expected` has each selected record and its key."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        layout = Layout(
            topics=tuple((KafkaTopic(name, name.upper()), rng.randint(1, 3)) for name in "cab"),
            topic_order=rng.choice([(), ("b",)]),
            topic_by=rng.choice(["topic", "key"]),
            backlog_above=1_000,
            heartbeat_ms=200,
            incarnation=1,
        )
        ends = [rng.choice([0, 7, MAX_OFFSET - 200]) for _ in layout.sources]
        self.slices, self.expected, self.logs = [], [], {source: [] for source in layout.sources}
        partitions = PartitionTable()
        numbers, self.numbers = partitions.numbers_of(layout.sources), partitions.numbers
        self.sources = partitions.sources
        partitions.is_own[:] = 1
        while len(self.expected) < 40:
            places = sorted(rng.sample(range(len(ends)), rng.randint(0, len(ends))))
            begins, number = [ends[place] for place in places], len(self.slices)
            for place in places:
                ends[place] += rng.randint(1, 6)
            table = np.array([places, begins, [ends[place] for place in places]], np.int64)
            size = int((table[2] - table[1]).sum())
            piece = Slice(offset=number, time_ms=100 + number, layout=layout, table=table, size=size)
            self.slices.append(QueuedSlice(piece, numbers, partitions))
            for tau, one in slice_order_with_tau(piece, {part.source: self._write(*part) for part in piece.ranges}):
                if layout.topic_by == "topic" or one.key == b"wanted":
                    key = piece.time_ms, tau, layout.ranks[one.topic_id], one.partition, one.offset
                    self.expected.append((one, key))

    def _write(self, source, begin, end):
        rng, keys = self.rng, [b"wanted", b"wanted", b"other", None]
        records = [
            Record(
                source.topic,
                source.partition,
                at,
                rng.choice(keys),
                rng.randbytes(4),
                (),
                rng.randint(-1, 9),
                source[1],
            )
            for at in range(begin, end)
            if rng.random() < 0.85
        ]
        self.logs[source] += records
        return records

    def run(self):
        blocks = {at: [RecordBlock.of(part) for part in (log[:3], log[3:]) if part] for at, log in self.logs.items()}
        return ordered_run(self.slices, blocks, lambda topic: topic != "other", {}, "d.services")

    def pieces(self):
        run = self.run()
        while run.left:
            yield run.peek(count := self.rng.randint(1, run.left))[0]
            run.drop(count)

    def latest(self, source, begin, end):
        return max((one.timestamp_ms for one in self.logs[source] if begin <= one.offset < end), default=UNKNOWN)


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.parametrize("kernel", [run_kernel, interpreted(run_kernel)], ids=["compiled", "python"])
def test_a_run_has_the_order_and_keys_of_its_slices(monkeypatch, kernel, seed):
    monkeypatch.setattr("totalorder.subscriber.live.ordering.runs.run_kernel", kernel)
    history, found = History(seed), []
    run = history.run()
    while run.left:
        if history.rng.random() < 0.7:
            fields, _, _, _, key = run.take_row()
            found.append((fields[6], key))
        else:
            events, keys = run.peek(count := min(run.left, 5))
            run.drop(count)
            found += zip(events.records.values(), map(tuple, keys.tolist()), strict=True)
    assert found == [(record.value, key) for record, key in history.expected]


@pytest.fixture(params=[slice_kernel, interpreted(slice_kernel)], ids=["compiled", "python"])
def slice_loops(request, monkeypatch):
    for module in ("keys", "slices"):
        monkeypatch.setattr(f"totalorder.subscriber.live.ordering.{module}.slice_kernel", request.param)
    return request.param


def test_keys_ascend_only_if_each_is_known_and_greater(slice_loops):
    for keys in np.random.default_rng(1).choice([0, 0, 0, 1, UNKNOWN], (300, 2, 5)):
        first, second = keys.tolist()
        assert slice_loops.are_ascending(keys) == (first < second and UNKNOWN not in keys[:, RANK])


def test_ranges_are_counted_and_found(slice_loops):
    ranges, offsets = np.array([[2, 0, 3], [10, 5, 7], [14, 9, 8]]), np.array([99, 0, 0, 0])
    slice_loops.raise_ends(np.array([0, 2, 2]), np.array([5, 10, 11]), offsets)
    assert offsets.tolist() == [99, 0, 12, 0]
    assert slice_loops.count_below(ranges, offsets) == 6
    assert [slice_loops.range_of(ranges, number) for number in (0, 1)] == [(5, 9), (0, 0)]

    found = np.zeros(5, np.int64)
    slice_loops.locate(ranges, 4, np.array([0, 0, 1, 0, 0]), np.array([4, 5, 0, 8, 9]), found)
    assert found.tolist() == [-1, 1, -1, 1, -1]


@pytest.mark.parametrize(
    ("floors", "are_below"), [({"a": 9, "c": 14}, True), ({"a": 9, "c": 13}, False), ({"c": 14, "d": 8}, False)]
)
def test_only_own_ranges_must_lie_below_their_floors(slice_loops, floors, are_below):
    ranges, is_own = np.array([[2, 0, 3], [10, 5, 7], [14, 9, 8]]), np.array([1, 1, 1, 0])
    assert slice_loops.are_own_below(ranges, is_own, list("abcd"), floors) == are_below


@pytest.mark.usefixtures("slice_loops")
@pytest.mark.parametrize("seed", range(40))
def test_stamped_events_get_their_live_keys_or_only_the_time(seed):
    history = History(seed)

    def keys(latest):
        finder = StampedKeys(history.sources, latest)
        found = (finder.of(events, events.look_up(history.numbers), history.slices) for events in history.pieces())
        return [key_in(row) for table in found for row in table.tolist()]

    assert keys(history.latest) == [key for _, key in history.expected]
    delivered = {(record.at, record.offset) for record, _ in history.expected}
    for (record, key), found in zip(history.expected, keys(lambda *_: None), strict=True):
        earlier = range(dict(history.slices[key[0] - 100].begins)[record.at.source], record.offset)
        assert found == (key if all((record.at, offset) in delivered for offset in earlier) else key[:1])


@pytest.mark.parametrize("field", ["source", "offset", "crc"])
@pytest.mark.parametrize("at", [0, 17])
def test_confirmation_stops_at_the_first_difference(field, at):
    history, ledger = History(1), Unconfirmed()
    for number, (record, _) in enumerate(history.expected):
        row = {"source": record.at.source, "offset": record.offset, "crc": crc32(record.value)}
        if number == at:
            row[field] = row[field]._replace(topic_id="other") if field == "source" else row[field] + 1
        ledger.append(number, **row)
    assert ledger.count_equal(history.run().peek(30)[0]) == at


def write_slices(sim, count):
    for number in range(count):
        sim.write(sim.rng.choice("ab"), str(number), time_ms=sim.rng.randint(1, 50))
        if number % 7 == 6:
            sim.sequencer.look()


def batches(stream, size):
    return list(iter(lambda: stream.poll_batch(size, 1) or None, None))


@pytest.mark.parametrize("size", [1, 10, 1_000])
def test_batches_and_the_iterator_give_the_same_events_and_position_texts(size):
    sim = LiveSimulation()
    one, other = sim.reader(), sim.reader()
    sim.write("a", "first")
    assert values(drain(one)) == values(drain(other)) == ["first"]
    sim.running = False
    write_slices(sim, 60)
    singly, found = drain(one), batches(other, size)
    events = [event for batch in found for event in batch]
    assert (events, other.metrics().unconfirmed) == (singly, 60)
    assert [str(event.position) for event in events] == [str(event.position) for event in singly]
    for batch in found:
        assert str(batch.position) == str(list(batch)[-1].position)
        assert list(pickle.loads(pickle.dumps(batch))) == list(batch) == [*batch[:3], *batch[3:]]
        assert batch[1:].position_texts() == [str(event.position) for event in batch][1:]
        assert batch[1:4].value == [event.value for event in batch][1:4]
    assert values(events) == sim.stamped_values()[1:]
    assert values(drain(sim.reader(start=events[24].position))) == values(events[25:])


@pytest.mark.parametrize("is_stamped", [False, True])
def test_columns_acknowledgement_and_confirmation_build_no_event(monkeypatch, is_stamped):
    sim = LiveSimulation()
    subscriber = sim.live()
    sim.running = False
    write_slices(sim, 60)
    if is_stamped:
        sim.stamped_values()
        sim.now += 1
    with monkeypatch.context() as patch:
        patch.delattr(LivePart, "made")
        patch.delattr("totalorder.subscriber.event._made")
        found = batches(subscriber, 25)
        texts = [value.decode() for batch in found for value in batch.to_arrow(headers=True)["value"].to_pylist()]
        subscriber.ack(found[-1])
        sim.running = True
        assert batches(subscriber, 25) == []
    assert (texts, subscriber.metrics().unconfirmed) == (sim.stamped_values(), 0)


def test_a_stamped_backlog_is_delivered_by_its_stamps_and_live_delivery_follows(caplog):
    sim = LiveSimulation()
    for _ in range(10):
        write_slices(sim, 60)
        sim.sequencer.run()
    expected, reader = sim.stamped_values(), sim.reader(max_buffered=4, max_unconfirmed=10)
    assert [value.decode() for batch in batches(reader, 50) for value in batch.value] == expected
    assert (reader.metrics().live, "waits for the job" in caplog.text) == (0, False)
    sim.running = False
    sim.write("a", "new")
    assert values(drain(reader)) == ["new"]
