"""Writes single records to the domain's internal topics from the driver, outside Spark's sink."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from kafka import KafkaProducer

from totalorder.kafka.config import ConnectionSettings
from totalorder.kafka.errors import with_offset
from totalorder.kafka.kafka_python import clients as kafka_clients

OWN_MAX_BYTES = 16 << 20
"""A grant repeats a subscription's topic names several times, so it may be larger than its request."""


@contextmanager
def writer(settings: ConnectionSettings) -> Iterator[KafkaProducer]:
    """Opens a producer that times out after `broker_timeout_s`. Kafka errors in the block become totalorder errors."""
    timeout_ms = round(settings.broker_timeout_s * 1000)
    with (
        kafka_clients.producer(
            settings.bootstrap_servers,
            settings.kafka,
            connect_timeout_s=settings.broker_timeout_s,
            request_timeout_ms=max(1, timeout_ms // 2),
            max_block_ms=timeout_ms,
            max_request_size=OWN_MAX_BYTES,
        ) as producer,
        kafka_clients.kafka_errors(settings.bootstrap_servers),
    ):
        yield producer


def write(settings: ConnectionSettings, topic: str, value: bytes, headers: Sequence[tuple[str, bytes]] = ()) -> int:
    """Writes a record to partition 0 and returns its offset once acknowledged. May raise BrokerUnavailable."""
    with writer(settings) as producer:
        send = partial(producer.send, topic, value=value, headers=list(headers), partition=0)
        return with_offset(lambda: int(send().get(settings.broker_timeout_s).offset))
