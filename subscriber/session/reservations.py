"""How far events may be handed out: as far as was promised on the log before the last look at grants."""

from collections.abc import Callable

from totalorder.errors import BrokerUnavailable
from totalorder.subscriber.fetch.ready_queue import ReadyQueue
from totalorder.subscriber.positions.committer import PositionCommitter
from totalorder.subscriber.positions.kafka_log import KafkaPositionLog
from totalorder.subscriber.session.deadline import TIMED_SEND_S
from totalorder.subscriber.session.ownership import OwnershipCheck
from totalorder.subscriber.session.reservation_sizer import ReservationSizer


class Reservations:
    """The promises of one process. `handed` is the number of its last delivery, which a look at grants may move."""

    def __init__(
        self,
        ready: ReadyQueue,
        positions: KafkaPositionLog,
        committer: PositionCommitter,
        ownership: OwnershipCheck,
        pace: ReservationSizer,
        *,
        clock: Callable[[], float],
        handed: Callable[[], int],
    ) -> None:
        self._ready, self._positions, self._committer, self._ownership = ready, positions, committer, ownership
        self._pace, self._clock, self._handed = pace, clock, handed
        self.allowed_g = 0
        """How far events may be handed out."""
        self.is_kept_back = False
        """Whether the application asked for an event that is ready, and it is not certain yet that the id is still this
        process's."""

    def next_g(self) -> int:
        """How far the next events go that are promised together."""
        return self._ready.max_g(self._pace.ahead)

    def promise(self, least: int) -> bool:
        """Whether the next events may be handed out."""
        self.is_kept_back = not self._promised(least)
        self._pace.promised(self._clock(), self._handed())
        return not self.is_kept_back

    def _promised(self, least: int) -> bool:
        """Sees to it that the next events may be handed out, and that the id is still this process's.

        It covers `least` events, or more. First the promise is put on the log, then grants are read to their end. A
        process that takes over is granted first, then looks for promises: so it sees this one, or this process sees its
        grant, and stops.
        """
        self._pace.suit(self._clock(), self._handed(), least)
        try:
            if self._ready.first_g > self._positions.promised:
                self._committer.promise(self.next_g(), TIMED_SEND_S)
        except BrokerUnavailable:
            # How long an outage is borne, poll decides.
            return False
        return self.still_holds() and self._ready.first_g <= self.allowed_g

    def still_holds(self) -> bool:
        """See Holding.look."""
        behind = self._ownership.look(self._positions.partition, self._positions.promised)
        self.allowed_g = max(self.allowed_g, behind or 0)
        return behind is not None
