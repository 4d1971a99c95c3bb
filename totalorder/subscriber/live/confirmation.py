"""Compares each stamped event with the live delivery that must equal it, and passes checkpoints to the machine."""

import logging
import math
from collections.abc import Callable
from typing import Any

from totalorder.errors import Contradiction
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.effects import Deliveries
from totalorder.subscriber.delivery.event_partition import GONE, record_label
from totalorder.subscriber.event import event_label
from totalorder.subscriber.live.feed import LiveFeed
from totalorder.subscriber.live.ledger import Ledger, record_of
from totalorder.subscriber.live.ordering.checkpoints import CheckpointQueue
from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.live.places import PositionIssuer
from totalorder.subscriber.live_position import LiveMismatch
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.stamped import StampedSession

LOG = logging.getLogger("totalorder.subscriber")


class Confirmation:
    """Takes the events that were delivered live from the stamped session's ready queue.

    With a position store, the application commits events before their stamps. Any difference between the two is then
    a Contradiction, because the next process could not tell a removed event from a different order. The exception is
    the deletion of a whole topic, which cannot change the order of the others.
    """

    def __init__(
        self,
        stamped: StampedSession[Any],
        machine: LiveMachine,
        feed: LiveFeed,
        ledger: Ledger,
        positions: PositionIssuer,
        checkpoints: CheckpointQueue,
        options: Options,
    ) -> None:
        self._stamped = stamped
        self._machine = machine
        self._feed = feed
        self._ledger = ledger
        self._positions = positions
        self._checkpoints = checkpoints
        self._options = options
        self._has_store = options.positions is not None
        self.on_stamp: Callable[[Source, int, int, int], None] | None = None
        """Called with the partition, offset, n and g of each delivered event once they are known, or 0 for none."""
        self.unordered_through = -math.inf
        """The stamps of deliveries up to this number may have expired."""

    def run(self) -> bool:
        """Confirm as much as possible. Returns whether the machine has got a checkpoint."""
        ready = self._stamped.ready
        ledger = self._ledger
        removed: dict[Source, int] = {}

        while ready and ledger.pending:
            if self._confirm_block():
                continue
            item = ready.front
            if (at := record_of(item)) is not None and self.is_late(at):
                if at not in ledger.late:
                    return False  # the stamp came first, so the application has yet to take it
                self._stamped.confirm_next()
                ledger.confirm_late(at, item)
                self._machine.delivered({at.source: at.offset + 1}, item.g)
            elif not ledger.unconfirmed:
                break
            elif record_of(item) == (head := ledger.unconfirmed.head).record:
                if (block := ready.block(1)) is not None and (crc := block.rows.crc.item(0)) != head.crc:
                    where = record_label(head.source, head.offset)
                    raise self.mismatch(f"{where} has a value with crc32 {head.crc:08x}, but its stamp has {crc:08x}")
                self._stamped.confirm_next()
                ledger.confirm(item)
                self._machine.delivered({head.source: head.offset + 1}, item.g)
                self._positions.passed(item.g)
                if self.on_stamp is not None:
                    self.on_stamp(head.source, head.offset, item.n or 0, item.g)
            elif record_of(item) is None and not self._has_store:
                return False  # a loss notice, which the application must take first
            else:
                self._drop_unstamped(removed, f"the stamps have {event_label(item)} in its place")

        checkpoint = self._checkpoints.take(self._stamped.frontier_g) if self._checkpoints.has_batches else None
        if checkpoint is not None:
            self._machine.checkpoint(checkpoint)
            self._positions.passed(checkpoint.g)
            for late in [late for late in ledger.late if self._machine.has_stamped(*late)]:
                del ledger.late[late]  # Kafka removed it before the job read it

        while ledger.unconfirmed and self._machine.has_stamped(*ledger.unconfirmed.head.record):
            self._drop_unstamped(removed, "the stamps have passed it")
        return checkpoint is not None

    def _confirm_block(self) -> bool:
        """Confirm the next stamped events up to the first that differs. Return whether there were any."""
        ledger = self._ledger
        if ledger.late or self._machine.late or (block := self._stamped.ready.block(ledger.pending)) is None:
            return False
        if not (count := ledger.unconfirmed.count_equal(block.columns)):
            return False
        self._stamped.confirm_block(count)
        ledger.confirm_block(block := block.part(0, count))
        self.pass_block(block)
        return True

    def pass_block(self, block: Deliveries) -> None:
        """Note that the application has these stamped events, however it got them."""
        events = block.columns
        rows = block.rows
        self._machine.delivered_run(events, rows.g.item(-1))
        self._positions.passed(rows.g.item(-1))
        if self.on_stamp is not None:
            for stamp in zip(events.each_source(), rows.offset.tolist(), rows.n.tolist(), rows.g.tolist(), strict=True):
                self.on_stamp(*stamp)

    def is_late(self, at: tuple[Source, int]) -> bool:
        """Return whether live delivery has stopped waiting for this event."""
        return at in self._ledger.late or self._machine.late.covers(*at)

    def _drop_unstamped(self, removed: dict[Source, int], instead: str) -> None:
        """Forget the oldest unconfirmed delivery if Kafka removed it before the job read it. Otherwise raise."""
        head = self._ledger.unconfirmed.head
        if self._has_store:
            if head.source not in removed and self._feed.is_deleted(head.source):
                removed[head.source] = GONE  # the other topics keep their order
            if head.source not in removed:
                raise self.mismatch(f"{record_label(head.source, head.offset)} was delivered live, but {instead}")
        elif head.sequence > self.unordered_through:
            is_first = head.source not in removed
            if is_first:
                is_retired = self._checkpoints.is_retired(head.source)
                removed[head.source] = GONE if is_retired else self._feed.removed_below(head.source)
            where = record_label(head.source, head.offset)
            if head.offset >= removed[head.source] and not self._feed.is_damaged(head.source, head.offset):
                raise self.mismatch(f"{where} was delivered live, but {instead}")
            if is_first:
                LOG.warning(
                    "%s was delivered live and has no stamp: Kafka removed it before the job read it. The same may "
                    "apply to later events of that partition",
                    where,
                )

        self._ledger.unconfirmed.take(1)
        self._machine.delivered({head.source: head.offset + 1}, 0)
        if self.on_stamp is not None:
            self.on_stamp(head.source, head.offset, 0, 0)

    def mismatch(self, what: str) -> Contradiction:
        """Return the error for a difference between live delivery and the stamps."""
        who = f"subscriber {self._options.id!r}" if self._options.id else "a reader"
        next_step = "start again from the last position to receive the events in their order"
        if self._has_store:
            next_step = "if the store has committed this event, the next process stops too, and says how to continue"
        return LiveMismatch(
            f"Live delivery differs from the stamps: for {who} of domain {self._options.domain!r}, {what}",
            remedy="Check whether the slices topic was deleted, or Kafka removed records, before the job had read "
            f"them. The stamps decide: {next_step}",
        )
