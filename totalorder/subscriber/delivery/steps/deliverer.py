"""Joins ordered rows with their events, and numbers the deliveries."""

import numpy as np

from totalorder.kafka.block import RecordBlock
from totalorder.sequencer.wire.control import Skipped
from totalorder.sequencer.wire.loops import kernel
from totalorder.subscriber.delivery.budget import pieces
from totalorder.subscriber.delivery.effects import DeliverCompacted, Deliveries, DeliverLost, PassedOver, Tag
from totalorder.subscriber.delivery.event_partition import COMPACTED, HERE, LOST, record_label, rows_here, runs
from totalorder.subscriber.delivery.events import unstamped_losses
from totalorder.subscriber.delivery.order import Found
from totalorder.subscriber.delivery.rows import Row, Rows, clock_columns
from totalorder.subscriber.delivery.stamp_gap import Hole
from totalorder.subscriber.delivery.steps.step import Components, Step


class Deliverer(Step):
    """Produces the effects that reach the application. For the keyword arguments, see DeliveryMachine."""

    def __init__(self, components: Components, *, delivered_through: int, max_waiting: int) -> None:
        super().__init__(components)
        self.delivered_through = delivered_through
        self._max_waiting = max_waiting
        self.is_throttled = False
        """Whether delivery has stopped because too many compacted events have not been skipped yet."""

    def deliver(self, through: int) -> None:
        """Deliver the rows up to g `through`, as far as their events have arrived."""
        # With m = 2, only the buffered events show that another topic has an earlier offset in a shared partition.
        # Compaction may have removed that event, so its stamp must be known before later offsets are delivered.
        if self._sets.in_frontier_order or (self._sets.min_subscriptions == 2 and self._sets.topic_by != "topic"):
            through = min(through, self._stamps.complete_g)

        while self._acked.unskipped < self._max_waiting:
            if (taken := self._cursor.order.take(through, self._events)) is None:
                return
            for piece in pieces(*taken, self._events.state):
                self._deliver(*piece)
        self.is_throttled = True

    def _deliver(self, rows: Rows, found: Found) -> None:
        lost = (found == LOST).nonzero()[0]
        self._follow(rows)
        after = {at: self._events.found_after(int(rows.source[at]), int(rows.offset[at])) for at in lost.tolist()}

        first = self._acked.count(rows, int(np.count_nonzero(found == COMPACTED)))
        released, partitions = self._events.release(rows, rows_here(found))
        assert len(rows) == self._acked.delivered - first + 1, "each delivery must have a number"

        for status, start, end, records in runs(rows, found, released):
            run = rows.part(start, end)
            if status == HERE:
                self._effects.append(self._deliveries(run, records, first + start))
            elif status == LOST:
                self._effects.append(self._loss(run.row(0), first + start, after[start]))
            else:
                sources = self._events.sources
                names = self._sets.names
                self._effects.append(
                    DeliverCompacted(
                        rows=run, first=first + start, sources=sources, names=names, early=self._sets.early
                    )
                )

        self._events.after_delivery(partitions)
        self._stamps.deliver(rows.mark)

    def _follow(self, rows: Rows) -> None:
        """Check that the rows continue the deliveries so far, and advance the clock and g."""
        cursor = self._cursor
        ids, clock = clock_columns(cursor.clock, rows.topic)
        count = kernel.count_consecutive(rows.topic, rows.n, ids, clock)
        cursor.clock.update(zip(ids.tolist(), clock.tolist(), strict=True))
        if count < len(rows):
            row = rows.row(count)
            name = self._sets.names[row.topic]
            raise self._contradicts(f"event {row.n} of {name!r} follows {cursor.clock[row.topic]}")

        count = kernel.count_rising(rows.g, cursor.g)
        if count < len(rows) and self._sets.min_subscriptions == 1:
            row = rows.row(count)
            event = record_label(self._events.sources[row.source], row.offset)
            passed = rows.g.item(count - 1) if count else cursor.g
            raise self._contradicts(f"{event} has g {row.g}, but delivery has already passed g {passed}")
        cursor.g = max(cursor.g, rows.g.item(-1))

    def _deliveries(self, rows: Rows, records: RecordBlock, first: int) -> Deliveries:
        return Deliveries(
            rows=rows,
            records=records,
            first=first,
            sources=self._events.sources,
            names=self._sets.names,
            delivered_through=self.delivered_through,
            early=self._sets.early,
        )

    def _loss(self, row: Row, sequence: int, found: int) -> DeliverLost:
        loss = self._events.loss_of(row, self._sets.names[row.topic], sequence, found)
        return loss._replace(tag=self._tag(row.g), is_early=row.topic in self._sets.early)

    def report_loss(self, notice: Skipped) -> None:
        """Report a loss of unstamped records."""
        self._cursor.g = max(self._cursor.g, notice.g)
        first = self._acked.count(notice)
        self._effects.extend(unstamped_losses(notice, self._sets.topic_by, first, self._tag(notice.g)))

    def gap_notice(self, hole: Hole, passed_over: PassedOver, g: int) -> DeliverLost:
        """Return the notice of the events that a successor skips to start at `g`. It takes the next number."""
        source, begin, end = hole
        return DeliverLost(
            topic=None,
            source=source,
            begin=begin,
            end=end,
            n=0,
            g=g,
            tag=self._tag(passed_over.after_g + 1),
            sequence=self._acked.delivered + 1,
            found=end,
            passed_over=passed_over,
        )

    def _tag(self, g: int) -> Tag | None:
        return "redelivered" if g <= self.delivered_through else None
