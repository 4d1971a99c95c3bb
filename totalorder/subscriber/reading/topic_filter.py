"""Selects pub/sub topics by name or by pattern."""

import re
from collections.abc import Mapping

from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.position import partitions_of
from totalorder.sequencer.wire.stamps_codec import topics_in

ALL_TOPICS = "(?s).*"
"""The pattern that selects every topic."""
NO_TOPIC = "(?!)"
"""The pattern that selects no topic. Like any other, it makes a filter need every stamps partition."""


class TopicFilter:
    """A set of topic names, or a regular expression that must match the whole name.

    With a `domain`, the pattern is an application's, and does not match `<domain>.services`.
    """

    def __init__(self, topics: tuple[str, ...] = (), pattern: str | None = None, *, domain: str | None = None) -> None:
        self.topics = frozenset(topics)
        self.pattern = pattern
        self._pattern = re.compile(pattern) if pattern is not None else None
        self._skipped = None if domain is None else DomainTopics(domain=domain).services
        self._known: dict[str, bool] = {}

    def selects(self, topic: str) -> bool:
        """Return whether the topic is selected."""
        if topic in self.topics:
            return True
        return self._pattern is not None and topic != self._skipped and self._pattern.fullmatch(topic) is not None

    def ids(self, names: Mapping[int, str]) -> set[int]:
        """Return the ids of the selected topics among `names`."""
        for name in names.values():
            if name not in self._known:
                self._known[name] = self.selects(name)
        return {topic for topic, name in names.items() if self._known[name]}

    def is_named_in(self, value: bytes | None) -> bool:
        """Return whether a stamps record names a selected topic. Raises WireError."""
        return any(map(self.selects, topics_in(value)[0]))

    def partitions(self, count: int) -> list[int]:
        """Return which of `count` stamps partitions may hold the selected topics' stamps."""
        return sorted(partitions_of(self.topics, count)) if self._pattern is None else list(range(count))
