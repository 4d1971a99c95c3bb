"""The Kafka feed on a real broker. The sequencer is a thread, without Spark."""

import asyncio
from contextlib import aclosing

import pytest
from harness.thread_sequencer import ThreadSequencer
from kafka import TopicPartition
from waiting import BOUND_S, wait_until

from totalorder.errors import SettingsError
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.relay.core.errors import DomainRecreated
from totalorder.relay.server.feed import locate
from totalorder.relay.server.kafka import KafkaFeed
from totalorder.relay.server.publisher import KafkaPublisher

pytestmark = [pytest.mark.broker, pytest.mark.slow]


def test_deleted_events_are_losses_and_a_recreated_domain_is_noticed(
    broker, kafka_admin, new_topic, unique_name, caplog
):
    servers, domain, topic = broker.bootstrap_servers, unique_name("domain"), new_topic()
    feed, trees = KafkaFeed(domain, bootstrap_servers=servers), frozenset({topic, "idle"})

    async def entries():
        await feed.open()
        found = []
        async with asyncio.timeout(BOUND_S), aclosing(feed.read(trees, 0)) as chunks:
            async for chunk in chunks:
                assert all(chunk.after < entry.g <= chunk.through for entry in chunk.entries)
                if len(found := found + list(chunk.entries)) == 5:
                    return [(type(entry).__name__, entry.n) for entry in found]
        raise AssertionError

    with ThreadSequencer(servers, domain, [topic]) as sequencer, kafka_clients.producer(servers) as producer:
        for _ in range(5):
            producer.send(topic, value=b"1").get(BOUND_S)
        assert asyncio.run(entries()) == [("EventEntry", n) for n in range(1, 6)]
        with pytest.raises(SettingsError, match="internal topic"):
            KafkaPublisher(domain, [f"{domain}.control"], bootstrap_servers=servers)
    kafka_admin.delete_records({TopicPartition(topic, 0): 2})
    assert asyncio.run(entries()) == [("LossEntry" if n <= 2 else "EventEntry", n) for n in range(1, 6)]

    assert "idle" not in caplog.text

    own = sorted(sequencer.names.own())
    kafka_admin.delete_topics(own)
    wait_until(lambda: not set(own) & set(kafka_admin.list_topics()), "the domain is deleted")
    with ThreadSequencer(servers, domain, [topic]), pytest.raises(DomainRecreated):
        asyncio.run(locate(feed, trees, 3))
