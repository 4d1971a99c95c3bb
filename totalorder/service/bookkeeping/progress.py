"""The progress of a service's outputs: the number of the last one that is in Kafka. See `worker/outputs`."""

from collections.abc import Mapping
from contextlib import closing
from typing import Any, NamedTuple

from totalorder.errors import SettingsError, StateError
from totalorder.kafka.producing.state import State, StateWriter
from totalorder.sequencer.wire.names import DomainTopics


class Progress(NamedTuple):
    """The saved state. `checksum` and `first_ms` are those of `outbox`, or None if an operator has set the number."""

    number: int = 0
    checksum: int | None = None
    first_ms: int | None = None
    by: str | None = None

    @classmethod
    def read(cls, state: State | None, topic: str) -> "Progress":
        """Convert a state. Raises StateError."""
        if state is not None and type(state.get("number")) is not int:
            remedy = "Nothing else may write to that topic. Give the service or the other program another name"
            raise StateError(f"Invalid progress: {topic} does not belong to a service's outbox", remedy=remedy)
        return cls(**{name: value for name, value in (state or {}).items() if name in cls._fields})


def progress_topic(domain: str, service: str) -> str:
    """Return the topic of the progress. Its name is also the transactional id."""
    return f"{domain}.{service}.outbox"


def resume(service: str, after: int, domain: str, bootstrap_servers: str, kafka: Mapping[str, Any]) -> Progress:
    """Let any replica continue after its output with this number, and return the earlier progress."""
    topic = progress_topic(domain, service)
    with closing(StateWriter(topic, bootstrap_servers, kafka)) as writer:
        if not any(map(writer.inspector.topic_id, (topic, DomainTopics(domain=domain).control))):
            raise SettingsError(f"Unknown domain: {bootstrap_servers} has no {domain!r}", remedy="Correct --domain")
        earlier = Progress.read(writer.take_over(), topic)
        writer.commit(Progress(after)._asdict())
    return earlier
