"""Writes records and a saved state in Kafka transactions, so that both take effect or neither does.

The state is the last committed record of a compacted topic. That topic's name is also the transactional id, so Kafka
allows one writer of a state at a time (docs/adr/0051).
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any

from totalorder.errors import LimitExceeded, SettingsError, StateError
from totalorder.kafka.kafka_python import replication, topic_creation
from totalorder.kafka.producing.inspector import TopicInfo, TopicInspector
from totalorder.kafka.producing.writer import TransactionalWriter
from totalorder.kafka.topic_names import check_topic_name
from totalorder.sequencer.wire.safe_json import parse_json

VERSION = 1
KEY = b"position"
MAX_STATE_BYTES = 500_000
State = dict[str, Any]


class StateWriter(TransactionalWriter):
    """A TransactionalWriter that starts with `take_over` instead of `fence`.

    Attributes:
        saved: The state of the last commit, or None if there was none. `take_over` sets it.
    """

    def __init__(
        self, topic: str, bootstrap_servers: str, kafka: Mapping[str, Any], *, replicas: int | None = None
    ) -> None:
        """`topic` holds the state, and gets `replicas` if it is new. `kafka` has settings by Java name."""
        check_topic_name(topic, "topic")
        super().__init__(topic, bootstrap_servers, kafka)
        self._replicas = replicas
        self.saved: State | None = None

    @cached_property
    def inspector(self) -> TopicInspector:
        """Other requests to the writer's cluster."""
        return TopicInspector(self._servers, self._kafka)

    def create(self, topic: topic_creation.NewTopic) -> TopicInfo:
        """Creates a topic with the replication rules of a domain's own topics."""
        return self.inspector.create(replication.durable(topic, self.inspector.brokers(), self._replicas))

    def ensure_state_topic(self) -> TopicInfo:
        """Creates the topic of the state unless it exists, and describes it."""
        return self.inspector.describe(self.topic) or self.create(_state_topic(self.topic))

    def read(self) -> State | None:
        """Returns the last committed state without disturbing its writer, which may already have a later one."""
        if (info := self.inspector.describe(self.topic)) is None:
            return None
        if info.partitions != 1 or info.configs.get("cleanup.policy") != "compact":
            raise SettingsError(
                f"Unsuitable position topic: {self.topic} has {info.partitions} partitions and cleanup.policy="
                f"{info.configs.get('cleanup.policy')}",
                remedy="It needs one partition and cleanup.policy=compact, so that the position never expires",
            )
        record = self.inspector.last(self.topic, 0, self.inspector.ranges(self.topic, 1)[0])
        if record is None:
            return None
        state = None
        with suppress(ValueError):
            state = parse_json(record.value or b"", MAX_STATE_BYTES)
        if record.key != KEY or not isinstance(state, dict) or type(state.get("v")) is not int:
            raise StateError(
                f"Invalid saved position: totalorder did not write offset {record.offset} of {self.topic}",
                remedy="Nothing else may write to that topic. Use another name, or delete the topic",
            )
        if (version := state.pop("v")) != VERSION:
            raise StateError(
                f"Unsupported saved position: {self.topic} has version {version}, but this release reads {VERSION}",
                remedy="Upgrade totalorder",
            )
        return state

    def take_over(self) -> State | None:
        """Fences every earlier writer, ends its open transaction, and returns the final state."""
        self.give_up()
        self.ensure_state_topic()
        self.fence()
        try:
            self.inspector.settled_ranges(self.topic, 1)
            self.saved = self.read()
        except BaseException:
            self.give_up()
            raise
        return self.saved

    def commit(self, state: State | None = None) -> None:
        """Commits the records together with a state, which is any JSON object without "v". None keeps the saved one."""
        if state is not None:
            self._produce_state(state)
        if self.is_open:
            self._before_commit()
            super().commit()
            self.saved = self.saved if state is None else state

    def stage(self, state: State) -> None:
        """Waits until Kafka has accepted a state in the open transaction. Raises the errors of `commit`."""
        self._produce_state(state)
        self.flush()

    def _produce_state(self, state: State) -> None:
        value = json.dumps({"v": VERSION, **state}, separators=(",", ":")).encode()
        if len(value) > MAX_STATE_BYTES:
            raise LimitExceeded(f"Saved position too large: it has {len(value)} bytes, over {MAX_STATE_BYTES}")
        self.produce(self.topic, value, KEY, 0)

    def _before_commit(self) -> None:
        """Lets a subclass check what was written."""

    def close(self) -> None:
        """See TransactionalWriter."""
        super().close()
        if (inspector := self.__dict__.pop("inspector", None)) is not None:
            inspector.close()


def _state_topic(name: str) -> topic_creation.NewTopic:
    configs = {
        "cleanup.policy": "compact",
        "segment.bytes": str(topic_creation.SEGMENT_BYTES),
        topic_creation.TIMESTAMP_TYPE: topic_creation.APPEND_TIME,
    }
    optional = (("segment.bytes",), (topic_creation.TIMESTAMP_TYPE,))
    return topic_creation.NewTopic(name=name, partitions=1, configs=configs, optional=optional)
