"""Keeps the grants records that a process reads before it has a delivery machine."""

from collections.abc import Iterator

from totalorder.sequencer.wire.control import Answer, Ended, Grant, Link, Retired, Skipped
from totalorder.sequencer.wire.position import SavedPosition


class GrantHistory:
    """Responses in log order: those for this id, those about retired topics and skipped offsets, and the latest one."""

    def __init__(self, *, id: str, nonce: str) -> None:  # noqa: A002
        self.answers: list[Answer] = []
        self._id = id
        self._nonce = nonce

    def note(self, answer: Answer) -> None:
        """Add the next response. A stale duplicate does not replace the record that shows how far responses reach."""
        if self.answers and not self._is_lasting(self.answers[-1]) and self.answers[-1].g <= answer.g:
            self.answers.pop()
        self.answers.append(answer)

    def _is_lasting(self, answer: Answer) -> bool:
        """Whether a machine created later needs this response even if newer ones follow."""
        return answer.id == self._id or isinstance(answer, Retired | Skipped)

    def _own(self) -> Iterator[Link]:
        """Yield the id's subscription changes, without stale duplicates from a replaced job."""
        through = 0
        for answer in self.answers:
            if isinstance(answer, Grant | Ended) and answer.id == self._id and answer.g > through:
                through = answer.g
                yield answer

    def held(self) -> tuple[str, ...]:
        """Return the topics of the id's last grant, or none if it has unsubscribed since."""
        topics: tuple[str, ...] = ()
        for answer in self._own():
            if isinstance(answer, Grant):
                topics = answer.topics
            elif answer.reason == "unsubscribed":
                topics = ()
            else:  # compaction may have left only the expiry of a grant
                topics = topics or tuple(sorted(answer.clock))
        return topics

    def holder(self) -> Grant | None:
        """Return the id's last grant, unless it has ended."""
        last = max(self._own(), key=lambda link: link.g, default=None)
        return last if isinstance(last, Grant) else None

    def never_saved(self) -> Grant | None:
        """Return the id's first grant since it last unsubscribed, or None if that is this process's own.

        This applies when previous processes exited before saving a position. They delivered nothing, so every event
        since that grant is pending.
        """
        first: Grant | None = None
        for answer in self._own():
            if isinstance(answer, Ended) and answer.reason == "unsubscribed":
                first = None
            elif isinstance(answer, Grant):
                first = first or answer
        return first if first is not None and first.nonce != self._nonce else None

    def forget_withdrawn(self, saved: SavedPosition | None) -> None:
        """Forget the grants of failed starts that have restored the id's topics, so that the old set continues.

        Such a process has saved nothing, and so has delivered nothing. The machine bridges the missing grants as it
        does after their compaction, which needs min_subscriptions = 1.
        """
        sets: dict[str, set[frozenset[str]]] = {}
        for link in self._own():
            is_unused = saved is None or (link.generation > saved.generation and link.nonce != saved.nonce)
            if isinstance(link, Grant) and is_unused and link.min_subscriptions == 1:
                sets.setdefault(link.nonce, set()).add(frozenset(link.topics))

        withdrawn = {(self._id, nonce) for nonce, requested in sets.items() if len(requested) > 1}
        self.answers[:] = [
            one for one in self.answers if not isinstance(one, Grant) or (one.id, one.nonce) not in withdrawn
        ]

    def unbroken(self, saved: SavedPosition) -> set[str]:
        """Return the topics of the id's last grant in which it has missed nothing, or none if it has unsubscribed.

        A topic that a process has added counts if it had no event yet, or if that process went on to run.
        """
        position = saved.position
        last_g = position.pending[-1].g if position.pending else position.switched_g
        topics = set(position.topics.values())
        for link in (*position.pending, *(link for link in self._own() if link.g > last_g)):
            if isinstance(link, Grant):
                is_used = link.g <= last_g or link.nonce == saved.nonce
                topics = {name for name in link.topics if is_used or name in topics or not link.clock[name]}
            elif link.reason == "unsubscribed":
                topics = set()
        return topics

    def without_former(self, grant: Grant) -> list[Answer]:
        """Return all responses except the id's subscription changes before `grant`."""
        return [
            answer
            for answer in self.answers
            if not (isinstance(answer, Grant | Ended) and answer.id == self._id and answer.g < grant.g)
        ]
