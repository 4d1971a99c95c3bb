"""Chooses the topics that a process requests: the named ones, or those that match a pattern over time."""

from collections.abc import Callable, Collection

from totalorder.errors import SettingsError
from totalorder.kafka.transport import Record, Transport
from totalorder.sequencer.wire.control import Answer, Grant
from totalorder.sequencer.wire.cuts import KEY_EVERY
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.session.pattern_matcher import PatternMatcher

_EACH_S = 1.0
"""The minimum interval between requests for newly matching topics. Each change is work for the sequencer."""


class TopicSelector:
    """Resolves a topic list or pattern to a set of topics.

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
        self._transport, self._clock, self._wait, self._trigger_batch = transport, clock, wait, trigger_batch
        self._matcher = PatternMatcher(domain)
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

        If PatternMatcher rejects the pattern, the current choice stays unchanged.
        """
        if choice.pattern is None:
            self._drop_pattern()
            return tuple(sorted(choice.topics))
        self._matcher.check_by_topic()
        kept = [name for name in held if choice.selects(name)]
        if self._choice is None or not self._matcher.knows:
            self._read_cuts(self._matcher, is_held=bool(kept or choice.topics))
        try:
            wanted = self._matcher.wanted(choice, kept)
        except SettingsError:
            if self._choice is None:
                self._drop_pattern()
            raise
        self._choice, self._matcher.moved = choice, True
        return wanted

    def _drop_pattern(self) -> None:
        """Stop reading cuts and forget the pattern."""
        self._transport.stop(self._matcher.cuts)
        self._choice = None

    def _read_cuts(self, matcher: PatternMatcher, *, is_held: bool) -> None:
        """Read cuts from the newest key cut, which lists all topics, to the current end, and keep reading.

        If there is no key cut, trigger a batch and wait for one. A subscriber that already has matching topics
        (`is_held`) continues with those and learns of others later.
        """
        at, count, matcher.knows = matcher.cuts, KEY_EVERY, False
        begin, end = (of([at])[at] for of in (self._transport.beginning_offsets, self._transport.end_offsets))
        self._transport.read(at, max(begin, end - count))
        triggered_at = None
        while not matcher.knows or self._transport.position(at) < end:
            if not matcher.knows and self._transport.position(at) >= end:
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
        matcher = self._matcher
        if self._choice is None or not matcher.moved or (now := self._clock()) < self._due_at:
            return None
        self._due_at = now + _EACH_S
        wanted = matcher.wanted(self._choice, held)
        matcher.moved = wanted != held
        return wanted if matcher.moved else None

    def take(self, records: list[Record]) -> None:
        """Process records of the cuts topic."""
        self._matcher.take(records)

    def note(self, answer: Answer) -> None:
        """Process the next grants record."""
        self._matcher.note(answer)
        if self._choice is not None:
            self._matcher.check_by_topic()

    def log_joined(self, grant: Grant, covered: Collection[str]) -> None:
        """See PatternMatcher.log_joined."""
        if self._choice is not None:
            self._matcher.log_joined(grant, covered)
