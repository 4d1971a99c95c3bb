"""Saves a process's progress in a safe order: the application's store, then receipts, then the position in Kafka."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from totalorder.errors import (
    BrokerUnavailable,
    SettingsError,
    StoreUnavailable,
)
from totalorder.sequencer.wire.control import (
    Grant,
)
from totalorder.sequencer.wire.position import AcknowledgedProgress, Ahead, GroupLink, SavedPosition
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.effects import Deliveries, DeliverLost, Granted
from totalorder.subscriber.delivery.machine import DeliveryMachine
from totalorder.subscriber.event import position_of
from totalorder.subscriber.position import Position
from totalorder.subscriber.positions.kafka_log import KafkaPositionLog
from totalorder.subscriber.positions.store_sync import StoreSync
from totalorder.subscriber.receipts.log import ReceiptLog

_CLOSED_S = 2.0


class PreviousProgress(NamedTuple):
    """What previous processes left: the g to resume from, if any, and their furthest delivery reservation."""

    g: int | None
    reserved_g: int
    done_g: int = 0
    """Without a store, the g through which they had acknowledged events before the stamps."""


class PositionCommitter:
    """Writes a machine's acknowledged position to Kafka. Call `granted` first."""

    def __init__(
        self,
        machine: DeliveryMachine,
        positions: KafkaPositionLog,
        receipt_log: ReceiptLog,
        stored: StoreSync | None,
        former: PreviousProgress,
        *,
        resets_store: bool,
    ) -> None:
        self.machine = machine
        """The session replaces it after a stamp gap."""
        self._positions = positions
        self._receipt_log = receipt_log
        self._stored = stored
        self._former = former
        self.must_reset_store = resets_store
        """Whether the store still has to be reset to this process's start position."""

        self._generation = 0
        self._origin: Position | None = None
        self._ahead = Ahead(former.done_g)

        self.acknowledged_ahead: Callable[[], Ahead | None] = lambda: None
        """Returns what the application has acknowledged beyond the stamps, if anything."""
        self.finished_offsets: Callable[[], Mapping[Source, int] | None] = lambda: None
        """See Observer."""
        self.inherited: SavedPosition | None = None
        """The progress to save for as long as the previous process's unstamped part of it is not verified."""
        self.group: GroupLink | None = None
        """After the start, only `link_to` writes it."""

    def link_to(self, name: str) -> None:
        """Note that a consumer group's offsets now agree with the position. Safe in one other thread."""
        self.group = GroupLink(name, {} if self.group is None else self.group.handled)

    def predicted(self, generation: int, origin: Position, saved: SavedPosition, done: Ahead) -> None:
        """Like `granted`, for a grant that has yet to come. The store's row must be claimed already."""
        self._generation = generation
        self._origin = origin
        self._positions.keeps_former = True
        if done.events:
            self.inherited = saved
            self._ahead = saved.ahead or Ahead(0)
        if self._stored is not None:
            self._stored.resume(generation, origin.at(done.g), is_unconfirmed=done.events > 0)

    def confirmed(self) -> None:
        """Note that the predicted grant has come. The reservation now covers all that previous processes deliver."""
        self._positions.keeps_former = False

    def granted(self, granted: Granted, origin: Position | None) -> None:
        """Save later positions under this grant's generation, relative to `origin`."""
        self._generation = granted.generation
        self._origin = origin
        if self.must_reset_store:
            # The store is reset only after an ownership check. A process that takes over from now on sees that it must
            # reset the store, and the store of one that took over earlier is left alone (docs/adr/0023).
            self._write_position(self.machine.position(), 0, None, resets_store=True)
        else:
            self._open_store(granted, resets_store=False)

    def extended(self, granted: Granted, next_g: Callable[[], int]) -> None:
        """Save under a grant that a pattern requested in the background, without waiting for the store.

        The application may have a transaction open. The row keeps this process's earlier generation, which is still
        above that of every previous process and below that of every later one.
        """
        self._generation = granted.generation
        self.save(next_g, always=False, timeout_s=None)

    def save(self, next_g: Callable[[], int], *, always: bool, timeout_s: float | None, carries: bool = False) -> None:
        """Write the position if it has changed, or with `always`. The same record reserves events up to `next_g()`.

        With `carries`, it also holds the unsent receipts if they are few, which saves a write.
        """
        position = self._done(waits=always)
        if position is None:
            if always:
                raise StoreUnavailable(
                    "the position store is locked", remedy="Commit acknowledged events before changing the topics"
                )
        elif always or self._has_changed(position):
            # Saved events are never redelivered, so audits would miss any whose receipts were not sent first.
            if not (carries and self._receipt_log.carry()):
                self._receipt_log.send(timeout_s)
            self._write_position(position, max(self._positions.reserved_g, next_g()), timeout_s)

    def reserve(self, through: int, timeout_s: float) -> None:
        """Write a delivery reservation up to g `through`.

        It repeats the last saved position, because newer acknowledgements would need their receipts sent first.
        """
        assert self._positions.saved is not None, "a position must be saved at each grant"
        self._write_position(self._positions.saved, through, timeout_s)

    def save_last(self, delivered_g: int) -> None:
        """Save for the last time, after the last receipts. Shrink the reservation to the delivered events."""
        position = self._done()
        if position is not None and (self._has_changed(position) or delivered_g < self._positions.reserved_g):
            self._write_position(position, delivered_g, None, closed=True)
        elif self._positions.saved is not None and not self.must_reset_store:
            with suppress(BrokerUnavailable):  # only `subscriptions reset` needs this record
                self._write_position(self._positions.saved, self._positions.reserved_g, _CLOSED_S, closed=True)

    def _has_changed(self, position: AcknowledgedProgress) -> bool:
        if (last := self._positions.last) is None or position != last.position:
            return True
        beyond = self._ahead_of(position), self._beyond(position), self._group_at(position)
        return beyond != (last.ahead, last.finished, last.group)

    def _group_at(self, position: AcknowledgedProgress) -> GroupLink | None:
        if (group := self.group) is None:
            return None
        handled = {source: end for source, end in group.handled.items() if end > position.sources.get(source, 0)}
        row = None if self._stored is None else self._stored.row
        return GroupLink(group.name, handled, "" if row is None else str(row))

    def _beyond(self, position: AcknowledgedProgress) -> Mapping[Source, int] | None:
        """Return the finished offsets that the position has not reached, or None unless delivery is live."""
        if (finished := self.finished_offsets() if self.inherited is None else self.inherited.finished) is None:
            return None
        return {source: end for source, end in finished.items() if end > position.sources.get(source, 0)}

    def _ahead_of(self, position: AcknowledgedProgress) -> Ahead | None:
        """Return the newest progress beyond the stamps, unless the position has reached it."""
        if self.inherited is not None:
            return self._ahead if self._ahead.events else None
        if (newest := self.acknowledged_ahead()) is not None:
            # In a partly written batch, the position can pass requests that lie before these unconfirmed events.
            self._ahead = newest._replace(g=max(newest.g, position.g))
        return self._ahead if (self._ahead.g, self._ahead.events) > (position.g, 0) else None

    def _done(self, *, waits: bool = False) -> AcknowledgedProgress | None:
        """Return the acknowledged position, or None while the store lags it. Kafka must never be ahead of the store.

        `waits` selects whether to wait for a locked store.
        """
        if self.inherited is not None:
            return self.inherited.position
        if self._stored is None:
            return self.machine.position()
        if self.must_reset_store:
            return None
        self.machine.acknowledge(self._stored.committed())
        position = self.machine.position()
        reached = position_of(self._origin, position.g)
        return position if self._stored.covers(reached, waits=waits) else None

    def _write_position(
        self,
        position: AcknowledgedProgress,
        through: int,
        timeout_s: float | None,
        *,
        resets_store: bool = False,
        closed: bool = False,
    ) -> None:
        through = max(through, self.machine.delivered_through)
        generation = self._generation
        headers = self._receipt_log.headers
        self._positions.save(
            position,
            generation=generation,
            through=through,
            timeout_s=timeout_s,
            resets_store=resets_store,
            ahead=self._ahead_of(position),
            finished=self._beyond(position),
            group=self._group_at(position),
            closed=closed,
            headers=headers,
        )

    # --- the store ----------------------------------------------------------------------------------------------------

    def reset_store(self, grant: Grant) -> None:
        """Reset the store to this process's start position. Call it only after a successful ownership check."""
        self.must_reset_store = False
        self._open_store(grant, resets_store=True)

    def _open_store(self, granted: Granted | Grant, *, resets_store: bool) -> None:
        if self._stored is not None:
            self._stored.begin(
                generation=granted.generation,
                kafka=position_of(self._origin, granted.g if self._former.g is None else self._former.g),
                delivered_g=self._former.reserved_g,
                granted_g=granted.g,
                resets_store=resets_store,
            )

    def is_committed(self) -> bool:
        """Return whether every transaction that acknowledged an event is known to be committed."""
        if self._stored is None:
            return True
        self._stored.end_transaction()
        self.machine.acknowledge(self._stored.committed())
        return not self._stored.is_open

    def require_committed(self) -> None:
        """Raise SettingsError during an open transaction, for whose lock on the row a topic change would wait."""
        if not self.is_committed():
            raise SettingsError(
                "Cannot change topics: a transaction that acknowledged events is still open or was rolled back",
                remedy="Commit it, or process its events again, and then change the topics",
            )

    def give_up(self) -> None:
        """Discard acknowledgements that are not committed yet."""
        if self._stored is not None:
            self.machine.acknowledge(self._stored.committed())
            self._stored.give_up()

    def done_of(self, effect: Deliveries | DeliverLost) -> int:
        """Return how many of the effect's first deliveries the application has already processed."""
        done_g = self._former.done_g if self._stored is None or self._stored.done is None else self._stored.done.g
        if not done_g:
            return 0
        return int(effect.g <= done_g) if isinstance(effect, DeliverLost) else int((effect.rows.g <= done_g).sum())
