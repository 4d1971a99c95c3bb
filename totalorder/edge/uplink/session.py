"""The gateway's actions on Kafka, with kafka-python's transactional producer."""

import logging
import threading
import time
from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from kafka import TopicPartition
from kafka.admin import ConfigResource, ConfigResourceType
from kafka.errors import InvalidProducerEpochError, InvalidTimestampError, KafkaError, ProducerFencedError

from totalorder.edge.uplink import formats
from totalorder.edge.uplink.gateway import Checkpoint, Commit
from totalorder.errors import BrokerUnavailable, Fenced, SettingsError, StateError
from totalorder.kafka.kafka_python import clients, replication
from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, SEGMENT_BYTES, TIMESTAMP_TYPE, NewTopic, create

_LOG = logging.getLogger("totalorder.edge")
_POLICY = "cleanup.policy"
# A device's clock can be far off, so it must not decide which records Kafka accepts or when they expire.
_EVENTS_CONFIG = {TIMESTAMP_TYPE: APPEND_TIME}
# Kafka never compacts the newest segment, and a new gateway reads the whole topic, so segments are short.
_SEGMENTS = {"segment.bytes": str(SEGMENT_BYTES), "segment.ms": "600000"}
_CHECKPOINT_CONFIG = {_POLICY: "compact", **_EVENTS_CONFIG, **_SEGMENTS}
_OPTIONAL = (tuple(_SEGMENTS), (TIMESTAMP_TYPE,))
_POLL_MS = 100


class KafkaSession:
    """One producer epoch. After any error, close the session and make a new one.

    Every method blocks and raises only `totalorder.Error`. `commit` has no time limit, because kafka-python has none
    for the end of a transaction. `close` may be called from another thread at any time.
    """

    def __init__(
        self, group: str, topic: str, bootstrap_servers: str, kafka: Mapping[str, str], timeout_s: float
    ) -> None:
        self._group, self._topic, self._checkpoint_topic = group, topic, formats.checkpoint_name(topic)
        self._servers, self._kafka, self._timeout_s = bootstrap_servers, kafka, timeout_s
        self._clients, self._lock, self._closed = ExitStack(), threading.Lock(), False

    def connect(self) -> str | None:
        """Creates the two topics if they are missing, and connects the producer. Returns any warning about them."""
        timeout_ms = round(self._timeout_s * 1000)
        with self._errors():
            with clients.admin(self._servers, self._kafka, connect_timeout_s=self._timeout_s) as admin:
                self._create_topics(admin)
                warning = self._check_topics(admin)
            self._producer = clients.producer(
                self._servers,
                self._kafka,
                connect_timeout_s=self._timeout_s,
                transactional_id=self._checkpoint_topic,
                transaction_timeout_ms=timeout_ms,
                max_block_ms=timeout_ms,
            )
        with self._lock:
            self._clients.callback(self._producer.close, timeout=0)
        if self._closed:
            self.close()
        return warning

    def fence(self) -> None:
        """Fences earlier gateways. Kafka responds after their last transaction has been committed or aborted."""
        with self._errors():
            self._producer.init_transactions()

    def read_checkpoint(self) -> Checkpoint | None:
        """Returns the committed checkpoint, or None if no gateway has written to the topic yet."""
        with self._errors():
            checkpoint = self._stored_checkpoint()
            has_events = checkpoint is None and self._has_events()
            if has_events:  # Another gateway may have committed its first transaction between the two reads.
                checkpoint = self._stored_checkpoint()
        if checkpoint is None and has_events:
            raise StateError(
                f"Gateway checkpoint is missing: {self._topic} has records, but {self._checkpoint_topic} is empty",
                remedy=formats.NEW_TOPIC_REMEDY,
            )
        return checkpoint

    def commit(self, commit: Commit) -> None:
        """Writes the records and the checkpoint in one transaction."""
        producer = self._producer
        with self._errors():
            producer.begin_transaction()
            sent = []
            try:
                for record in commit.records:
                    headers = formats.event_headers(record)
                    sent.append(producer.send(self._topic, record.event.value, headers=headers, partition=0))
                for key, value in formats.encode_checkpoint(self._group, commit):
                    sent.append(producer.send(self._checkpoint_topic, value, key=key, partition=0))
            finally:
                # When a send is rejected for an old epoch, kafka-python gets a new epoch by itself and carries on
                # without that record, so every send must succeed before the commit. If `send` itself raised because of
                # an earlier failure, that failure's own error, such as being fenced, is the one to report.
                for future in sent:
                    future.get(self._timeout_s)
            producer.commit_transaction()

    def close(self) -> None:
        """Closes the producer at once. Kafka aborts an open transaction at the next fence, or when it times out."""
        with self._lock:
            self._closed = True
            self._clients.close()

    def _create_topics(self, admin: Any) -> None:
        wanted = {self._topic: _EVENTS_CONFIG, self._checkpoint_topic: _CHECKPOINT_CONFIG}
        existing, brokers = set(admin.list_topics()), len(admin.describe_cluster()["brokers"])
        missing = [
            replication.durable(NewTopic(name=name, partitions=1, configs=configs, optional=_OPTIONAL), brokers)
            for name, configs in wanted.items()
            if name not in existing
        ]
        for found in create(admin, missing):
            if found.omitted:
                _LOG.warning(
                    "Topic configs omitted: the broker refused %s with %s, so its defaults apply",
                    *(found.topic.name, ", ".join(found.omitted)),
                )

    def _check_topics(self, admin: Any) -> str | None:
        names = (self._topic, self._checkpoint_topic)
        resources = [ConfigResource(ConfigResourceType.TOPIC, name, [_POLICY, TIMESTAMP_TYPE]) for name in names]
        tables = admin.describe_configs(resources, config_filter="all")["topic"]
        # A topic has no configs here if this user may not describe them.
        configs = {name: {key: entry["value"] for key, entry in tables[name].items()} for name in names}
        if (policy := configs[self._checkpoint_topic].get(_POLICY, "compact")) != "compact":
            raise SettingsError(
                f"Gateway checkpoint could expire: {self._checkpoint_topic} has cleanup.policy={policy}",
                remedy="Set cleanup.policy=compact on that topic.",
            )
        doubtful = [name for name in names if configs[name].get(TIMESTAMP_TYPE) != APPEND_TIME]
        hidden = [name for name in doubtful if not configs[name]]
        if not doubtful:
            return None
        return (
            f"Uplink {'may depend' if hidden == doubtful else 'depends'} on this machine's clock: Kafka deletes "
            f"events early if it is behind, and refuses them if it is ahead. Set {TIMESTAMP_TYPE}={APPEND_TIME} on "
            f"{' and '.join(doubtful)}."
            + (f" Grant DescribeConfigs on {' and '.join(hidden)}, so that the gateway can check it." if hidden else "")
        )

    def _stored_checkpoint(self) -> Checkpoint | None:
        records = ((record.key, record.value) for record in self._committed(self._checkpoint_topic))
        return formats.decode_checkpoint(self._group, self._topic, records)

    def _has_events(self) -> bool:
        with closing(self._committed(self._topic)) as records:
            return next(records, None) is not None

    def _committed(self, topic: str) -> Generator[Any, None, None]:
        """Yields the committed records of a topic's first partition, up to its high watermark.

        The last stable offset would not do as the end: an open transaction could hide committed records after it.
        """
        partition, timeout_ms = TopicPartition(topic, 0), round(self._timeout_s * 1000)
        with self._consumer("read_uncommitted") as consumer:
            end = consumer.end_offsets([partition], timeout_ms=timeout_ms)[partition]
        with self._consumer("read_committed") as consumer:
            consumer.assign([partition])
            consumer.seek_to_beginning(partition)
            deadline = time.monotonic() + self._timeout_s
            while (position := consumer.position(partition, timeout_ms=timeout_ms)) is None or position < end:
                if self._closed or time.monotonic() > deadline:
                    raise BrokerUnavailable(f"Timed out reading {topic} from {self._servers}")
                records = consumer.poll(timeout_ms=_POLL_MS).get(partition, ())
                yield from (record for record in records if record.offset < end)

    def _consumer(self, isolation_level: str) -> Any:
        return clients.consumer(
            self._servers,
            self._kafka,
            connect_timeout_s=self._timeout_s,
            isolation_level=isolation_level,
            auto_offset_reset="earliest",
            fetch_max_wait_ms=_POLL_MS,
        )

    @contextmanager
    def _errors(self) -> Iterator[None]:
        with clients.kafka_errors(self._servers):
            try:
                yield
            except (ProducerFencedError, InvalidProducerEpochError) as error:
                raise Fenced(f"Gateway was fenced: another member now writes to {self._topic}") from error
            except KafkaError as error:
                # After one send has failed, kafka-python wraps its error, which hides the remedy.
                if isinstance(cause := error.args[-1] if error.args else None, InvalidTimestampError):
                    raise cause from None
                raise
