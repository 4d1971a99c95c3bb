"""What one process saves, and in which order: the application's store, receipts, then the position in Kafka."""

from collections.abc import Callable
from typing import NamedTuple

from totalorder.errors import (
    SettingsError,
    StoreUnavailable,
)
from totalorder.sequencer.wire.control import (
    Grant,
)
from totalorder.sequencer.wire.position import Progress
from totalorder.subscriber.delivery.effects import Deliveries, DeliverLost, Granted
from totalorder.subscriber.delivery.machine import DeliveryMachine
from totalorder.subscriber.event import position_of
from totalorder.subscriber.position import Position
from totalorder.subscriber.positions.kafka_log import KafkaPositionLog
from totalorder.subscriber.positions.receipts import ReceiptLog
from totalorder.subscriber.positions.store_sync import StoreSync


class PreviousProgress(NamedTuple):
    """What former processes have left: the g at which this one begins, if any, and how far they may have handed out."""

    g: int | None
    promised: int


class PositionCommitter:
    """The acknowledged position of a machine, on its way to Kafka. `granted` comes first."""

    def __init__(
        self,
        machine: DeliveryMachine,
        positions: KafkaPositionLog,
        receipt_log: ReceiptLog,
        stored: StoreSync | None,
        former: PreviousProgress,
        *,
        anew: bool,
    ) -> None:
        self.machine = machine
        """Behind stamps that are gone it is another one."""
        self._positions, self._receipt_log = positions, receipt_log
        self._stored, self._former = stored, former
        self.begins_anew = anew
        """Whether the store is to begin with this process whatever it has, and does not yet."""
        self._generation = 0
        self._origin: Position | None = None

    def granted(self, granted: Granted, origin: Position | None) -> None:
        """From now on positions are of this generation, and count from `origin`."""
        self._generation, self._origin = granted.generation, origin
        if self.begins_anew:
            # The store comes behind a look at grants: who takes over from here on finds that it is to begin anew, and
            # who took over before has a store that this process leaves alone (docs/adr/0023).
            self._write_position(self.machine.position(), 0, None, anew=True)
        else:
            self._begin_stored(granted, anew=False)

    def save(self, next_g: Callable[[], int], *, always: bool, timeout_s: float | None) -> None:
        """Writes the position, if it has moved or `always`, and promises with it what `next_g` says."""
        position = self._done(waits=always)
        if position is None:
            if always:
                raise StoreUnavailable(
                    "the store of positions is locked", remedy="Commit what is acknowledged before the topics change"
                )
        elif always or position != self._positions.saved:
            # A position is a promise not to deliver again: without its receipt the delivery would be lost to audits.
            self._receipt_log.send(timeout_s)
            self._write_position(position, max(self._positions.promised, next_g()), timeout_s)

    def promise(self, through: int, timeout_s: float) -> None:
        """Writes that events may be handed out through this g. What is acknowledged meanwhile would need receipts
        first, and is saved in its own time.
        """
        assert self._positions.saved is not None, "a position is saved at each grant"
        self._write_position(self._positions.saved, through, timeout_s)

    def save_last(self, handed_g: int) -> None:
        """Nothing more is handed out: only what was can come again."""
        position = self._done()
        if position is not None and (position != self._positions.saved or handed_g < self._positions.promised):
            self._write_position(position, handed_g, None)

    def _done(self, *, waits: bool = False) -> Progress | None:
        """The position as acknowledged; None while a store is not as far: Kafka's never runs ahead of it. `waits` for
        one that others have locked.
        """
        if self._stored is None:
            return self.machine.position()
        if self.begins_anew:
            return None
        self.machine.acknowledge(self._stored.committed())
        position = self.machine.position()
        place = position_of(self._origin, position.g)
        return position if self._stored.covers(place, waits=waits) else None

    def _write_position(self, position: Progress, through: int, timeout_s: float | None, *, anew: bool = False) -> None:
        through = max(through, self.machine.delivered_through)
        self._positions.save(position, generation=self._generation, through=through, timeout_s=timeout_s, anew=anew)

    # --- the store ----------------------------------------------------------------------------------------------------

    def begin_anew(self, grant: Grant) -> None:
        """Moves the store to where this process begins; behind a look at grants that has found no other process."""
        self.begins_anew = False
        self._begin_stored(grant, anew=True)

    def _begin_stored(self, granted: Granted | Grant, *, anew: bool) -> None:
        if self._stored is not None:
            self._stored.begin(
                generation=granted.generation,
                kafka=position_of(self._origin, granted.g if self._former.g is None else self._former.g),
                handed_g=self._former.promised,
                granted_g=granted.g,
                anew=anew,
            )

    def is_committed(self) -> bool:
        """Whether no transaction of the application's may be open that has acknowledged something."""
        if self._stored is None:
            return True
        self.machine.acknowledge(self._stored.committed())
        return not self._stored.is_open

    def require_committed(self) -> None:
        """A change claims the position's row in the store, which would wait for the application's own transaction."""
        if not self.is_committed():
            raise SettingsError(
                "the topics cannot change while a transaction is open that has acknowledged something, or has come to "
                "nothing",
                remedy="Commit it, or do its events again, and change the topics then",
            )

    def give_up(self) -> None:
        """What is not committed by now counts no longer."""
        if self._stored is not None:
            self.machine.acknowledge(self._stored.committed())
            self._stored.give_up()

    def done_of(self, effect: Deliveries | DeliverLost) -> int:
        """How many of its first deliveries are done."""
        if self._stored is None or self._stored.done is None:
            return 0
        done_g = self._stored.done.g
        return int(effect.g <= done_g) if isinstance(effect, DeliverLost) else int((effect.rows.g <= done_g).sum())
