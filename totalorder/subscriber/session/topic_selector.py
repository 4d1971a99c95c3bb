"""Chooses the topics that a process requests: the named ones, or those that match a pattern over time."""

import logging
from collections.abc import Callable, Collection

from totalorder.errors import SettingsError
from totalorder.kafka.transport import Partition, Record, Transport, headers_of
from totalorder.sequencer.wire.control import Answer, Grant, Retired
from totalorder.sequencer.wire.cuts import KEY_EVERY, CutsAssembler, is_key_cut
from totalorder.sequencer.wire.limits import MAX_TOPICS_PER_SUBSCRIPTION
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import KafkaTopic
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.refusals import combination_error

_LOG = logging.getLogger("totalorder.subscriber")
_MAX_NAMED = 10
_EACH_S = 1.0
"""The minimum interval between requests for newly matching topics. Each change is work for the sequencer."""


class TopicSelector:
    """Resolves a topic list or pattern to a set of topics.

    For a pattern, it tracks the topics that the domain reads, from cuts and grants records in any order. A key cut
    lists all topics. A stale one from a dying job may lack some, so a cut never removes a topic. Only a Retired
    response does, and that is permanent.

    `wait` polls so that cuts records reach `take`; it takes a reason for the error, and raises on timeout.
    `trigger_batch` makes the sequencer run a batch.
    """

    def __init__(
        self,
        transport: Transport,
        domain: str,
        *,
        clock: Callable[[], float],
        wait: Callable[[str], None],
        trigger_batch: Callable[[], None],
    ) -> None:
        self._transport = transport
        self._clock = clock
        self._wait = wait
        self._trigger_batch = trigger_batch
        self._cuts = Partition(DomainTopics(domain=domain).cuts, 0)
        self._domain = domain
        self._own = DomainTopics(domain=domain).own()

        self._named: set[KafkaTopic] = set()
        self._retired: set[KafkaTopic] = set()
        self._topic_by = "topic"
        self._knows = False
        """Whether a key cut was read for the current pattern."""
        self._moved = True
        """Whether `due` may find other topics."""

        self._choice: TopicFilter | None = None
        """The pattern's filter, or None if the topics are named."""
        self._due_at = 0.0

    @property
    def pattern(self) -> str | None:
        """The pattern, or None if the topics are named."""
        return None if self._choice is None else self._choice.pattern

    def may_read(self, topic: str) -> bool:
        """Return whether the pattern would match this topic."""
        return self._choice is not None and self._choice.selects(topic)

    def chosen(self, choice: TopicFilter, held: tuple[str, ...]) -> tuple[str, ...]:
        """Return the topics to request, given those already `held`. For a pattern, this reads cuts to the end.

        If the pattern is rejected, the current choice stays unchanged.
        """
        if choice.pattern is None:
            self._drop_pattern()
            return tuple(sorted(choice.topics))

        self._check_by_topic()
        kept = [name for name in held if choice.selects(name)]
        if self._choice is None or not self._knows:
            self._read_cuts(is_held=bool(kept or choice.topics))

        try:
            wanted = self._wanted(choice, kept)
        except SettingsError:
            if self._choice is None:
                self._drop_pattern()
            raise

        self._choice = choice
        self._moved = True
        return wanted

    def _drop_pattern(self) -> None:
        """Stop reading cuts and forget the pattern."""
        self._transport.stop(self._cuts)
        self._choice = None

    def _read_cuts(self, *, is_held: bool) -> None:
        """Read cuts from the newest key cut, which lists all topics, to the current end, and keep reading.

        If there is no key cut, trigger a batch and wait for one. A subscriber that already has matching topics
        (`is_held`) continues with those and learns of others later.
        """
        at = self._cuts
        count = KEY_EVERY
        self._knows = False

        begin, end = (of([at])[at] for of in (self._transport.beginning_offsets, self._transport.end_offsets))
        self._transport.read(at, max(begin, end - count))

        triggered_at = None
        while not self._knows or self._transport.position(at) < end:
            if not self._knows and self._transport.position(at) >= end:
                if end > begin + count:
                    count *= 4
                    self._transport.read(at, max(begin, end - count))
                elif is_held:
                    break
                elif triggered_at != self._transport.position(at):  # repeat if retention deleted the new key cut
                    triggered_at = self._transport.position(at)
                    self._trigger_batch()
            self._wait(f"{at.topic} has no record that lists all topics; the domain's next batch writes one")

    def due(self, held: tuple[str, ...]) -> tuple[str, ...] | None:
        """Return the topics to request now, or None if they equal `held` or no request is due."""
        if self._choice is None or not self._moved or (now := self._clock()) < self._due_at:
            return None
        self._due_at = now + _EACH_S
        wanted = self._wanted(self._choice, held)
        self._moved = wanted != held
        return wanted if self._moved else None

    def take(self, records: list[Record]) -> None:
        """Process records of the cuts topic. Raises WireError for a record that is not a cut of this domain."""
        for record in records:
            headers = headers_of(record)
            if is_key_cut(headers):
                found = CutsAssembler(domain=self._domain).add(record.value, headers)
                topics = {source.kafka_topic for cut in found for source in cut.sources} - self._retired
                self._knows = True
                self._moved |= not topics <= self._named
                self._named |= topics

    def note(self, answer: Answer) -> None:
        """Process the next grants record."""
        if isinstance(answer, Retired):
            topic = KafkaTopic(answer.topic, answer.topic_id)
            self._retired.add(topic)
            self._named.discard(topic)
        elif isinstance(answer, Grant):
            self._topic_by = answer.topic_by
        if self._choice is not None:
            self._check_by_topic()

    def _check_by_topic(self) -> None:
        """Raise SettingsError if a grant showed that the domain takes topics from keys or headers."""
        if self._topic_by != "topic":
            setting = f"domain {self._domain!r} has topic_by = {self._topic_by!r}"
            raise combination_error({"pattern": True, "topic_by": setting})

    def _wanted(self, choice: TopicFilter, held: Collection[str] = ()) -> tuple[str, ...]:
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
        """Warn about events that topics had before they joined the pattern's set, except the `covered` topics."""
        joined = sorted(set(grant.topics) - set(grant.former)) if grant.former and self._choice is not None else []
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
