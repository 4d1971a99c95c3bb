"""Measures the broker storage for stamps, by writing a stamps topic in the same way as the Spark job."""

from collections.abc import Iterable
from types import TracebackType
from typing import Self

from kafka import KafkaAdminClient

from totalorder.config import make_settings
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.sequencer.wire.stamps_codec import WireRecord
from totalorder.streaming.driver.preflight import own_topics
from totalorder.streaming.query.plan import sink_options

_DECIDED_BY_CLIENTS = {"kafka.bootstrap.servers", "kafka.acks", "kafka.enable.idempotence"}
"""`kafka_clients` sets these options itself, to the same values as the sink."""
_TIMEOUT_S = 60


class StampsLog:
    """Writes the stamps topic of a dedicated domain and reports its size."""

    def __init__(self, bootstrap_servers: str, domain: str) -> None:
        """Creates the topic and a producer with the job's own settings."""
        settings = make_settings(
            domain=domain, bootstrap_servers=bootstrap_servers, topics=("events",), checkpoint_dir="unused"
        )
        self._topic = settings.own_topics.stamps
        topics = TopicAdmin(settings)
        topics.create(topic for topic in own_topics(settings) if topic.name == self._topic)
        topics.close()
        options = sink_options(settings)
        sink = {name: value for name, value in options.items() if name not in _DECIDED_BY_CLIENTS}
        self._admin = kafka_clients.admin(bootstrap_servers)
        self._producer = kafka_clients.producer(bootstrap_servers, sink)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._producer.close()
        self._admin.close()

    def write(self, batch: Iterable[tuple[int, WireRecord]]) -> None:
        """Sends one batch of (stamps partition, record) pairs and waits for the broker's acknowledgements."""
        sent = [
            self._producer.send(self._topic, value=record.value, headers=list(record.headers), partition=partition)
            for partition, record in batch
        ]
        self._producer.flush(_TIMEOUT_S)
        for future in sent:
            future.get(_TIMEOUT_S)

    def size(self) -> int:
        """Returns the size of the topic's log in bytes, including batch and record headers."""
        return log_bytes(self._admin, self._topic)


def log_bytes(admin: KafkaAdminClient, name: str) -> int:
    """Returns the bytes that the brokers store for all partitions of a topic."""
    return sum(
        partition["partition_size"]
        for broker in admin.describe_log_dirs([name])
        for directory in broker["log_dirs"]
        for topic in directory["topics"]
        if topic["name"] == name
        for partition in topic["partitions"]
    )
