"""The buffer of fetched librdkafka records is bounded, and no record is lost, duplicated or returned too early."""

import logging
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import Consumer as RealConsumer, KafkaError as ConfluentError, KafkaException, Message, Producer
from hypothesis import example, given, settings, strategies as st
from kafka.errors import CorruptRecordError, OffsetOutOfRangeError, TopicAuthorizationFailedError
from waiting import BOUND_S, wait_until

from totalorder.kafka.librdkafka import consumer as librdkafka_reader
from totalorder.kafka.librdkafka.consumer import LibrdkafkaConsumer
from totalorder.kafka.librdkafka.transport import DECIDED
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Record
from totalorder.local.broker import LocalBroker

A, B, NAMED = NamedPartition("a", 0), NamedPartition("b", 1), NamedPartition("named", 0)
BY_ID = {"a": "id-a", "b": "id-b"}
MAKE: Any = Message
"""Message, untyped, because its stubs allow only keyword arguments."""


def message(at: NamedPartition, offset: int, *, code: int = 0, value: bytes | None = b"v", **more: Any) -> Message:
    """Builds a real confluent-kafka message."""
    error = ConfluentError(code) if code else None
    given: dict[str, Any] = {"headers": None, "leader_epoch": 7} | more
    made: Message = MAKE(*at, offset, value=value, error=error, timestamp=(1, 5), **given)
    return made


class Broken(Message):
    """A message with a header name that is not UTF-8."""

    def headers(self) -> None:
        raise SystemError("returned a result with an exception set") from UnicodeDecodeError("utf-8", b"x", 0, 1, "why")


def broken(at: NamedPartition, offset: int) -> Message:
    return Broken(topic=at.topic, partition=at.partition, offset=offset, value=b"v")


class Consumer:
    """A fake consumer of endless logs, with gaps at multiples of 7.

    A fetch starts one offset too early. Stopping a partition discards its fetched messages. It reads `ahead` messages
    ahead.
    """

    def __init__(self, ahead: int = 30) -> None:
        self.assigned: dict[NamedPartition, int] = {}
        self.queue: list[Message] = []
        self._ahead = ahead
        self.fetched = 0
        self.led: list[set[str]] = []
        """The topics of each leader lookup."""
        self.silent = False

    def offsets_for_times(self, partitions: list[Any], *, timeout: float) -> None:
        assert timeout < 1, "librdkafka looks leaders up itself after a second"
        self.led.append({at.topic for at in partitions})
        if self.silent:
            raise KafkaException(ConfluentError(ConfluentError._TIMED_OUT))

    def incremental_assign(self, partitions: list[Any]) -> None:
        for at in partitions:
            place = NamedPartition(at.topic, at.partition)
            assert place not in self.assigned, "it must be unassigned first"
            assert any(at.topic in topics for topics in self.led), "it would wait for librdkafka's next scan"
            self.assigned[place] = max(0, at.offset - 1)

    def incremental_unassign(self, partitions: list[Any]) -> None:
        for at in partitions:
            place = NamedPartition(at.topic, at.partition)
            del self.assigned[place]
            self.queue = [one for one in self.queue if (one.topic(), one.partition()) != place]

    def fetch(self) -> None:
        while self.assigned and len(self.queue) < self._ahead:
            for at, offset in self.assigned.items():
                offset += offset % 7 == 0
                self.queue.append(message(at, offset))
                self.assigned[at] = offset + 1
                self.fetched += 1

    def poll(self, _: float) -> Message | None:
        self.fetch()
        return self.queue.pop(0) if self.queue else None

    def consume(self, most: int, _: float) -> list[Message]:
        found, self.queue = self.queue[:most], self.queue[most:]
        return found


def reader_of(consumer: Consumer, most: int = 10, **more: int) -> LibrdkafkaConsumer:
    return LibrdkafkaConsumer(consumer, most, lambda topic: BY_ID.get(topic, ""), **more)


def offsets(records: list[Record], at: NamedPartition) -> list[int]:
    return [record.offset for record in records if (record.topic, record.partition) == at]


def expected(begin: int) -> Iterator[int]:
    offset = begin
    while True:
        offset += offset % 7 == 0
        yield offset
        offset += 1


PLACES = st.sampled_from([A, B, NAMED])
RECEIVE, DOUBTS, CONFIRM, DOUBT = (st.just((name,)) for name in ("receive", "doubts", "confirm", "doubt"))
TAKE, READ = st.tuples(st.just("take"), st.integers(1, 40)), st.tuples(st.just("read"), PLACES, st.integers(0, 50))
CHANGE = st.tuples(st.sampled_from(["pause", "resume", "stop"]), PLACES)
STEPS = st.lists(
    st.one_of(RECEIVE, RECEIVE, RECEIVE, TAKE, TAKE, DOUBTS, CONFIRM, DOUBTS, CONFIRM, DOUBT, READ, CHANGE), min_size=30
)
END: list[Any] = [
    *[("resume", at) for at in (A, B, NAMED)],
    ("doubt",),
    *[("doubts",), ("confirm",), ("take", 1_000)],
]


@pytest.mark.slow
@settings(max_examples=300)
@given(STEPS)
def test_returned_records_match_a_reference_list(steps: list[Any]) -> None:
    """The model of each partition is its log from the start offset, and whether its records may be returned now."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(librdkafka_reader, "_MIN_KEPT", 8)
        patch.setattr(librdkafka_reader, "KEPT_RECORDS", 20)
        consumer = Consumer()
        reader = reader_of(consumer)
        references: dict[NamedPartition, Iterator[int]] = {}
        reads: dict[NamedPartition, int] = {}
        """How often reading was started for each partition."""
        paused: set[NamedPartition] = set()
        received: dict[NamedPartition, int] = {}
        confirmed: dict[NamedPartition, int] = {}
        asked: Any = None
        last: dict[NamedPartition, int] = {}
        for step in [*[("read", at, 1) for at in (A, B, NAMED)], *steps, *END]:
            match step:
                case ("read", at, offset):
                    reader.read(at, offset)
                    references[at], last[at] = expected(offset), offset
                    reads[at] = reads.get(at, 0) + 1
                    received[at] = confirmed[at] = offset
                    paused.discard(at)
                case ("stop", at):
                    reader.stop(at)
                    references.pop(at, None)
                case ("pause", at) if at in references:
                    reader.pause(at)
                    paused.add(at)
                case ("resume", at) if at in references:
                    reader.resume(at)
                    paused.discard(at)
                case ("receive",):
                    reader.receive(0)
                    for at in references:
                        received[at] = reader._flows[at].fetched
                case ("doubts",) if asked is None:
                    asked = reader.doubts(), dict(received), dict(reads)
                case ("confirm",) if asked is not None:
                    reader.confirm(asked[0])
                    for at, through in asked[1].items():
                        if asked[2].get(at) == reads.get(at) and at in references:
                            confirmed[at] = max(confirmed[at], through)
                    asked = None
                case ("doubt",) if asked is not None:
                    reader.doubt(asked[0])
                    asked = None
                case ("take", most):
                    found = reader.take(most)
                    assert len(found) <= most
                    assert {
                        NamedPartition(record.topic, record.partition) for record in found
                    } <= references.keys() - paused
                    for at in references:
                        for offset in offsets(found, at):
                            assert offset == next(references[at])
                            assert at == NAMED or offset < confirmed[at], "returned before the topic id was confirmed"
                            last[at] = offset + 1
            for at in references:
                assert last[at] <= reader.position(at) <= received[at]
                assert len(reader._flows[at].kept) <= 20 + 10, "the limit plus one receive"
        for at in references:
            assert reader.position(at) == received[at], "no record stays buffered"
            assert next(references[at]) >= received[at]


@pytest.mark.parametrize("silent", [False, True])
def test_leaders_of_new_topics_are_requested_once_and_together(silent: bool) -> None:
    consumer = Consumer()
    consumer.silent = silent
    reader = reader_of(consumer)
    for places in ([A, NAMED, NamedPartition("a", 1)], [B], [A, B, NAMED]):
        for at in places:
            reader.read(at, 1)
        reader.receive(0)
    assert consumer.led == [{"a", "named"}, {"b"}]
    assert consumer.assigned.keys() == {A, B, NAMED, NamedPartition("a", 1)}


@pytest.mark.broker
def test_new_topics_do_not_wait_for_the_periodic_metadata_scan(
    broker: LocalBroker, new_topic: Callable[..., str]
) -> None:
    logged: list[str] = []
    log = logging.getLogger("librdkafka's own")
    log.setLevel(logging.DEBUG)
    log.propagate = False
    log.addHandler(SimpleNamespace(level=0, handle=lambda line: logged.append(line.getMessage())))  # type: ignore[arg-type]
    settings = DECIDED | {"bootstrap.servers": broker.bootstrap_servers, "debug": "metadata"}
    consumer = RealConsumer(settings, logger=log)
    producer = Producer({"bootstrap.servers": broker.bootstrap_servers})
    reader = LibrdkafkaConsumer(consumer, 10, lambda _topic: "")
    # Without our lookup, each topic needs one periodic scan. A scan can also happen by chance if the broker is slow.
    topics = 0
    while topics - sum("refresh unavailable topics" in line and "Request metadata" in line for line in logged) < 3:
        topics += 1
        assert topics <= 20, "nearly all topics were found by the periodic scan"
        at = NamedPartition(new_topic("led"), 0)
        producer.produce(at.topic, b"v")
        assert producer.flush(BOUND_S) == 0
        reader.read(at, 0)
        wait_until(lambda: reader.receive(0.1) > 0 and reader.take(10) != [], f"the record of {at.topic} arrives")
    consumer.close()
    assert any("query partition leaders" in line for line in logged)


def test_briefly_paused_partition_is_not_fetched_twice() -> None:
    consumer = Consumer()
    reader = reader_of(consumer)
    reader.read(NAMED, 1)
    reader.receive(0)
    assert offsets(reader.take(4), NAMED) == [1, 2, 3, 4]
    reader.pause(NAMED)
    for _ in range(5):
        reader.receive(0)
    assert reader.take(100) == []
    reader.resume(NAMED)
    assert offsets(reader.take(3), NAMED) == [5, 6, 8]
    assert consumer.fetched == 6 * 10 + 20, "and nothing was dropped"
    assert offsets(reader.take(100), NAMED)[-1] == 69


def test_long_paused_partition_stops_fetching_and_resumes_at_its_offset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(librdkafka_reader, "_MIN_KEPT", 20)
    monkeypatch.setattr(librdkafka_reader, "KEPT_RECORDS", 20)
    consumer = Consumer()
    reader = reader_of(consumer)
    for at in (NAMED, A):
        reader.read(at, 1)
    reader.pause(NAMED)
    taken: list[Record] = []
    for _ in range(20):
        reader.receive(0)
        reader.confirm(reader.doubts())
        taken += reader.take(10)
    assert consumer.assigned.keys() == {A}
    assert len(offsets(taken, A)) > 100
    reader.resume(NAMED)
    for _ in range(20):
        taken += reader.take(10)
        reader.receive(0)
        reader.confirm(reader.doubts())
    assert offsets(taken, NAMED)[:30] == [at for at, _ in zip(expected(1), range(30), strict=False)]
    assert consumer.assigned.keys() == {A, NAMED}


def test_buffer_of_large_values_is_limited_by_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(librdkafka_reader, "KEPT_BYTES", 2_500)
    consumer = Consumer(ahead=0)
    reader = reader_of(consumer, most=1)
    reader.read(NAMED, 0)
    reader.pause(NAMED)
    for offset in range(4):
        consumer.queue.append(message(NAMED, offset, value=b"x" * 1_000))
        reader.receive(0)
    assert [flow.fetched for flow in reader._flows.values()] == [3]
    assert consumer.assigned == {}


@pytest.mark.parametrize("payload", [{"value": b"x" * 1_000}, {"headers": [("h", b"x" * 1_000)]}])
def test_paused_partitions_share_one_limit_and_are_fetched_again(monkeypatch: pytest.MonkeyPatch, payload: Any) -> None:
    monkeypatch.setattr(librdkafka_reader, "KEPT_BYTES", 1_000)
    consumer, places = Consumer(ahead=0), [NamedPartition("named", number) for number in range(20)]
    reader = reader_of(consumer)
    for at in places:
        reader.read(at, 5)
        reader.pause(at)
    for at in places:
        consumer.queue.append(message(at, 5, **payload))
        reader.receive(0)
    assert sum(len(flow.kept) for flow in reader._flows.values()) <= 3
    assert (reader.position(places[0]), places[0] in consumer.assigned) == (5, False)
    reader.resume(places[0])
    reader.receive(0)
    assert places[0] in consumer.assigned
    consumer.queue.append(message(places[0], 5, **payload))
    reader.receive(0)
    assert [(record.partition, record.offset) for record in reader.take(10)] == [(0, 5)]


def test_large_values_are_returned_in_small_batches() -> None:
    other = NamedPartition("other", 0)
    consumer = Consumer(ahead=0)
    reader = reader_of(consumer, at_once_bytes=2_500)
    for at in (NAMED, other):
        reader.read(at, 0)
        consumer.queue += [message(at, offset, value=b"x" * 1_000) for offset in range(4)]
    reader.receive(0)
    found = [[(record.topic, record.offset) for record in reader.take(10)] for _ in range(4)]
    assert found == [
        [("named", 0), ("named", 1), ("other", 0)],
        [("named", 2), ("named", 3), ("other", 1)],
        [("other", 2), ("other", 3)],
        [],
    ]


def test_trailing_gap_is_detected_from_the_partition_end() -> None:
    consumer = Consumer(ahead=0)
    reader = reader_of(consumer)
    for at in (NAMED, A):
        reader.read(at, 3)
    consumer.queue = [message(at, 5, code=ConfluentError._PARTITION_EOF) for at in (NAMED, A)]
    reader.receive(0)
    assert (reader.position(NAMED), reader.position(A)) == (5, 3)
    reader.confirm(reader.doubts())
    assert reader.position(A) == 5


def test_error_is_reported_after_the_preceding_records() -> None:
    consumer = Consumer(ahead=0)
    reader = reader_of(consumer)
    reader.read(NAMED, 0)
    reader.read(A, 0)
    consumer.queue = [
        message(NAMED, 0),
        message(NAMED, 1, code=ConfluentError._AUTO_OFFSET_RESET),
        message(NamedPartition("a", -1), 0, code=ConfluentError.TOPIC_AUTHORIZATION_FAILED),
    ]
    reader.receive(0)
    found = reader.failed()
    assert found is not None
    assert (found.at, found.offset, type(found.error)) == (A, 0, TopicAuthorizationFailedError)
    reader.stop(A)
    assert reader.failed() is None, "the other partition still has a buffered record"
    assert len(reader.take(10)) == 1
    found = reader.failed()
    assert found is not None
    assert (found.at, found.offset, type(found.error)) == (NAMED, 1, OffsetOutOfRangeError)
    assert (found.missed, found.first, found.leader_epoch) == (1, 0, 7)
    reader.again(NAMED)
    assert reader.failed() is None
    reader.receive(0)
    consumer.queue = [message(NAMED, 1)]
    reader.receive(0)
    assert offsets(reader.take(10), NAMED) == [1]


def test_stale_offset_reset_error_is_ignored() -> None:
    consumer = Consumer(ahead=0)
    reader = reader_of(consumer)
    reader.read(NAMED, 0)
    reader.receive(0)
    reader.read(NAMED, 5)
    reader.receive(0)
    consumer.queue = [message(NAMED, 0, code=ConfluentError._AUTO_OFFSET_RESET)]
    reader.receive(0)
    assert reader.failed() is None
    consumer.queue = [message(NAMED, 8, code=ConfluentError._AUTO_OFFSET_RESET)]
    reader.receive(0)
    found = reader.failed()
    assert found is not None
    assert (found.offset, found.missed, found.first, found.leader_epoch) == (5, 8, 5, None)
    consumer.queue = [message(NAMED, offset) for offset in range(5, 9)]
    reader.receive(0)
    assert offsets(reader.take(10), NAMED) == [5, 6, 7, 8]
    assert reader.failed() is None, "the missing offset has arrived"
    for faulty in (
        message(NAMED, 0, code=ConfluentError.TOPIC_AUTHORIZATION_FAILED),
        message(NAMED, 8, code=ConfluentError._LOG_TRUNCATION),
    ):
        reader.receive(0)
        consumer.queue = [faulty]
        reader.receive(0)
        assert reader.failed() is not None
        reader.again(NAMED)


def test_nothing_is_returned_after_an_unreadable_record() -> None:
    consumer = Consumer(ahead=0)
    reader = reader_of(consumer)
    reader.read(NAMED, 1)
    consumer.queue = [message(NAMED, 1), broken(NAMED, 2), message(NAMED, 3, leader_epoch=8)]
    reader.receive(0)
    assert offsets(reader.take(10), NAMED) == [1]
    found = reader.failed()
    assert found is not None
    assert (found[0], found[1], type(found[2]), found.leader_epoch) == (NAMED, 2, CorruptRecordError, 7)
    assert reader.position(NAMED) == 2


# --- columnar and one-by-one decoding ---------------------------------------------------------------------------------


class OneByOne:
    """A reference implementation that decodes one partition's messages one by one."""

    def __init__(self, topic_id: str) -> None:
        self.topic_id, self.records = topic_id, list[Record]()
        self.fetched, self.bytes = 3, 0
        self.leader_epoch: int | None = None
        self.failure, self.is_over = "", False

    def note(self, one: Any) -> None:
        topic, number, offset, error = one.topic(), one.partition(), one.offset(), one.error()
        if error is not None and number is None:
            self.failure = "TopicAuthorizationFailedError"
        elif self.is_over:
            return
        elif error is not None:
            if error.code() == ConfluentError._PARTITION_EOF:
                self.fetched = max(self.fetched, offset)
            else:
                self.failure = "TopicAuthorizationFailedError"
        elif offset >= self.fetched:
            try:
                headers = tuple(one.headers() or ())
            except SystemError:
                self.failure, self.is_over = "CorruptRecordError", True
                return
            key, value = one.key(), one.value()
            time_ms = one.timestamp()[1]
            self.records.append(Record(topic, number, offset, key, value, headers, time_ms, self.topic_id))
            self.fetched, self.leader_epoch = offset + 1, one.leader_epoch()
            self.bytes += len(key or b"") + len(value or b"") + sum(len(value or b"") for _, value in headers)


PAYLOADS = st.none() | st.binary(max_size=3)
HEADERS = st.none() | st.lists(st.tuples(st.sampled_from(["", "a", "b"]), PAYLOADS), max_size=2)
SOUND = st.builds(
    lambda at, offset, key, value, headers, epoch, time: MAKE(
        *at, offset, key, value, headers, timestamp=time, leader_epoch=epoch
    ),
    *(st.sampled_from([A, B, NAMED, NamedPartition("unread", 0)]), st.integers(0, 12), PAYLOADS, PAYLOADS, HEADERS),
    *(st.sampled_from([-1, 0, 7]), st.tuples(st.sampled_from([0, 1, 2]), st.integers(-1, 9))),
)
RISING = st.builds(
    lambda at, begin, count: [message(at, offset) for offset in range(begin, begin + count)],
    *(st.sampled_from([A, NAMED]), st.integers(0, 9), st.integers(1, 9)),
)
FAULTY = st.builds(
    lambda at, offset, code: message(at, offset, code=code),
    *(st.sampled_from([A, B, NAMED, NamedPartition("unread", 0)]), st.integers(0, 12)),
    st.sampled_from([ConfluentError._PARTITION_EOF, ConfluentError.TOPIC_AUTHORIZATION_FAILED]),
) | st.just(message(NamedPartition("b", -1), 0, code=ConfluentError.TOPIC_AUTHORIZATION_FAILED))
UNREADABLE = st.builds(lambda at, offset: broken(at, offset), st.sampled_from([A, NAMED]), st.integers(4, 12))
CAME = st.lists(RISING | st.lists(SOUND | SOUND | FAULTY | UNREADABLE, max_size=5), max_size=6)


@settings(max_examples=300)
@example(
    [[[message(NAMED, 5, code=ConfluentError._PARTITION_EOF), message(NAMED, 9, code=ConfluentError._PARTITION_EOF)]]]
)
@given(st.lists(CAME, max_size=3))
def test_columns_match_the_individual_messages(calls: list[list[list[Message]]]) -> None:
    consumer = Consumer(ahead=0)
    reader = reader_of(consumer, most=1_000)
    references = {at: OneByOne(BY_ID.get(at.topic, "")) for at in (A, B, NAMED)}
    for at in references:
        reader.read(at, 3)
    for call in calls:
        reader._apply_assignment()
        consumer.queue = [one for part in call for one in part]
        for one in consumer.queue:
            for at, reference in references.items():
                if (one.topic(), one.partition() if one.partition() is not None else at.partition) == at:
                    reference.note(one)
        assert reader.receive(0) == sum(map(len, call))
        for at, reference in references.items():
            flow = reader._flows[at]
            assert flow.kept == reference.records
            assert (flow.fetched, flow.kept_bytes, flow.leader_epoch) == (
                reference.fetched,
                reference.bytes,
                reference.leader_epoch,
            )
            assert type(flow.failure).__name__ == (reference.failure or "NoneType")
            assert flow.is_requested != reference.is_over


def test_backlog_stays_queued_while_enough_unpaused_records_are_buffered() -> None:
    consumer = Consumer(ahead=0)
    reader = reader_of(consumer, most=2)
    reader.read(NAMED, 0)
    consumer.queue += [message(NAMED, offset) for offset in range(9)]
    assert [reader.replenish(), reader.replenish()] == [6, 0]
    reader.pause(NAMED)
    assert reader.replenish() == 3
