"""A relay confirms a published event only if Kafka has it."""

import asyncio
import random

import pytest
from harness.spark_job import records

from totalorder.relay.core.errors import Refusal
from totalorder.relay.server.publisher import KafkaPublisher


def test_an_event_that_kafka_rejects_is_refused_and_the_others_are_stored(broker, new_topic):
    servers, topic = broker.bootstrap_servers, new_topic(cleanup_policy="compact", max_message_bytes="1000")

    async def publish():
        publisher = KafkaPublisher("d", [topic], bootstrap_servers=servers)
        try:
            assert await publisher.publish(topic, b"a", b"first", []) == (0, 0)
            for value in (bytes(20_000_000), random.Random(1).randbytes(2_000)):
                with pytest.raises(Refusal, match="larger than Kafka accepts"):
                    await publisher.publish(topic, b"b", value, [])
            with pytest.raises(Refusal, match="did not accept"):
                await publisher.publish(topic, None, b"a compacted topic needs a key", [])
            assert await publisher.publish(topic, b"c", b"last", []) == (0, 1)
        finally:
            await publisher.close()

    asyncio.run(publish())
    assert [record.value for record in records(servers, topic)] == [b"first", b"last"]
