"""The stamped session confirms events with the records that live delivery has fetched, or fetches what is missing."""

from collections import Counter

import pytest
from federations.timed import poll_timed
from kafka.errors import OffsetOutOfRangeError
from live_delivery.domain import LiveSimulation, drain, values

from totalorder.errors import Contradiction, EventsLost
from totalorder.kafka.block import RecordBlock
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.stamps import Source
from totalorder.sites.session.timed_reader import TimedReader
from totalorder.subscriber.fetch import shared
from totalorder.subscriber.fetch.shared import FetchedEvents
from totalorder.testing.kafka import SimTransport

A0 = Partition("a", 0)


class CountingTransport(SimTransport):
    """Counts the events that it returns. It returns none of the topics in `hidden`, and passes them through `edit`."""

    def __init__(self, sim):
        super().__init__(sim.kafka, sim.rng, sim.tick, most=50, fair=True)
        self.fetches, self.hidden, self.edit = sim.fetches, set(), lambda record: record

    def _take(self, partition):
        if partition.topic not in "abc":
            return super()._take(partition)
        records = [] if partition.topic in self.hidden else list(map(self.edit, super()._take(partition)))
        self.fetches.update(record.value.decode() for record in records)
        return records


class CountingSimulation(LiveSimulation):
    def __init__(self):
        super().__init__()
        self.fetches = Counter()

    def transport(self):
        return CountingTransport(self)

    def warm_up(self, receive):
        """Send an event through each partition, so that both sides know their place."""
        self.write("a", "first")
        self.write("b", "second")
        assert len(receive()) == 2
        self.fetches.clear()


@pytest.fixture
def sim():
    return CountingSimulation()


def drain_timed(reader):
    return [event for _ in range(40) for _, event in poll_timed(reader, 0.1)]


@pytest.mark.parametrize("is_job_ahead", [False, True])
@pytest.mark.parametrize("kind", ["subscriber", "reader", "site", "live site"])
def test_each_event_is_fetched_once(sim, kind, is_job_ahead):
    if kind.endswith("site"):
        stream, receive = sim.reader(kind=TimedReader, live=kind == "live site"), drain_timed
    else:
        stream, receive = sim.live() if kind == "subscriber" else sim.reader(), drain
    sim.warm_up(lambda: receive(stream))
    sim.running, sent = is_job_ahead, [str(number) for number in range(20)]
    for number, value in enumerate(sent):
        sim.write("ab"[number % 2], value, time_ms=number)
    events = receive(stream)
    sim.running = True
    assert values(events + receive(stream)) == sent
    assert sim.fetches == Counter(sent)


def test_unstamped_events_do_not_keep_the_stamped_session_polling(sim):
    stamped, live, polls = sim.transport(), sim.transport(), []
    subscriber = sim.live(transport=stamped, live_transport=live)
    sim.warm_up(lambda: drain(subscriber))
    sim.running, stamped.on_poll, live.on_poll = False, polls.append, lambda _: sim.tick(0.005)
    for _ in range(200):
        sim.write("a", "x")
        assert subscriber.poll(1).value == b"x"
    assert 0 < len(polls) < 25


def test_transaction_marker_at_the_end_of_a_batch_causes_no_second_fetch(sim):
    stamped = sim.transport()
    subscriber = sim.live(transport=stamped)
    sim.warm_up(lambda: drain(subscriber))
    sim.write("a", "x")
    sim.kafka.skip(A0)
    assert values(drain(subscriber) + drain(subscriber)) == ["x"]
    assert not [at for at in stamped.positions if at.topic == "a"]


def test_stamps_deliver_what_the_live_side_cannot_fetch_and_sharing_resumes(sim):
    live = sim.transport()
    subscriber = sim.live(live_transport=live)
    sim.warm_up(lambda: drain(subscriber))
    live.hidden = {"a"}
    sim.write("a", "by its stamp")
    assert subscriber.poll(5).value == b"by its stamp"
    live.hidden = set()
    assert drain(subscriber) == []
    sim.write("a", "once")
    assert (values(drain(subscriber)), sim.fetches["once"]) == (["once"], 1)


@pytest.mark.parametrize(("limits", "fetches"), [({}, 1), ({"max_wait_ms": 60_000}, 2)])
def test_confirmation_needs_records_only_with_late_limits(sim, monkeypatch, limits, fetches):
    monkeypatch.setattr(shared, "KEPT_RECORDS", 8)
    subscriber = sim.live(max_buffered=4, **limits)
    sim.warm_up(lambda: drain(subscriber))
    sim.running, sent = False, [str(number) for number in range(40)]
    for value in sent:
        sim.write("a", value)
        assert values(drain(subscriber, ack=True)) == [value]
    sim.running = True
    assert (drain(subscriber), subscriber.metrics().unconfirmed) == ([], 0)
    assert (sim.fetches["0"], sim.fetches["20"]) == (1, fetches)


def test_value_that_differs_from_its_stamp_is_a_contradiction(sim):
    live = sim.transport()
    subscriber = sim.live(live_transport=live)
    sim.warm_up(lambda: drain(subscriber))
    sim.running, live.edit = False, lambda record: record._replace(value=b"another")
    sim.write("a", "x")
    assert values(drain(subscriber)) == ["another"]
    sim.running = True
    with pytest.raises(Contradiction, match=r"a\[0\]@1 has a value with crc32 \w+, but its stamp has"):
        drain(subscriber)


@pytest.mark.parametrize("topic", ["a", "d.slices"])
def test_truncation_is_an_error_only_below_records_that_the_stamped_session_has_taken(sim, topic):
    live = sim.transport()
    subscriber = sim.live(live_transport=live)
    sim.warm_up(lambda: drain(subscriber))
    sim.write("a", "x")
    drain(subscriber)

    def fail_once(_):
        del live.poll
        raise EventsLost("The log was truncated") from OffsetOutOfRangeError({(topic, 0): 2})

    live.poll = fail_once
    sim.write("a", "y")
    if topic == "a":
        with pytest.raises(EventsLost, match="truncated"):
            drain(subscriber)
    else:
        assert values(drain(subscriber)) == ["y"]


def test_draining_ends_although_the_live_side_lacks_unstamped_events(sim):
    live = sim.transport()
    subscriber = sim.live(live_transport=live)
    sim.warm_up(lambda: drain(subscriber))
    sim.running, live.hidden = False, {"a"}
    sim.write("a", "not stamped")
    subscriber.stop(drain=True)
    deadline, tick = sim.now + 60, live.on_poll

    def bounded(timeout_s):
        assert sim.now < deadline, "draining does not end"
        tick(timeout_s)

    live.on_poll = bounded
    assert list(subscriber) == []


@pytest.mark.parametrize("field", ["key", "value", "headers"])
def test_the_fullest_partition_loses_its_oldest_records_at_the_byte_limit(field):
    fetched, large, small = FetchedEvents(lambda: 0.0, 1_000), Source("a", "1", 0), Source("b", "2", 0)
    fetched.begin(small, 0)
    fetched.begin(large, 0)
    fetched.add(small, RecordBlock.of([record := Record("b", 0, 0, None, b"x", (), 0, "2")]))
    payload = bytes(shared.KEPT_BYTES // 4)
    for offset in range(10):
        fetched.add(
            large,
            RecordBlock.of(
                [record._replace(offset=offset, **{field: (("h", payload),) if field == "headers" else payload})]
            ),
        )
    assert [fetched.end_from(large, offset) for offset in (6, 9)] == [None, 10]
    block, end = fetched.take(small, 0)
    assert (block.records(record.at), end) == ([record], 1)
