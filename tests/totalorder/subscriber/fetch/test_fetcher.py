"""What the DomainFetcher reads and passes to a machine, especially records in flight when the machine repositions."""

import random
from collections.abc import Callable
from typing import Any

import pytest
from builders.delivery_input import Row, grant, stamped

from totalorder.errors import EventsLost
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.control import Answer, encode_answer
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.sequencer.wire.stamps_codec import encode_stamps
from totalorder.subscriber.delivery.effects import PauseEvents, ReadEvents, ReadStamps, RereadStamps, ResumeEvents
from totalorder.subscriber.delivery.event_partition import GONE
from totalorder.subscriber.fetch.fetcher import DomainFetcher
from totalorder.testing.kafka import SimKafka, SimTransport

STAMPS, GRANTS, CUTS = (Partition(f"d.{topic}", 0) for topic in ("stamps", "grants", "cuts"))
GRANT = grant("a", g=1, clock={"a": 0})


class Taker:
    """Stands in for the machine: records its inputs and reacts with `then`."""

    def __init__(self) -> None:
        self.kafka = SimKafka()
        for topic in ("d.stamps", "d.grants", "d.cuts", "orders"):
            self.kafka.create(topic, 1)
        self.source = Source("orders", self.kafka.ids["orders"], 0)
        self.events_at = Partition.of(self.source)
        self.transport = SimTransport(self.kafka, random.Random(0), lambda timeout_s: None, most=9, fair=True)
        self.feed = DomainFetcher(self.transport, "d", self)
        self.given: list[Any] = []
        self.then: Callable[[], None] = lambda: None

    def _give(self, what: Any) -> None:
        self.given.append(what)
        self.then()

    def take_answer(self, answer: Answer, /) -> None:
        self._give(answer.g)

    def take_gap(self, *, is_open: bool) -> None:
        self._give("gap" if is_open else "whole")

    def needs_stamps(self, _: bytes | None, /) -> bool:
        return True

    def take_stamps(self, batch: StampedBatch, offsets: range, /) -> None:
        self._give((batch.batch, offsets))

    def take_events(self, blocks, /) -> None:
        for block in blocks:
            self._give(block.records.offsets.tolist())

    def take_deleted(self, source: Source, offset: int, /) -> None:
        self._give((source, offset))

    def missing_event(self) -> None:
        return None

    def take_others(self, records: list[Record], /) -> None:
        self._give([(record.topic, record.offset) for record in records])

    def read(self, offset: int = 0) -> None:
        self.feed.apply(ReadEvents(source=self.source, offset=offset))

    def publish(self, count: int) -> None:
        for _ in range(count):
            self.kafka.append(Partition("orders", 0), value=b"v")

    def write_stamps(self, batch: StampedBatch, most_bytes: int = 10_000) -> int:
        """Write a batch of stamps and return its number of parts."""
        parts = encode_stamps(batch, most_bytes)
        for part in parts:
            self.kafka.append(STAMPS, value=part.value, headers=part.headers)
        return len(parts)


def test_events_in_flight_during_a_seek_are_discarded() -> None:
    """They are not from the requested offset, and are fetched again in their proper place."""
    taker = Taker()
    taker.publish(3)
    taker.read(1)
    taker.then = lambda: taker.read(0)
    taker.kafka.append(GRANTS, value=encode_answer(GRANT))
    records = taker.kafka.records(GRANTS, 0, 1) + taker.transport.poll(0)
    taker.feed.give(records)
    assert taker.given == [1], "only the response"
    taker.then = lambda: None
    taker.feed.pump(0)
    assert taker.given == [1, [0, 1, 2]]


def test_stamps_in_flight_during_a_seek_are_discarded() -> None:
    taker = Taker()
    for number in (2, 3, 4):
        taker.write_stamps(stamped([], partition=0, batch=number))
    taker.feed.apply(ReadStamps(partition=0, offset=1))
    taker.then = lambda: taker.feed.apply(ReadStamps(partition=0, offset=0))
    taker.feed.pump(0)
    taker.then = lambda: None
    taker.feed.pump(0)
    assert taker.given == [(3, range(1, 2)), (2, range(1)), (3, range(1, 2)), (4, range(2, 3))]


def test_stamps_are_reread_from_the_oldest_retained_record() -> None:
    taker = Taker()
    for number in (2, 3):
        taker.write_stamps(stamped([], partition=0, batch=number))
    taker.kafka.trim(STAMPS, 1)
    taker.feed.apply(RereadStamps(partition=0))
    taker.feed.pump(0)
    assert taker.given == [(3, range(1, 2))]


def test_batch_offsets_cover_all_its_parts() -> None:
    """A process that rereads the batch must start at its first part."""
    taker = Taker()
    taker.write_stamps(stamped([], partition=0, batch=2))
    rows: list[Row] = [("a", n, n + 1, n - 1, {}) for n in (1, 2, 3)]
    assert taker.write_stamps(stamped(rows, partition=0, batch=3), most_bytes=1) == 3
    taker.feed.apply(ReadStamps(partition=0, offset=1))
    taker.feed.pump(0)
    assert taker.given == [(3, range(1, 4))]


@pytest.mark.parametrize("paused", [False, True])
def test_partition_paused_by_the_machine_stays_paused_when_the_application_resumes(paused: bool) -> None:
    taker = Taker()
    taker.publish(1)
    taker.read()
    if paused:
        taker.feed.apply(PauseEvents(source=taker.source))
    taker.feed.hold(holding=True)
    taker.feed.pump(0)
    assert taker.given == []
    taker.feed.hold(holding=False)
    taker.feed.pump(0)
    assert taker.given == ([] if paused else [[0]])
    taker.feed.apply(ResumeEvents(source=taker.source))
    taker.feed.pump(0)
    assert taker.given == [[0]]


@pytest.mark.parametrize("holding", [False, True])
def test_deleted_records_are_reported_and_reading_continues_after_them(holding: bool) -> None:
    taker = Taker()
    taker.publish(5)
    taker.read()
    taker.kafka.trim(Partition("orders", 0), 3)
    taker.feed.pump(0)
    taker.feed.hold(holding=holding)
    taker.feed.pump(0)
    assert taker.given == [(taker.source, 3), *([] if holding else [[3, 4]])]


def test_deleted_topic_is_reported_after_its_last_records() -> None:
    taker = Taker()
    taker.publish(2)
    taker.read()
    taker.feed.pump(0)
    taker.kafka.delete("orders")
    taker.feed.pump(0)
    taker.feed.pump(0)
    assert taker.given == [[0, 1], (taker.source, GONE)]
    taker.feed.apply(PauseEvents(source=taker.source))  # the machine may still request this
    assert taker.feed.event_partitions == {}


def test_domain_records_are_counted_individually() -> None:
    """A reader that reads to the end uses the count to detect missing records."""
    taker = Taker()
    taker.publish(2)
    taker.read()
    for at in (CUTS, CUTS, GRANTS, STAMPS):
        taker.kafka.append(at, value=encode_answer(GRANT) if at == GRANTS else b"")
        taker.transport.read(at, 0)
    taker.feed.pump(0)
    assert taker.feed.given == {CUTS: 2, GRANTS: 1}


def test_deleted_cuts_are_skipped_and_deleted_stamps_are_not() -> None:
    taker = Taker()
    for at in (CUTS, CUTS, STAMPS, STAMPS):
        taker.kafka.append(at, value=b"")
    taker.transport.read(CUTS, 0)
    taker.kafka.trim(CUTS, 1)
    taker.feed.pump(0)
    taker.feed.pump(0)
    assert taker.given == [[("d.cuts", 1)]]
    taker.feed.apply(ReadStamps(partition=0, offset=0))
    taker.kafka.trim(STAMPS, 1)
    with pytest.raises(EventsLost):
        taker.feed.pump(0)
