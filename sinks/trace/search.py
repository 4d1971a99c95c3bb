"""The ways to name the events of a trace: by key, by header and by location in Kafka."""

from dataclasses import dataclass

from totalorder.errors import SettingsError
from totalorder.sinks.audit.query.sql_text import Value

_CONDITIONS = {
    "key": "key = :key",
    "header_value": "exists(headers, header -> header.key = :header AND header.value = :header_value)",
    "topic": "(kafka_topic = :topic OR topic = :topic)",
    "partition": "partition = :partition",
    "offset": "offset = :offset",
}


@dataclass(frozen=True, kw_only=True)
class Search:
    """Matches the events that have all of the given values. `topic` is a Kafka topic or a pub/sub topic.

    Raises:
        SettingsError: There is no key, no header and no complete location.
    """

    key: bytes | None = None
    header: str | None = None
    header_value: bytes | None = None
    topic: str | None = None
    partition: int | None = None
    offset: int | None = None

    def __post_init__(self) -> None:
        if self.key is None and self.header is None and not self.is_location:
            raise SettingsError(
                "Incomplete search: it needs a key, a header or an event's location",
                remedy="Give --key KEY, --header NAME=VALUE, or all of --topic, --partition and --offset",
            )

    @property
    def is_location(self) -> bool:
        """Whether the search names a topic, a partition and an offset."""
        return None not in (self.topic, self.partition, self.offset)

    @property
    def values(self) -> dict[str, Value]:
        """The parameters of `condition`."""
        return {name: value for name, value in vars(self).items() if value is not None}

    @property
    def condition(self) -> str:
        """The SQL condition on `events`."""
        return " AND ".join(condition for name, condition in _CONDITIONS.items() if name in self.values)

    @property
    def optional_columns(self) -> tuple[str, ...]:
        """The columns in the condition that the lineage job fills only on request."""
        return tuple(column for column, value in (("key", self.key), ("headers", self.header)) if value is not None)
