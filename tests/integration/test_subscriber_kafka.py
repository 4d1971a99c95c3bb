"""The Subscriber on a real broker; the sequencer is a thread without Spark."""

import gc
import random
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import combinations
from typing import Any

import pytest
from builders.odd_headers import NotUtf8
from confluent_kafka import Producer
from harness.thread_sequencer import ThreadSequencer
from kafka import KafkaAdminClient, KafkaProducer, TopicPartition
from kafka.consumer.fetcher import ConsumerRecord
from kafka.errors import MessageSizeTooLargeError
from waiting import wait_until

from totalorder.errors import EventsLost, Fenced, SequencerUnavailable
from totalorder.kafka.base_transport import KafkaTransport
from totalorder.kafka.factory import Client, transport_of
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.transport import Partition, Record
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.wire.cuts import Cut, encode_cut
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber import Event, Lost, Subscriber

pytestmark = pytest.mark.broker
NewTopic = Callable[..., str]
MakeTransport = Callable[..., KafkaTransport]


@pytest.fixture(scope="module")
def producer(broker: LocalBroker) -> Iterator[KafkaProducer]:
    with kafka_clients.producer(broker.bootstrap_servers) as made:
        yield made


def publish(producer: KafkaProducer, topic: str, *values: str, key: str | None = None) -> None:
    for value in values:
        producer.send(topic, value=value.encode(), key=None if key is None else key.encode())
    producer.flush(10)


def take(subscriber: Subscriber, count: int) -> list[Any]:
    """The next events, acknowledged."""
    events: list[Any] = []
    while len(events) < count:
        event = subscriber.poll(30)
        assert event is not None, f"{len(events)} of {count} events came"
        subscriber.ack(event)
        events.append(event)
    return events


@pytest.mark.both_clients
def test_three_subscribers_agree_through_a_restart_and_a_change(
    broker: LocalBroker, producer: KafkaProducer, new_topic: NewTopic, unique_name: Callable[[str], str], client: Client
) -> None:
    a, b, c = (new_topic(name, partitions=2) for name in "abc")
    domain, servers = unique_name("domain"), broker.bootstrap_servers
    settings: dict[str, Any] = {"domain": domain, "bootstrap_servers": servers, "client": client}
    with ThreadSequencer(servers, domain, [a, b, c]):
        subscribers = [
            Subscriber(topics, id=str(index), **settings) for index, topics in enumerate([[a, b], [b, c], [a, b, c]])
        ]
        for number in range(20):
            for topic in (a, b, c):
                publish(producer, topic, f"{topic} {number}")
        seen = [take(subscriber, 15) for subscriber in subscribers]
        subscribers[0].close()
        subscribers[0] = Subscriber([a, b, c], id="0", **settings)
        subscribers[1].subscribe([a])
        publish(producer, a, "after the changes")
        for subscriber, events in zip(subscribers, seen, strict=True):
            while events[-1].value != b"after the changes":
                events += take(subscriber, 1)
            subscriber.close()
    assert [len(events) for events in seen] == [41, 41, 61]
    assert {event.tag for events in seen for event in events} == {None}
    for one, other in combinations(seen, 2):
        common = {event.g for event in one} & {event.g for event in other}
        assert len(common) > 15
        assert [e.g for e in one if e.g in common] == [e.g for e in other if e.g in common]


def test_redelivers_what_a_killed_process_did_not_acknowledge(
    broker: LocalBroker, producer: KafkaProducer, new_topic: NewTopic, unique_name: Callable[[str], str], client: Client
) -> None:
    topic, domain, servers = new_topic("orders"), unique_name("domain"), broker.bootstrap_servers
    settings: dict[str, Any] = {
        "id": "s",
        "domain": domain,
        "bootstrap_servers": servers,
        "client": client,
        "save_interval_s": 0,
    }
    with ThreadSequencer(servers, domain, [topic]):
        old = Subscriber([topic], **settings)
        publish(producer, topic, *"1234")
        take(old, 2)
        assert old.poll(10) is not None  # and never acknowledged
        with Subscriber([topic], **settings) as new:
            events = take(new, 2)
            publish(producer, topic, "5")
            events += take(new, 1)
            with pytest.raises(Fenced, match="another process took over"):
                take(old, 3)  # what was ready before may still come
        old.close()
        with Subscriber([topic], **settings) as newest:
            publish(producer, topic, "6")
            events += take(newest, 1)
    told = [(event.value, event.tag) for event in events if event.value != b"4"]
    assert told == [(b"3", "redelivered"), (b"5", None), (b"6", None)]
    assert events[1].value == b"4", "tagged only if the old process was about to deliver it, which depends on timing"


def test_topics_by_key_with_values_of_every_kind(
    broker: LocalBroker, producer: KafkaProducer, new_topic: NewTopic, unique_name: Callable[[str], str], client: Client
) -> None:
    kafka_topic, domain, servers = new_topic("all", partitions=3), unique_name("domain"), broker.bootstrap_servers
    with (
        ThreadSequencer(servers, domain, [kafka_topic], topic_by="key"),
        Subscriber(["x", "y"], id="s", domain=domain, bootstrap_servers=servers, client=client) as subscriber,
    ):
        sent: list[tuple[bytes | None, bytes | None]] = [
            (b"x", b"1"),
            (b"z", b"other"),
            (b"\xff", b"not UTF-8"),
            (None, b"no key"),
            (b"y", None),
            (b"x", b""),
            (b"y", b"\x00" * 500_000),
        ]
        for key, value in sent:
            producer.send(kafka_topic, key=key, value=value)
        producer.flush(10)
        events = take(subscriber, 4)
    assert {(event.key, event.value) for event in events} == {sent[0], sent[4], sent[5], sent[6]}
    assert {event.topic for event in events} == {"x", "y"}
    assert {event.kafka_topic for event in events} == {kafka_topic}


def test_an_event_of_exactly_the_size_limit_is_delivered(
    broker: LocalBroker, new_topic: NewTopic, unique_name: Callable[[str], str], client: Client
) -> None:
    """Events at the broker's size limit, and at a topic's limit that exceeds the usual fetch response size."""
    small, large = new_topic("small"), new_topic("large", max_message_bytes="9000000")
    sizes = {small: 1_048_588 - 72, large: 9_000_000 - 74}  # minus the overhead of a one-record batch
    domain, servers = unique_name("domain"), broker.bootstrap_servers
    with (
        ThreadSequencer(servers, domain, [small, large]),
        Subscriber([small, large], id="s", domain=domain, bootstrap_servers=servers, client=client) as subscriber,
    ):
        for topic, size in sizes.items():
            with kafka_clients.producer(servers, max_request_size=10_000_000) as producer:
                producer.send(topic, value=b"x" * size).get(30)
        with kafka_clients.producer(servers, max_request_size=10_000_000) as producer:
            one_more = producer.send(small, value=b"x" * (sizes[small] + 1))
            with pytest.raises(MessageSizeTooLargeError):
                one_more.get(30)
        events = take(subscriber, 2)
    assert {event.topic: len(event.value or b"") for event in events} == sizes


def test_reading_continues_after_trailing_transaction_markers(
    broker: LocalBroker, new_topic: NewTopic, unique_name: Callable[[str], str], client: Client
) -> None:
    topic, domain, servers = new_topic("orders"), unique_name("domain"), broker.bootstrap_servers
    publisher = Producer({"bootstrap.servers": servers, "transactional.id": domain})
    publisher.init_transactions(60)

    def transact(value: bytes, *, kept: bool = True) -> None:
        publisher.begin_transaction()
        publisher.produce(topic, value=value)
        publisher.flush(60)
        publisher.commit_transaction(60) if kept else publisher.abort_transaction(60)

    values = []
    with ThreadSequencer(servers, domain, [topic]):
        for value in (b"1", b"2"):
            with Subscriber([topic], id="s", domain=domain, bootstrap_servers=servers, client=client) as subscriber:
                transact(value)
                values += [event.value for event in take(subscriber, 1)]
                transact(b"never", kept=False)
        with Subscriber([topic], id="s", domain=domain, bootstrap_servers=servers, client=client) as subscriber:
            transact(b"3")
            values += [event.value for event in take(subscriber, 1)]
    assert values == [b"1", b"2", b"3"]


def test_lost_events_stop_the_subscriber_by_name(
    broker: LocalBroker,
    producer: KafkaProducer,
    kafka_admin: object,
    new_topic: NewTopic,
    unique_name: Callable[[str], str],
    client: Client,
) -> None:
    topic, domain, servers = new_topic("orders"), unique_name("domain"), broker.bootstrap_servers
    settings: dict[str, Any] = {"id": "s", "domain": domain, "bootstrap_servers": servers, "client": client}
    with ThreadSequencer(servers, domain, [topic]):
        with Subscriber([topic], **settings) as subscriber:
            publish(producer, topic, *"123")
            take(subscriber, 1)
        kafka_admin.delete_records({TopicPartition(topic, 0): 2})  # type: ignore[attr-defined]
        with pytest.raises(EventsLost, match=rf"{topic}\[0\]@1"), Subscriber([topic], **settings) as subscriber:
            subscriber.poll(30)
        with Subscriber([topic], start="now", **settings) as subscriber:
            publish(producer, topic, "4")
            assert take(subscriber, 1)[0].value == b"4"


def test_subscriber_can_skip_deleted_stamps(
    broker: LocalBroker,
    producer: KafkaProducer,
    kafka_admin: KafkaAdminClient,
    new_topic: NewTopic,
    unique_name: Callable[[str], str],
    client: Client,
) -> None:
    topic, domain, servers = new_topic("orders"), unique_name("domain"), broker.bootstrap_servers
    settings: dict[str, Any] = {"domain": domain, "bootstrap_servers": servers, "client": client}
    with ThreadSequencer(servers, domain, [topic]), Subscriber([topic], id="witness", **settings) as witness:
        Subscriber([topic], id="s", **settings).close()
        publish(producer, topic, *"123")
        take(witness, 3)
        with closing(transport_of(client)(servers)) as transport:
            stamps = [Partition(f"{domain}.stamps", at) for at in range(transport.partitions(f"{domain}.stamps"))]
            ends = transport.end_offsets(stamps)
        kafka_admin.delete_records({TopicPartition(at.topic, at.number): end for at, end in ends.items()})
        publish(producer, topic, *"45")
        with Subscriber([topic], id="s", on_lost="skip", **settings) as subscriber:
            lost, *events = take(subscriber, 3)
    assert (lost.kafka_topic, lost.passed_over.topics) == (f"{domain}.stamps", (topic,))
    assert list(lost.passed_over.offsets.values()) == [(0, 2)]
    assert [(event.value, event.n) for event in events] == [(b"4", 4), (b"5", 5)]


def test_subscriber_skips_only_the_deleted_events(
    broker: LocalBroker,
    producer: KafkaProducer,
    kafka_admin: KafkaAdminClient,
    new_topic: NewTopic,
    unique_name: Callable[[str], str],
    client: Client,
) -> None:
    """One partition has lost its first events, one has lost all, and one has lost none."""
    some, every, none = (new_topic(name) for name in ("some", "every", "none"))
    domain, servers = unique_name("domain"), broker.bootstrap_servers
    settings: dict[str, Any] = {"id": "s", "domain": domain, "bootstrap_servers": servers, "client": client}
    with ThreadSequencer(servers, domain, [some, every, none]), Subscriber([none], **settings | {"id": "w"}) as watch:
        Subscriber([some, every, none], **settings).close()
        for topic in (some, every, none):
            publish(producer, topic, *map(str, range(20)))
        take(watch, 20)  # all events are stamped
        kafka_admin.delete_records({TopicPartition(some, 0): 5, TopicPartition(every, 0): 20})
        with Subscriber([some, every, none], on_lost="skip", **settings) as subscriber:
            events = take(subscriber, 60)
    assert [event.g for event in events] == sorted(event.g for event in events)
    gone = {(event.topic, event.first_offset) for event in events if isinstance(event, Lost)}
    assert gone == {(some, offset) for offset in range(5)} | {(every, offset) for offset in range(20)}
    for topic, first in ((some, 5), (none, 0)):
        kept = [event.value for event in events if event.topic == topic and isinstance(event, Event)]
        assert kept == [b"%d" % number for number in range(first, 20)]


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_every_compression_that_producers_use_is_read(
    broker: LocalBroker, new_topic: NewTopic, make_transport: MakeTransport, codec: str
) -> None:
    topic, values = new_topic(codec), [b"%d" % number * 100 for number in range(50)]
    producer: Producer = Producer(
        {"bootstrap.servers": broker.bootstrap_servers, "compression.type": codec, "linger.ms": 50}
    )
    for value in values:
        producer.produce(topic, value=value)
    assert producer.flush(30) == 0
    transport = make_transport(broker.bootstrap_servers)
    try:
        transport.read(Partition(topic, 0), 0)
        found: list[bytes | None] = []
        while len(found) < len(values):
            records = transport.poll(10)
            assert records, f"{len(found)} of {len(values)} records came"
            found += [record.value for record in records]
    finally:
        transport.close()
    assert found == values


def test_events_are_not_starved_by_a_stream_of_responses(
    broker: LocalBroker, producer: KafkaProducer, new_topic: NewTopic, make_transport: MakeTransport
) -> None:
    """One prompt topic always has fetched records, because each in turn is reread from its start."""
    prompt, other = [new_topic("prompt"), new_topic("prompt")], new_topic("other")
    for topic in prompt:
        publish(producer, topic, *map(str, range(1_000)))
    publish(producer, other, "event")
    transport = make_transport(broker.bootstrap_servers, prompt=prompt, max_poll_records=2)
    try:
        for topic in (*prompt, other):
            transport.read(Partition(topic, 0), 0)
        rounds = 0
        while (records := transport.poll(10)) and (last := records[-1]).topic != other:
            if last.offset == 999:
                rounds += 1
                assert rounds < 200, "responses keep arriving, but no event does"
                transport.read(last.at, 0)
        assert records, "the poll returned no records"
    finally:
        transport.close()


def test_topic_is_not_starved_by_a_busy_one(
    broker: LocalBroker,
    producer: KafkaProducer,
    kafka_admin: KafkaAdminClient,
    new_topic: NewTopic,
    make_transport: MakeTransport,
) -> None:
    """Stamps arrive constantly and each triggers a topic id check, which must cover this topic too."""
    busy, topic = new_topic("busy"), new_topic("read")
    (described,) = kafka_admin.describe_topics([topic])
    publish(producer, topic, "it")
    transport = make_transport(broker.bootstrap_servers, prompt=[busy])
    transport.read(Partition(busy, 0), 0)
    number, until_s, found = 0, time.monotonic() + 10, False
    try:
        while not found:
            assert time.monotonic() < until_s, f"the topic starved while another returned {number} records"
            producer.send(busy, value=b"%d" % number).get(10)
            if (number := number + 1) == 10:
                transport.read(Partition(topic, 0, str(described["topic_id"])), 0)
                until_s = time.monotonic() + 10
            found = any(record.topic == topic for record in transport.poll(0.2))
    finally:
        transport.close()


def test_records_do_not_wait_for_the_garbage_collector(
    broker: LocalBroker, producer: KafkaProducer, new_topic: NewTopic, make_transport: MakeTransport
) -> None:
    """A full garbage collection takes about 0.1 s in a process with many imports, so there should be few."""
    topic, count = new_topic("a"), 0
    transport = make_transport(broker.bootstrap_servers)
    transport.read(Partition(topic, 0), 0)
    gc.collect()
    gc.disable()
    try:
        for total in range(20, 400, 20):
            publish(producer, topic, *map(str, range(20)))
            while count < total:
                records = transport.poll(10)
                assert records
                count += len(records)
                records.clear()
        kept = [it for it in gc.get_objects() if isinstance(it, ConsumerRecord | Record) and it.topic == topic]
    finally:
        gc.enable()
        transport.close()
    assert kept == []


def test_a_record_that_cannot_be_read_is_named(
    broker: LocalBroker, producer: KafkaProducer, new_topic: NewTopic, make_transport: MakeTransport
) -> None:
    """The bad record follows enough others for Python to specialize the call, which then checks C results less."""
    topic, count = new_topic("a"), 100
    publish(producer, topic, *["whole"] * count)
    transport = make_transport(broker.bootstrap_servers)
    transport.read(Partition(topic, 0), 0)
    found: list[bytes | None] = []
    while len(found) < count:
        found += [record.value for record in transport.poll(10)]
    producer.send(topic, value=b"broken", headers=[(NotUtf8("name"), b"")]).get(10)
    with pytest.raises(EventsLost, match=rf"{topic}\[0\]@{count} cannot be read.*Header names must be UTF-8"):
        wait_until(lambda: transport.poll(1) is None, "the error is raised")
    transport.close()
    assert found == [b"whole"] * count


def test_a_paused_partition_goes_on_where_it_was(
    broker: LocalBroker, producer: KafkaProducer, new_topic: NewTopic, make_transport: MakeTransport
) -> None:
    paused, other = Partition(new_topic("paused"), 0), Partition(new_topic("other"), 0)
    for number in range(30):
        publish(producer, paused.topic, str(number))
        publish(producer, other.topic, str(number))
    transport = make_transport(broker.bootstrap_servers, max_poll_records=4)
    found: dict[str, list[int]] = {paused.topic: [], other.topic: []}

    def poll_until(enough: Callable[[], bool]) -> None:
        for _ in range(100):
            for record in transport.poll(0.2):
                found[record.topic].append(record.offset)
            if enough():
                return
        raise AssertionError(found)

    try:
        transport.read(paused, 0)
        transport.read(other, 0)
        poll_until(lambda: len(found[paused.topic]) > 0)
        transport.pause(paused)
        before = len(found[paused.topic])
        poll_until(lambda: len(found[other.topic]) == 30)
        assert len(found[paused.topic]) == before
        transport.resume(paused)
        poll_until(lambda: len(found[paused.topic]) == 30)
    finally:
        transport.close()
    assert found == {paused.topic: list(range(30)), other.topic: list(range(30))}


def test_seek_during_a_fetch_returns_records_from_the_new_offset(
    broker: LocalBroker, new_topic: NewTopic, make_transport: MakeTransport
) -> None:
    """A client prefetches. No record fetched before a seek may be returned after it."""
    moved, other, rng = Partition(new_topic("moved"), 0), Partition(new_topic("other"), 0), random.Random(1)
    producer: Producer = Producer({"bootstrap.servers": broker.bootstrap_servers, "linger.ms": 20})
    for number in range(5_000):
        producer.produce(moved.topic, value=b"%d" % number)
        producer.produce(other.topic, value=b"%d" % number)
    assert producer.flush(30) == 0
    transport = make_transport(broker.bootstrap_servers, max_poll_records=50)
    try:
        transport.read(other, 0)
        expected = {other: 0}
        for _ in range(60):
            expected[moved] = begin = rng.randrange(4_000)
            transport.read(moved, begin)
            while expected[moved] < begin + rng.choice([1, 100]):
                for record in transport.poll(10):
                    assert record.offset == expected[record.at]
                    expected[record.at] += 1
    finally:
        transport.close()


@pytest.mark.parametrize("max_buffered", [1, 7])
def test_little_buffers_deliver_everything(
    broker: LocalBroker,
    producer: KafkaProducer,
    new_topic: NewTopic,
    unique_name: Callable[[str], str],
    max_buffered: int,
    client: Client,
) -> None:
    topics, domain, servers = (
        [new_topic(n, partitions=3) for n in "ab"],
        unique_name("domain"),
        broker.bootstrap_servers,
    )
    with (
        ThreadSequencer(servers, domain, topics),
        Subscriber(
            topics, id="s", domain=domain, bootstrap_servers=servers, client=client, max_buffered=max_buffered
        ) as subscriber,
    ):
        for number in range(40):
            producer.send(topics[number % 2], value=str(number).encode())
        producer.flush(10)
        events = take(subscriber, 40)
    assert sorted(int(event.value or b"") for event in events) == list(range(40))
    assert [event.g for event in events] == sorted(event.g for event in events)


def test_start_without_a_sequencer_raises_sequencer_unavailable(
    broker: LocalBroker, unique_name: Callable[[str], str]
) -> None:
    with pytest.raises(SequencerUnavailable, match="totalorder sequence"):
        Subscriber(
            ["t"],
            id="s",
            domain=unique_name("domain"),
            bootstrap_servers=broker.bootstrap_servers,
            start_timeout_s=1,
        )


# --- topics that are deleted and created again ------------------------------------------------------------------------


def recreate(admin: KafkaAdminClient, topic: str) -> str:
    """Recreate a topic and return its new id."""
    admin.delete_topics([topic])
    wait_until(lambda: topic not in admin.list_topics(), f"{topic} is deleted")
    admin.create_topics({topic: {"num_partitions": 1}})
    admin.wait_for_topics([topic])
    return str(admin.describe_topics([topic])[0]["topic_id"])


@pytest.mark.parametrize("stays", [True, False], ids=["running", "away"])
def test_goes_on_with_a_topic_that_was_created_again(
    broker: LocalBroker,
    producer: KafkaProducer,
    kafka_admin: KafkaAdminClient,
    new_topic: NewTopic,
    unique_name: Callable[[str], str],
    stays: bool,
    client: Client,
) -> None:
    """All events of the old topic were delivered. The subscriber is running or stopped during the recreation."""
    topic, other = new_topic("orders"), new_topic("other")
    domain, servers = unique_name("domain"), broker.bootstrap_servers
    settings: dict[str, Any] = {"id": "s", "domain": domain, "bootstrap_servers": servers, "client": client}
    with ThreadSequencer(servers, domain, [topic, other]) as sequencer:
        subscriber = Subscriber([topic, other], **settings)
        publish(producer, topic, *"123")
        publish(producer, other, *"45")
        events = take(subscriber, 5)
        if not stays:
            subscriber.close()
        with sequencer.apart_from(topic):
            topic_id = recreate(kafka_admin, topic)
            publish(producer, topic, *"6789")
        if not stays:
            subscriber = Subscriber([topic, other], **settings)
        events += take(subscriber, 4)
        publish(producer, other, "10")
        events += take(subscriber, 1)
        subscriber.close()
        later = Subscriber([topic, other], **settings)
        publish(producer, topic, "11")
        events += take(later, 1)
        position = later._session.machine.position()
        later.close()
    assert sorted(int(event.value or b"") for event in events) == list(range(1, 12))
    assert [event.g for event in events] == sorted({event.g for event in events})
    of_topic = [event for event in events if event.topic == topic]
    assert [event.n for event in of_topic] == list(range(1, 9))
    assert [(event.topic_id == topic_id, event.offset) for event in of_topic] == [
        *((False, offset) for offset in range(3)),
        *((True, offset) for offset in range(5)),
    ]
    assert {source.topic_id for source in position.sources if source.topic == topic} == {topic_id}


@pytest.mark.long
def test_unread_stamped_events_of_a_deleted_topic_are_lost(
    broker: LocalBroker,
    producer: KafkaProducer,
    kafka_admin: KafkaAdminClient,
    new_topic: NewTopic,
    unique_name: Callable[[str], str],
    client: Client,
) -> None:
    topic, other = new_topic("orders"), new_topic("other")
    domain, servers = unique_name("domain"), broker.bootstrap_servers
    settings: dict[str, Any] = {"id": "s", "domain": domain, "bootstrap_servers": servers, "client": client}
    with ThreadSequencer(servers, domain, [topic, other]) as sequencer:
        watch = Subscriber([topic, other], **settings | {"id": "w"})
        with Subscriber([topic, other], **settings) as subscriber:
            publish(producer, topic, *"123")
            take(subscriber, 1)
        take(watch, 3)
        with sequencer.apart_from(topic):
            recreate(kafka_admin, topic)
            publish(producer, topic, *"456")
        seen = take(watch, 3)
        watch.close()
        told = rf"{topic}\[0\]@1 .* is stamped .* topic {topic} with id \S+ was deleted or recreated"
        with pytest.raises(EventsLost, match=told), Subscriber([topic, other], **settings) as subscriber:
            take(subscriber, 1)
        with Subscriber([topic, other], on_lost="skip", **settings) as subscriber:
            events = take(subscriber, 5)
    assert [event.first_offset for event in events if isinstance(event, Lost)] == [1, 2]
    assert [(e.value, e.offset) for e in events[2:] if isinstance(e, Event)] == [(b"4", 0), (b"5", 1), (b"6", 2)]
    assert [(event.g, event.n, event.topic_id) for event in events[2:]] == [(e.g, e.n, e.topic_id) for e in seen]
    assert events[0].topic_id != events[2].topic_id


def test_a_pattern_delivers_new_topics_from_their_first_events(broker, producer, new_topic, unique_name, client):
    topics = a, while_running, while_stopped = [new_topic(name, partitions=2) for name in "abc"]
    domain, servers = unique_name("domain"), broker.bootstrap_servers
    settings = {"domain": domain, "bootstrap_servers": servers, "client": client}
    with ThreadSequencer(servers, domain, topics), Subscriber(topics, id="listed", **settings) as listed:
        Subscriber([a], id="s", **settings).close()  # this sequencer writes no cuts, so only stamps show the others
        with Subscriber(pattern="|".join(topics), id="s", **settings) as subscriber:
            for topic in [while_running, a] * 5:
                publish(producer, topic, "1")
            events = take(subscriber, 7)
        for topic in [while_stopped, a, while_running] * 5:
            publish(producer, topic, "2")
        expected = take(listed, 25)
        with Subscriber(pattern="|".join(topics), id="s", **settings) as subscriber:
            events += take(subscriber, 18)
    assert [(event.g, event.topic, event.n) for event in events] == [(one.g, one.topic, one.n) for one in expected]


def test_a_topic_of_a_pattern_joins_and_what_is_there_is_drained(
    broker: LocalBroker, producer: KafkaProducer, new_topic: NewTopic, unique_name: Callable[[str], str], client: Client
) -> None:
    a, b = new_topic("a"), new_topic("b")
    domain, servers = unique_name("domain"), broker.bootstrap_servers
    with kafka_clients.admin(servers) as admin:
        ids = {topic["name"]: str(topic["topic_id"]) for topic in admin.describe_topics([a, b])}

    def tell(number: int, *names: str) -> None:
        """Publish a cut that lists these topics as the domain's."""
        zeros, sources = [0] * len(names), [Source(name, ids[name], 0) for name in names]
        cut = Cut.of(domain=domain, incarnation=1, cut=number, sources=sources, begins=zeros, ends=zeros, looks=[])
        record = encode_cut(cut, is_key=True)
        producer.send(f"{domain}.cuts", value=record.value, headers=list(record.headers), partition=0).get(10)

    with ThreadSequencer(servers, domain, [a, b]):
        tell(1, a)
        settings: dict[str, Any] = {"domain": domain, "bootstrap_servers": servers, "client": client}
        with (
            Subscriber([a, b], id="other", **settings) as other,
            Subscriber(pattern=f"{a}|{b}", id="s", **settings) as subscriber,
        ):
            assert subscriber.topics == (a,)
            publish(producer, a, "1", "2")
            events = take(subscriber, 2)
            tell(2, a, b)
            wait_until(lambda: subscriber.poll(0.2) is None and b in subscriber.topics, "the new topic joins")
            publish(producer, b, "3")
            events += take(subscriber, 1)
            publish(producer, a, "4")
            publish(producer, b, "5")
            everything = take(other, 5)  # so all events are stamped
            subscriber.stop(drain=True)
            events += list(subscriber)
    assert [event.g for event in events] == [event.g for event in everything]


def test_partitions_added_during_reading_are_discovered_and_read(
    broker: LocalBroker, kafka_admin: KafkaAdminClient, new_topic: NewTopic, client: Client
) -> None:
    """This happens after a split of the stamps topic, because clients cache the partition count."""
    topic = new_topic("stamps")
    old, new = Partition(topic, 0), Partition(topic, 1)
    with closing(transport_of(client)(broker.bootstrap_servers, prompt=[topic])) as transport:
        transport.read(old, transport.end_offsets([old])[old])
        transport.send(old, None, b"before")
        assert [record.value for record in transport.poll(30)] == [b"before"]
        kafka_admin.create_partitions({topic: 2})
        wait_until(lambda: transport.partitions(topic) == 2, "the partition is there")
        with kafka_clients.producer(broker.bootstrap_servers) as later:
            later.send(topic, value=b"behind", partition=1).get(30)
        assert transport.end_offsets([old, new]) == {old: 1, new: 1}
        transport.stop(old)
        transport.read(new, 0)
        assert [record.value for record in transport.poll(30)] == [b"behind"]
