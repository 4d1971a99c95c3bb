"""The gateway's actions on Kafka."""

import logging
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial

from totalorder.edge.uplink import formats
from totalorder.edge.uplink.gateway import Checkpoint, Commit
from totalorder.errors import Fenced, SettingsError, StateError
from totalorder.kafka.config import plain_names
from totalorder.kafka.kafka_python import replication
from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, SEGMENT_BYTES, TIMESTAMP_TYPE, NewTopic
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.kafka.producing.writer import TransactionalWriter, TransactionLost

_LOG = logging.getLogger("totalorder.edge")
_POLICY = "cleanup.policy"
# A device's clock can be far off, so it must not decide which records Kafka accepts or when they expire.
_EVENTS_CONFIG = {TIMESTAMP_TYPE: APPEND_TIME}
# Kafka never compacts the newest segment, and a new gateway reads the whole topic, so segments are short.
_SEGMENTS = {"segment.bytes": str(SEGMENT_BYTES), "segment.ms": "600000"}
_CHECKPOINT_CONFIG = {_POLICY: "compact", **_EVENTS_CONFIG, **_SEGMENTS}
_OPTIONAL = (tuple(_SEGMENTS), (TIMESTAMP_TYPE,))
_BATCH_BYTES = 80 << 10
"""The default batch.size. On a slow link, a much larger request could time out."""


class KafkaSession:
    """One producer epoch. After any error, close the session and make a new one.

    Every method blocks and raises only `totalorder.Error`. `close` may be called from another thread at any time.
    """

    def __init__(
        self, group: str, topic: str, bootstrap_servers: str, kafka: Mapping[str, str], timeout_s: float
    ) -> None:
        self._group, self._topic, self._checkpoint_topic = group, topic, formats.checkpoint_name(topic)
        self._inspector = partial(TopicInspector, bootstrap_servers, kafka, timeout_s=timeout_s)
        given = plain_names(kafka)
        defaults = {"batch.size": str(_BATCH_BYTES), "compression.type": given.get("compression.codec", "none")}
        settings = defaults | given | {"transaction.timeout.ms": str(round(timeout_s * 1000))}
        self._writer = TransactionalWriter(self._checkpoint_topic, bootstrap_servers, settings, timeout_s=timeout_s)
        self._in_use, self._closed = threading.Lock(), False

    def connect(self) -> str | None:
        """Creates the two topics if they are missing. Returns any warning about them."""
        with closing(self._inspector()) as inspector:
            self._create_topics(inspector)
            return self._check_topics(inspector)

    def fence(self) -> None:
        """Fences earlier gateways. Kafka responds after their last transaction has been committed or aborted."""
        with self._writing() as writer:
            writer.fence()

    def read_checkpoint(self) -> Checkpoint | None:
        """Returns the committed checkpoint, or None if no gateway has written to the topic yet."""
        with closing(self._inspector()) as inspector:
            checkpoint = self._stored_checkpoint(inspector)
            has_events = checkpoint is None and self._has_events(inspector)
            if has_events:  # Another gateway may have committed its first transaction between the two reads.
                checkpoint = self._stored_checkpoint(inspector)
        if checkpoint is None and has_events:
            raise StateError(
                f"Gateway checkpoint is missing: {self._topic} has records, but {self._checkpoint_topic} is empty",
                remedy=formats.NEW_TOPIC_REMEDY,
            )
        return checkpoint

    def commit(self, commit: Commit) -> None:
        """Writes the records and the checkpoint in one transaction."""
        with self._writing() as writer:
            for record in commit.records:
                writer.produce(self._topic, record.event.value, None, 0, formats.event_headers(record))
            for key, value in formats.encode_checkpoint(self._group, commit):
                writer.produce(self._checkpoint_topic, value, key, 0)
            writer.commit()

    def close(self) -> None:
        """Does not wait. Kafka aborts an open transaction at the next fence, or when it times out."""
        self._closed = True
        self._writer.cancel()
        if self._in_use.acquire(blocking=False):  # Otherwise the thread that uses the writer disconnects it.
            self._writer.give_up()
            self._in_use.release()

    @contextmanager
    def _writing(self) -> Iterator[TransactionalWriter]:
        try:
            with self._in_use:
                yield self._writer
        except TransactionLost as error:
            raise Fenced(
                f"Gateway was fenced: another member now writes to {self._topic}, or its transaction has expired"
            ) from error
        finally:
            if self._closed:
                self.close()

    def _create_topics(self, inspector: TopicInspector) -> None:
        wanted = {self._topic: _EVENTS_CONFIG, self._checkpoint_topic: _CHECKPOINT_CONFIG}
        existing, brokers = inspector.topics(), inspector.brokers()
        missing = [
            replication.durable(NewTopic(name=name, partitions=1, configs=configs, optional=_OPTIONAL), brokers)
            for name, configs in wanted.items()
            if name not in existing
        ]
        for found in inspector.create_all(missing):
            if found.omitted:
                _LOG.warning(
                    "Topic configs omitted: the broker refused %s with %s, so its defaults apply",
                    *(found.topic.name, ", ".join(found.omitted)),
                )

    def _check_topics(self, inspector: TopicInspector) -> str | None:
        names = (self._topic, self._checkpoint_topic)
        configs = {name: {key: entry["value"] for key, entry in inspector.configs(name).items()} for name in names}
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

    def _stored_checkpoint(self, inspector: TopicInspector) -> Checkpoint | None:
        """It waits for open transactions, because one could hide committed records after it."""
        (offsets,) = inspector.settled_ranges(self._checkpoint_topic, 1)
        (records,) = inspector.read(self._checkpoint_topic, {0: offsets})
        return formats.decode_checkpoint(self._group, self._topic, ((record.key, record.value) for record in records))

    def _has_events(self, inspector: TopicInspector) -> bool:
        return inspector.last(self._topic, 0, inspector.settled_ranges(self._topic, 1)[0]) is not None
