"""What a job finds out about a topic before it starts, and the error with which it refuses to start."""

from collections.abc import Mapping
from dataclasses import dataclass

from totalorder.errors import PreflightFailed


@dataclass(frozen=True, kw_only=True)
class TopicFacts:
    """A Kafka topic as the broker describes it; `earliest` and `latest` are offsets by partition."""

    topic_id: str
    earliest: Mapping[int, int]
    latest: Mapping[int, int]
    configs: Mapping[str, str]

    @property
    def has_records(self) -> bool:
        """Whether anything was ever written to it."""
        return any(offset > 0 for offset in self.latest.values())


def refuse(problems: list[str]) -> None:
    """Raises PreflightFailed when there are problems."""
    if problems:
        count = "1 problem" if len(problems) == 1 else f"{len(problems)} problems"
        raise PreflightFailed(f"The sequencer cannot run, {count}:\n" + "\n".join(f"  - {text}" for text in problems))
