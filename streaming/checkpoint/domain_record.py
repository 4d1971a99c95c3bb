"""The domain record, `domain.json`: a domain's fixed settings and every topic it reads, stored with its checkpoint."""

import json
import secrets
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self, get_args

from totalorder.config import Settings
from totalorder.errors import StateError, UpgradeNeeded
from totalorder.sequencer.state import EngineConfig
from totalorder.sequencer.wire.damage import Cause, Damage
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.streaming.checkpoint.offset_log import BatchEnd

VERSION = 5
UPGRADING = "3 (upgrade not finished)"
"""The version while `totalorder upgrade` converts the domain. No release starts a job on it."""
FIRST_INCARNATION = 1
CONTROL = 0
"""The number of the control topic. Event topics are numbered from 1."""
_FIELDS = {"version", "identity", "incarnation", "fixed", "own_ids", "topics", "orders", "claim"}
_OPTIONAL_FIELDS = {"recovered", "lost", "operator", "damaged"}
FIXED = ("domain", "stamps_partitions", "min_subscriptions", "topic_by", "keyframe_every")
"""The settings that cannot change for the life of a checkpoint."""
_STORED_FIXED = (*FIXED[:2], "shards", *FIXED[2:])
TopicState = Literal["read", "gone", "retired"]
Operator = Literal["transformWithState", "applyInPandasWithState"]
ACCEPT_LOSS = (
    'either start a new domain or set on_data_loss = "record" to continue and record the loss in the total order'
)
"""The remedy for events that were deleted before they were stamped."""


@dataclass(frozen=True, kw_only=True)
class EventTopic:
    """A Kafka topic whose events the domain orders.

    Attributes:
        name: The topic's name.
        topic_id: Kafka's id for the topic.
        starts: The start offset of each partition that does not start at 0.
        state: Only a topic in state "read" is read, even by batches that were planned earlier. "gone" means that the
            topic was deleted from Kafka and the control topic does not record that yet. "retired" means that it does.
        lost: For each partition, the latest offset range (end exclusive) that expired before it was stamped. No batch
            reads these offsets or earlier ones.
    """

    name: str
    topic_id: str
    starts: Mapping[int, int] = field(default_factory=dict)
    state: TopicState = "read"
    lost: Mapping[int, tuple[int, int]] = field(default_factory=dict)

    def losing(self, lost: Mapping[Source, tuple[int, int]]) -> Self:
        """See `DomainRecord.losing`."""
        found = dict(self.lost)
        for source, (begin, end) in lost.items():
            if source.kafka_topic == (self.name, self.topic_id):
                first, lost_end = self.lost.get(source.partition, (begin, begin))
                found[source.partition] = (first if lost_end == begin else begin, end)
        return replace(self, lost=found)


@dataclass(frozen=True, kw_only=True)
class RecoveryPoint:
    """The starting point of a recovered checkpoint.

    Attributes:
        batch: The domain's last batch before the recovery.
        begin: The offsets at which the next batch starts.
        seeds: The digest of the initial state file. There is one for each of the record's `old_shards`.
    """

    batch: int
    begin: BatchEnd
    seeds: tuple[str, ...]

    def encode(self) -> dict[str, Any]:
        """Returns the JSON representation."""
        return {"batch": self.batch, "begin": self.begin.encode(), "seeds": self.seeds}

    @classmethod
    def decode(cls, content: Mapping[str, Any], where: str) -> Self:
        """Parses the output of `encode`. Raises StateError or ValueError if it is damaged."""
        return cls(
            batch=int(content["batch"]),
            begin=BatchEnd.decode(content["begin"], where),
            seeds=tuple(str(digest) for digest in content["seeds"]),
        )


@dataclass(frozen=True, kw_only=True)
class DomainRecord:
    """The contents of `domain.json`.

    Attributes:
        identity: The checkpoint's random identifier.
        incarnation: The checkpoint's incarnation, which each recovery increases.
        fixed: The values of the settings in `FIXED`.
        own_ids: Kafka's id for each of the domain's own topics.
        topics: The event topics in order of admission. Entries are never removed, because Spark's log refers to them by
            position, starting at 1.
        orders: Every `topic_order` list that has been used to break ties, with the current one last.
        claim: The offset of this checkpoint's claim on the control topic, or None until it is known.
        recovered: The starting point, if the checkpoint took over an existing domain.
        operator: Spark's stateful operator, which cannot change after the first batch.
        damaged: The offset ranges that a repair has accepted as lost before batches had passed them.
        old_shards: The number of shards among which a release up to 0.12 divided the state, until they are merged.
    """

    identity: str
    incarnation: int
    fixed: Mapping[str, Any]
    own_ids: Mapping[str, str]
    topics: tuple[EventTopic, ...]
    orders: tuple[tuple[str, ...], ...]
    claim: int | None = None
    recovered: RecoveryPoint | None = None
    operator: Operator = "transformWithState"
    damaged: tuple[Damage, ...] = ()
    old_shards: int = 1

    @classmethod
    def begin(cls, settings: Settings, *, topics: Iterable[EventTopic], own_ids: Mapping[str, str]) -> Self:
        """Creates the record of a new domain."""
        return cls(
            identity=secrets.token_hex(16),
            incarnation=FIRST_INCARNATION,
            fixed={name: getattr(settings, name) for name in FIXED},
            own_ids=dict(own_ids),
            topics=tuple(topics),
            orders=(settings.topic_order,),
        )

    def admitting(self, topic_ids: Mapping[str, str]) -> Self:
        """Returns a copy with more event topics, which are read from offset 0. `topic_ids` maps names to ids."""
        more = (EventTopic(name=name, topic_id=topic_id) for name, topic_id in sorted(topic_ids.items()))
        return replace(self, topics=(*self.topics, *more))

    def leaving(self, topic_ids: Collection[str], state: TopicState) -> Self:
        """Returns a copy with the given topics in this state. A retired topic stays retired."""
        topics = (
            replace(topic, state=state) if topic.topic_id in topic_ids and topic.state != "retired" else topic
            for topic in self.topics
        )
        return replace(self, topics=tuple(topics))

    def retiring(self, retired: Collection[KafkaTopic]) -> Self:
        """Returns a copy with these topics retired. As in the engine, both the name and the id must match."""
        ids = {topic.topic_id for topic in self.topics if KafkaTopic(topic.name, topic.topic_id) in retired}
        return self.leaving(ids, "retired")

    def losing(self, lost: Mapping[Source, tuple[int, int]]) -> Self:
        """Returns a copy with these offsets marked as lost. A range that continues the previous loss extends it."""
        return replace(self, topics=tuple(topic.losing(lost) for topic in self.topics))

    def ordering(self, topic_order: tuple[str, ...]) -> Self:
        """Returns a copy that uses this list of topics to break ties from now on."""
        return self if self.orders[-1] == topic_order else replace(self, orders=(*self.orders, topic_order))

    def engine_config(self) -> EngineConfig:
        """The engine's configuration."""
        return EngineConfig(identity=self.identity, incarnation=self.incarnation, **self.fixed)

    @property
    def topic_ids(self) -> dict[str, str]:
        """Kafka's ids of the domain's own topics and its active event topics, by name."""
        return {**self.own_ids, **{topic.name: topic.topic_id for topic in self.read_topics}}

    @property
    def read_topics(self) -> tuple[EventTopic, ...]:
        """The active event topics. Their names are unique."""
        return tuple(topic for topic in self.topics if topic.state == "read")

    @property
    def known_ids(self) -> frozenset[str]:
        """Kafka's ids of all event topics that were ever admitted."""
        return frozenset(topic.topic_id for topic in self.topics)

    @property
    def ids_left(self) -> frozenset[str]:
        """Kafka's ids of the event topics that are no longer read."""
        return self.known_ids - {topic.topic_id for topic in self.read_topics}

    @property
    def event_topics(self) -> frozenset[str]:
        """The names of the active event topics."""
        return frozenset(topic.name for topic in self.read_topics)

    @property
    def starts(self) -> dict[Source, int]:
        """The first offset of the event partitions that do not begin at 0."""
        return {
            Source(topic.name, topic.topic_id, part): offset
            for topic in self.topics
            for part, offset in topic.starts.items()
        }

    @property
    def lost(self) -> dict[Source, tuple[int, int]]:
        """The lost offset range of each partition of the active event topics."""
        return {
            Source(topic.name, topic.topic_id, part): bounds
            for topic in self.read_topics
            for part, bounds in topic.lost.items()
        }

    def numbered(self) -> tuple[EventTopic, ...]:
        """Returns all topics indexed by their number, with the control topic first."""
        control = str(self.fixed["domain"]) + ".control"
        return EventTopic(name=control, topic_id=self.own_ids.get(control, "")), *self.topics

    @property
    def beginning(self) -> BatchEnd | None:
        """The start of the first batch of a recovered checkpoint, otherwise None."""
        return self.recovered.begin if self.recovered else None

    def encode(self) -> str:
        """Returns the record as JSON text."""
        fixed = {**self.fixed, "shards": self.old_shards}
        content: dict[str, Any] = {
            "version": VERSION,
            "identity": self.identity,
            "incarnation": self.incarnation,
            "fixed": {name: fixed[name] for name in _STORED_FIXED},
            "own_ids": dict(sorted(self.own_ids.items())),
            "topics": [
                [topic.name, topic.topic_id, sorted(topic.starts.items()), topic.state] for topic in self.topics
            ],
            "orders": self.orders,
            "claim": self.claim,
        }
        lost = [
            [number, part, *bounds]
            for number, topic in enumerate(self.topics, 1)
            for part, bounds in sorted(topic.lost.items())
        ]
        if lost:
            content["lost"] = lost
        if self.damaged:
            content["damaged"] = [[*each.source, each.begin, each.end, each.cause] for each in self.damaged]
        if self.recovered:
            content["recovered"] = self.recovered.encode()
        if self.operator != DomainRecord.operator:
            content["operator"] = self.operator
        return json.dumps(content, indent=1) + "\n"

    @classmethod
    def decode(cls, text: str, where: str) -> Self:
        """Parses the output of `encode`. Raises StateError if it is damaged or has an unsupported version."""
        try:
            content = json.loads(text)
            version = content["version"]
            if version == VERSION:
                if unknown := content.keys() - _FIELDS - _OPTIONAL_FIELDS:
                    raise ValueError(f"unknown fields: {', '.join(sorted(unknown))}")
                record = cls(
                    identity=str(content["identity"]),
                    incarnation=int(content["incarnation"]),
                    fixed={name: content["fixed"][name] for name in FIXED},
                    own_ids={str(name): str(topic_id) for name, topic_id in content["own_ids"].items()},
                    topics=_topics(content["topics"], content.get("lost", ())),
                    orders=tuple(tuple(str(name) for name in order) for order in content["orders"]),
                    claim=None if content.get("claim") is None else int(content["claim"]),
                    recovered=RecoveryPoint.decode(content["recovered"], where) if "recovered" in content else None,
                    operator=content.get("operator", cls.operator),
                    damaged=tuple(_damage(*each) for each in content.get("damaged", ())),
                    old_shards=int(content["fixed"]["shards"]),
                )
                if record.operator not in get_args(Operator):
                    raise ValueError(f"unknown operator {record.operator!r}")
                record.engine_config()  # Validates the fixed settings.
                if not 1 <= record.old_shards <= record.fixed["stamps_partitions"]:
                    raise ValueError(f"invalid number of shards: {record.old_shards}")
                return record
        except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
            raise StateError(
                f"Checkpoint file is damaged: {where} ({type(error).__name__}: {error})",
                remedy="Restore the checkpoint from a backup, or rebuild it with `totalorder recover`",
            ) from None
        if version in (3, UPGRADING):
            raise UpgradeNeeded(f"Outdated checkpoint: {where} has version {version}; this release reads {VERSION}")
        raise StateError(
            f"Unsupported checkpoint version: {where} has version {version!r}; this release reads version {VERSION}",
            remedy="Run the release that wrote it, or a later one",
        )


def changed(name: str, *, is_there: bool, is_own: bool = False) -> StateError:
    """Returns the error for a required topic that was deleted. `is_there` means that it was also recreated."""
    done = "deleted and recreated" if is_there else "deleted"
    own = "The domain cannot run without this topic. Start a new domain with a new checkpoint"
    return StateError(
        f"Topic was {done} while the job was running: {name}",
        remedy=own if is_own else 'Set on_topic_deleted = "retire" to continue without its events',
    )


def _topics(listed: Iterable[Any], lost: Iterable[tuple[int, int, int, int]]) -> tuple[EventTopic, ...]:
    """Decodes the event topics. Each entry of `lost` is (topic number, partition, first offset, end offset)."""
    topics = [_topic(*topic) for topic in listed]
    for number, part, begin, end in lost:
        if not 0 < number <= len(topics) or not 0 <= begin < end:
            raise ValueError(f"invalid lost range {begin} to {end} for topic number {number}")
        topic = topics[number - 1]
        topics[number - 1] = replace(topic, lost={**topic.lost, int(part): (int(begin), int(end))})
    return tuple(topics)


def _topic(name: str, topic_id: str, starts: Iterable[tuple[int, int]], state: TopicState) -> EventTopic:
    if state not in get_args(TopicState):
        raise ValueError(f"invalid state {state!r} for topic {name}")
    return EventTopic(
        name=str(name),
        topic_id=str(topic_id),
        starts={int(part): int(offset) for part, offset in starts},
        state=state,
    )


def _damage(topic: str, topic_id: str, partition: int, begin: int, end: int, cause: Cause) -> Damage:
    if cause not in get_args(Cause) or not 0 <= begin < end:
        raise ValueError(f"invalid damaged range {begin} to {end} for topic {topic}")
    return Damage(Source(str(topic), str(topic_id), int(partition)), int(begin), int(end), cause)
