"""Builds the chain of topic sets from the responses to one subscriber id."""

from collections.abc import Callable

from totalorder.errors import USE_STANDBY, Contradiction, Fenced
from totalorder.sequencer.wire.control import Ended, Grant, Link, Skipped
from totalorder.sequencer.wire.position import AcknowledgedProgress
from totalorder.subscriber.delivery.effects import (
    Granted,
)
from totalorder.subscriber.delivery.steps.lifecycle import Input, MachineState
from totalorder.subscriber.delivery.steps.step import Components, Step
from totalorder.subscriber.delivery.topic_set_change import if_all_match


class GrantFollower(Step):
    """Starts the reads that each set needs, and detects a takeover. For the keyword arguments, see DeliveryMachine."""

    def __init__(
        self,
        components: Components,
        *,
        id: str,  # noqa: A002
        nonce: str,
        domain: str,
        pattern_of: Callable[[int], str | None],
    ) -> None:
        super().__init__(components)
        self._id = id
        self._nonce = nonce
        self._domain = domain
        self._pattern_of = pattern_of
        self._late_end: Ended | None = None
        """This process's own unsubscription, if it came after an expiry had already ended delivery."""

    @property
    def last_change(self) -> tuple[int, int]:
        """The generation and the g of the last known set change."""
        end = self._late_end
        return (self._sets.generation, self._sets.chain_g) if end is None else (end.generation, end.g)

    def begin(self, position: AcknowledgedProgress) -> None:
        """Start the chain at a saved position or at the first grant."""
        self._sets.begin(position)
        self._acked.begin(position)
        self._cursor.begin(position)

        for number, mark in position.stamps.items():
            self._stamps.begin(number, mark)
        self._stamps.set_changed()
        for source, offset in position.sources.items():
            self._events.begin(source, offset).delivered_to = offset
        for link in position.pending:
            self._link(link, position.patterns.get(link.g))

    def take(self, answer: Link) -> None:
        """Process a grant or an end of any id. Raises Fenced if another process has taken over this one."""
        if answer.id != self._id or self._life.state is MachineState.DROPPED:
            return
        own = answer.nonce == self._nonce
        if answer.g <= self._sets.chain_g:
            return  # a duplicate, or history from before the position

        if self._life.is_granted and not own and self._is_takeover(answer):
            # This applies even to a finished machine: its ready events must not be delivered after a takeover.
            raise Fenced(
                f"another process took over subscriber id {self._id!r} with generation {answer.generation}, at g "
                f"{answer.g}; this process (generation {self._sets.generation}) has stopped",
                remedy=USE_STANDBY,
            )
        if self._life.is_over:
            if own and isinstance(answer, Ended) and answer.reason == "unsubscribed":
                self._late_end = answer
            return

        self.require_ahead(answer)
        scope = self._sets.last.scope
        pattern = self._pattern_for(answer)
        if self._sets.generation:
            self._link(answer, pattern)
        elif isinstance(answer, Grant) and own:
            self.begin(AcknowledgedProgress.at(answer, pattern))

        if own and isinstance(answer, Grant):
            self._life.process(Input.GRANT)
            covered = frozenset(filter(scope.admits, answer.topics) if scope else ())
            self._effects.append(
                Granted(generation=answer.generation, g=answer.g, lease_s=answer.lease_s, covered=covered)
            )

    def _pattern_for(self, answer: Link) -> str | None:
        """Return the pattern that chose a grant's topics.

        If a previous process died before it saved its grant, assume that it kept the pattern of the set before. If
        there was no set, assume that it had this process's pattern.
        """
        if not isinstance(answer, Grant):
            return None
        pattern = self._pattern_of(answer.generation)
        last = self._sets.last
        if answer.nonce == self._nonce:
            return pattern
        if last.topics:
            pattern = None if last.scope is None else last.scope.pattern
        return if_all_match(pattern, answer.topics)

    def require_ahead(self, answer: Link | Skipped) -> None:
        """Raise Contradiction if stamps past this response were already released, which means that no gap was open."""
        if answer.g <= self._stamps.known_g:
            raise Contradiction(
                f"Response out of order: subscriber {self._id!r} of domain {self._domain!r} found the response for g "
                f"{answer.g} after later ones. The record was missing when the grants topic was first read",
                remedy="Later events may already have been delivered. Check whether another client writes to the "
                "domain's topics. To receive the events again, start a new Subscriber from an earlier Position",
            )

    def _is_takeover(self, answer: Link) -> bool:
        """Return whether another process was granted the id. Compaction may have left only the end of its grant."""
        return isinstance(answer, Grant) or answer.reason == "expired" or answer.generation > self._sets.generation + 1

    def _link(self, answer: Link, pattern: str | None) -> None:
        """Append a set change and start reading the partitions that it adds."""
        switch, joined = self._sets.link(answer, pattern)
        if not isinstance(answer, Grant):
            return
        self._stamps.join(switch)
        names = {switch.topics[topic] for topic in joined}
        for source, offset in switch.next_offsets.items():
            if self._sets.topic_by != "topic" or source.topic in names:
                self._events.join(source, offset, again=bool(joined))
