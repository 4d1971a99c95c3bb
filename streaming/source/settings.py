"""The settings that the source receives when its query starts."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Self

from totalorder.config import Settings
from totalorder.jobs.reading.ranges import Range, ReadPlan
from totalorder.sequencer.wire.names import DomainTopics


@dataclass(frozen=True, kw_only=True)
class SourceSettings:
    """The subset of the job's settings that the source needs. It is passed through Spark as a single option.

    `kafka` uses the Java client's setting names. `folder` is the directory of the `SourceMailbox`.
    """

    domain: str
    bootstrap_servers: str
    kafka: Mapping[str, str]
    topic_by: str
    folder: str
    max_events: int
    look_ms: float
    idle_look_ms: float
    look_warn_ms: float
    look_patience_ms: float
    heartbeat_ms: int
    retires_deleted: bool
    topic_poll_s: float
    broker_timeout_s: float
    control_key_file: str | None = None
    is_paced: bool = False
    topics: Sequence[str] = ()
    topic_pattern: str | None = None

    @classmethod
    def of(cls, settings: Settings, folder: str) -> Self:
        """Builds the source settings for a query whose mailbox is in `folder`."""
        return cls(
            domain=settings.domain,
            bootstrap_servers=settings.bootstrap_servers,
            kafka=settings.kafka,
            topic_by=settings.topic_by,
            folder=folder,
            max_events=settings.max_events_per_batch,
            look_ms=settings.look_ms,
            idle_look_ms=settings.idle_look_ms,
            look_warn_ms=settings.look_warn_ms,
            look_patience_ms=settings.look_patience_ms,
            heartbeat_ms=round(settings.heartbeat_ms),
            retires_deleted=settings.on_topic_deleted == "retire",
            topic_poll_s=settings.topic_poll_s,
            broker_timeout_s=settings.broker_timeout_s,
            control_key_file=settings.control_key_file,
            is_paced=settings.trigger_ms == "auto",
            topics=list(settings.topics),
            topic_pattern=settings.topic_pattern,
        )

    def encode(self) -> str:
        """Returns the settings as JSON text. Spark hides a value with the word "secret" in its logs and plans."""
        return json.dumps({"secret": asdict(self)})

    @classmethod
    def decode(cls, text: str) -> Self:
        """Parses the output of `encode`."""
        return cls(**json.loads(text)["secret"])

    def plan(
        self, *, cut: int, topic_order: Sequence[str], ranges: Sequence[Range], by_slice: bool = False
    ) -> ReadPlan:
        """Builds the read plan for one task."""
        return ReadPlan(
            bootstrap_servers=self.bootstrap_servers,
            kafka=self.kafka,
            control=DomainTopics(domain=self.domain).control,
            topic_by=self.topic_by,
            cut=cut,
            topic_order=tuple(topic_order),
            ranges=tuple(ranges),
            by_slice=by_slice,
            silence_s=self.broker_timeout_s,
        )
