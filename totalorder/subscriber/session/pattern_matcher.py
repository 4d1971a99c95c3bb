"""Finds the topics that match a subscription's pattern, using the topic lists in the domain's cuts."""

import logging
from collections.abc import Collection

from totalorder.errors import SettingsError
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.control import Answer, Grant, Retired
from totalorder.sequencer.wire.cuts import CutsAssembler, is_key_cut
from totalorder.sequencer.wire.limits import MAX_TOPICS_PER_SUBSCRIPTION
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import KafkaTopic
from totalorder.subscriber.fetch.stamps_scanner import headers_of
from totalorder.subscriber.reading.topic_filter import TopicFilter

_LOG = logging.getLogger("totalorder.subscriber")
_MAX_NAMED = 10


class PatternMatcher:
    """Tracks the topics that a domain reads, from cuts and grants records in any order.

    A key cut lists all topics. A stale one from a dying job may lack some, so a cut never removes a topic. Only a
    Retired response does, and that is permanent.
    """

    def __init__(self, domain: str) -> None:
        self.knows = False
        """Whether a key cut has been read since the caller last reset this flag."""
        self.moved = True
        """Whether a new topic has appeared since the caller last reset this flag."""
        self.cuts = Partition(DomainTopics(domain=domain).cuts, 0)
        self._domain, self._own = domain, DomainTopics(domain=domain).own()
        self._named: set[KafkaTopic] = set()
        self._retired: set[KafkaTopic] = set()
        self._topic_by = "topic"

    def take(self, records: list[Record]) -> None:
        """Process records of the cuts topic. Raises WireError for a record that is not a cut of this domain."""
        for record in records:
            headers = headers_of(record)
            if is_key_cut(headers):
                found = CutsAssembler(domain=self._domain).add(record.value, headers)
                topics = {source.kafka_topic for cut in found for source in cut.sources} - self._retired
                self.knows = True
                self.moved |= not topics <= self._named
                self._named |= topics

    def note(self, answer: Answer) -> None:
        """Process the next grants record."""
        if isinstance(answer, Retired):
            topic = KafkaTopic(answer.topic, answer.topic_id)
            self._retired.add(topic)
            self._named.discard(topic)
        elif isinstance(answer, Grant):
            self._topic_by = answer.topic_by

    def check_by_topic(self) -> None:
        """Raise SettingsError if a grant showed that the domain takes topics from keys or headers."""
        if self._topic_by != "topic":
            raise SettingsError(
                f"Cannot subscribe by pattern: domain {self._domain!r} has topic_by = {self._topic_by!r}. A "
                "subscription's pattern matches Kafka topics, and keys or headers are not known in advance",
                remedy="List the topics, including future ones, or use a Reader, whose pattern can match any topic",
            )

    def wanted(self, choice: TopicFilter, held: Collection[str] = ()) -> tuple[str, ...]:
        """Return the topics to request, given those already `held`. Raises SettingsError for none or too many.

        A retired topic is left out, unless it was recreated under the same name or no other topic would remain.
        Topics that the filter also lists are always included. They need not exist, but must match its pattern.
        """
        there = {topic.name for topic in self._named} - self._own
        gone = {topic.name for topic in self._retired} - there
        chosen = {name for name in {*there, *held} - gone if choice.selects(name)} | choice.topics
        if not chosen and held:
            return tuple(sorted(held))
        if not chosen:
            raise SettingsError(
                f"No topic matches the pattern {choice.pattern!r} among those that domain {self._domain!r} reads so "
                "far",
                remedy="A pattern must match one topic at the start; others can join later. Create a topic that the "
                "job reads (see `totalorder topics` and the job's topics or pattern), or list the topics, which "
                "need not exist yet",
            )
        if len(chosen) > MAX_TOPICS_PER_SUBSCRIPTION:
            raise SettingsError(
                f"Too many topics: {len(chosen)} topics of domain {self._domain!r} match the pattern "
                f"{choice.pattern!r}; the limit per subscription is {MAX_TOPICS_PER_SUBSCRIPTION}",
                remedy="Use a narrower pattern. Several subscribers with different topics still agree on the order",
            )
        return tuple(sorted(chosen))

    def log_joined(self, grant: Grant, covered: Collection[str] = ()) -> None:
        """Warn about events that topics had before they joined the subscription, except the `covered` topics."""
        joined = sorted(set(grant.topics) - set(grant.former)) if grant.former else []
        missed = [name for name in joined if grant.clock[name] and name not in covered]
        for name in missed[:_MAX_NAMED]:
            _LOG.warning(
                'topic "%s" matches the pattern and joined at g %d: its %d earlier events are not delivered (use a '
                "Reader to get them)",
                name,
                grant.g,
                grant.clock[name],
            )
        if len(missed) > _MAX_NAMED:
            _LOG.warning("%d more topics joined with earlier events that are not delivered", len(missed) - _MAX_NAMED)
