"""Decides when a loss of unstamped records is reported."""

from bisect import insort
from collections import deque

from totalorder.sequencer.wire.control import Skipped
from totalorder.subscriber.delivery.steps.step import Components, Step


class LossNotices(Step):
    """The losses of unstamped records that delivery has not reached yet."""

    def __init__(self, components: Components) -> None:
        super().__init__(components)
        self.pending: deque[Skipped] = deque()
        """In g order."""

    def add(self, answer: Skipped) -> None:
        """Insert a loss at its g. It may arrive late, because compaction may have left only a stale duplicate."""
        insort(self.pending, answer, key=lambda notice: notice.g)

    def first(self) -> Skipped | None:
        """Return the next loss that affects the active set, if it comes before the next set change."""
        while self.pending:
            notice = self.pending[0]
            if self._sets.switches and self._sets.switches[0].g < notice.g:
                return None
            if notice.g > self._cursor.g and self._concerns(notice):
                return notice
            self.pending.popleft()
        return None

    def _concerns(self, notice: Skipped) -> bool:
        """Return whether a loss may affect the active set. Any loss may if topics come from keys or headers."""
        topics = self._sets.topics
        scope = self._sets.scope
        if scope is not None and notice.g > scope.after_g and scope.admits(notice.topic):
            return True
        return bool(topics) and (self._sets.topic_by != "topic" or notice.topic in topics.values())

    def is_due(self, notice: Skipped) -> bool:
        """Return whether all pending events before the loss are delivered."""
        first = self._cursor.order.first_g
        return (first is None or first >= notice.g) and self._stamps.complete_g >= notice.g
