"""Both clients, and what is built on Readers, on a real broker whose log files are damaged."""

import asyncio
from contextlib import ExitStack, aclosing

import pytest
from builders.event_topics import World
from harness.log_damage import flip_bit, stored_batches, truncate
from harness.thread_sequencer import ThreadSequencer
from ordered_topics.shop import Shop, values
from waiting import wait_until

from totalorder.errors import Error, EventsLost
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import LocalBroker
from totalorder.relay.core.spans import LossEntry
from totalorder.relay.server.kafka import KafkaFeed
from totalorder.sequencer.wire.control import encode_request
from totalorder.sequencer.wire.damage import Damage, skip_of
from totalorder.sequencer.wire.stamps import Source
from totalorder.spark.options import SourceOptions
from totalorder.spark.task import read_range
from totalorder.subscriber import Lost, Reader, Subscriber

pytestmark = pytest.mark.broker
CLIENTS = ("kafka-python", "confluent")


def write(broker, topic, batches, value=b"equal"):
    """Writes batches of two records."""
    with clients.producer(broker.bootstrap_servers, linger_ms=10_000) as producer:
        for _ in range(batches):
            for _ in range(2):
                producer.send(topic, key=b"key", value=value)
            producer.flush(60)


def take(stream, count):
    items = []
    for _ in range(count):
        item = stream.poll(60)
        assert item is not None, items
        items.append((item.first_offset, item.last_offset) if isinstance(item, Lost) else item.offset)
        if isinstance(stream, Subscriber):
            stream.ack(item)
    return items


def stamped_source(topic, count, where):
    """Waits for the stamps of a topic's first events, and returns their partition."""
    with Reader([topic], **where) as reader:
        take(reader, count - 1)
        return Source(topic, reader.poll(60).topic_id, 0)


def accept(damage, where):
    with clients.producer(where["bootstrap_servers"]) as producer:
        producer.send(f"{where['domain']}.control", value=encode_request(skip_of(damage))).get(60)


async def relayed_losses(topic, count, where):
    entries = []
    async with asyncio.timeout(60), aclosing(KafkaFeed(**where).read(frozenset({topic}), "earliest")) as chunks:
        while len(entries) < count:
            entries += (await anext(chunks)).entries
    return [at for at, entry in enumerate(entries) if isinstance(entry, LossEntry)]


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("live", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_corrupt_batch_costs_only_its_records(broker, new_topic, unique_name, client, live):
    topic = new_topic(cleanup_policy="compact")
    where = {"domain": unique_name("d"), "bootstrap_servers": broker.bootstrap_servers, "client": client}
    with ThreadSequencer(broker.bootstrap_servers, where["domain"], [topic]):
        write(broker, topic, 5)
        stamped_source(topic, 10, where)
        assert flip_bit(broker, topic, 4) == range(4, 6)

        with Subscriber([topic], id="s", initial="earliest", live=live, **where) as subscriber:
            assert take(subscriber, 4) == [0, 1, 2, 3]
            with pytest.raises(EventsLost, match=rf'{topic}\[0\]@4 .* is corrupt.*on_lost="skip"') as caught:
                subscriber.poll(60)
        assert "start=" not in caught.value.remedy
        with Subscriber([topic], id="s", on_lost="skip", live=live, **where) as subscriber:
            assert take(subscriber, 6) == [(4, 4), (5, 5), 6, 7, 8, 9]
        assert asyncio.run(relayed_losses(topic, 10, where)) == [4, 5]


@pytest.mark.long
def test_exports_and_dataframes_stop_at_a_corrupt_batch_and_continue_as_advised(broker, unique_name):
    with Shop(broker.bootstrap_servers, unique_name("shop")) as shop:
        for value in (b"before", b"corrupt", b"after"):
            shop.send(shop.orders, value, partition=0)
        end = shop.order(3)[-1].position
        flip_bit(broker, shop.orders, 1)

        with pytest.raises(EventsLost, match="is corrupt") as caught:
            shop.run()
        assert "--on-lost skip" in caught.value.remedy
        with shop.exporting(on_lost="skip") as running:
            running.wait(lambda: b"after" in values(shop.exported()), "the last event is exported")
        before, _marker, after = values(shop.exported())
        assert (before, after) == (b"before", b"after")

        given = {"domain": shop.domain, "kafka.bootstrap.servers": shop.servers, "subscribe": shop.orders}
        with pytest.raises(EventsLost, match="failOnDataLoss=false"):
            list(read_range(SourceOptions.parse(given, is_stream=False), end.at(0), end))
        options = SourceOptions.parse(given | {"failOnDataLoss": "false"}, is_stream=False)
        assert [at for batch in read_range(options, end.at(0), end) for at in batch["offset"].to_pylist()] == [0, 2]


@pytest.mark.long
def test_an_accepted_range_is_skipped_although_the_broker_cannot_serve_it(broker, new_topic, unique_name):
    topic = new_topic(index_interval_bytes="0")
    where = {"domain": unique_name("d"), "bootstrap_servers": broker.bootstrap_servers}
    with ThreadSequencer(broker.bootstrap_servers, where["domain"], [topic]):
        write(broker, topic, 5)
        source = stamped_source(topic, 10, where)
        assert len(stored_batches(broker, topic)) == 5
        flip_bit(broker, topic, 4, byte=9)  # its length

        with Reader([topic], on_lost="skip", **where) as reader:
            assert take(reader, 4) == [0, 1, 2, 3]
            accept(Damage(source, 4, 7, "corrupt"), where)
            assert take(reader, 6) == [(4, 4), (5, 5), (6, 6), 7, 8, 9]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_running_subscribers_continue_after_a_truncation_and_its_repair(caplog):
    with LocalBroker() as broker, ExitStack() as stack:
        where = {"domain": "d", "bootstrap_servers": broker.bootstrap_servers}
        with clients.admin(broker.bootstrap_servers) as admin:
            admin.create_topics({"orders": {"num_partitions": 1}})
            admin.wait_for_topics(["orders"])
        job = ThreadSequencer(broker.bootstrap_servers, "d", ["orders"])
        job.heartbeat_ms = 600_000
        stack.enter_context(job)
        settings = where | {"on_lost": "skip", "outage_timeout_s": 300}
        subscribers = [
            stack.enter_context(Subscriber(["orders"], id=f"{client}-{live}", client=client, live=live, **settings))
            for client in CLIENTS
            for live in (False, True)
        ]
        write(broker, "orders", 5)
        assert [take(subscriber, 10) for subscriber in subscribers] == [[*range(10)]] * 4
        source = stamped_source("orders", 10, where)

        job.event_topics.clear()
        job.admit()
        truncate(broker, "orders", 4)
        write(broker, "orders", 1, b"other")
        for subscriber in subscribers:
            caplog.clear()
            wait_until(lambda one=subscriber: one.poll(0.2) or "truncated" in caplog.text, "the warning")
        with pytest.raises(Error, match="topics repair orders") as caught:
            asyncio.run(relayed_losses("orders", 10, where))
        assert not isinstance(caught.value, EventsLost), "a relay would report the clients' positions as expired"

        World(broker.bootstrap_servers).write("none", [(("orders", 0), b"", 0)] * 4, outcome="abort")
        accept(Damage(source, 4, 11, "truncated"), where)
        assert [take(subscriber, 1) for subscriber in subscribers] == [[(4, 10)]] * 4
        job.admit("orders")
        write(broker, "orders", 1)
        assert [take(subscriber, 2) for subscriber in subscribers] == [[11, 12]] * 4
