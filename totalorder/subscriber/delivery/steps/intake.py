"""Moves the rows of stamped batches into the order."""

from totalorder.subscriber.delivery.effects import Switched
from totalorder.subscriber.delivery.event_partition import record_label
from totalorder.subscriber.delivery.rows import NEVER
from totalorder.subscriber.delivery.steps.step import Step


class StampIntake(Step):
    """Queues pending rows, and marks their events as pending."""

    def release(self, answers_g: int) -> None:
        """Queue the rows of every batch for which all responses up to its end are known."""
        moved = False
        for partition, batch, rows in self._stamps.release(answers_g, self._events.number):
            moved = True
            if self._sets.admitted:
                self._follow_admitted()
            if len(rows):
                self._events.mark_pending(rows, batch)
                self._cursor.order.add(partition, rows)
        if self._stamps.follow_split() or moved:
            self.settle()

    def _follow_admitted(self) -> None:
        """Prepare for the first rows of topics that a pattern has added to a set."""
        admitted = self._sets.admitted
        self._sets.admitted = []
        for topic, clock in admitted:
            self._events.seek_stamped(self._sets.names[topic])
            if clock is not None:
                self._cursor.admit(topic, clock)
                self._effects.append(Switched(g=self._cursor.g, topics=self._sets.active_names))

    def settle(self) -> None:
        """Update the order after new stamps or a set change."""
        last = self._sets.switches[0].g if self._sets.switches else NEVER
        wrong = self._cursor.order.settle(self._stamps.complete_g, last, by_entries=not self._sets.in_frontier_order)
        if wrong is not None:
            at = record_label(self._events.sources[int(wrong.source[0])], int(wrong.offset[0]))
            raise self._contradicts(f"{at} has g {wrong.g[0]}, but its entries put events with a greater g before it")
        self._events.frontier_moved(self._stamps.read_batch, self._stamps.read_g)
