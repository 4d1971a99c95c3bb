"""Delivery reservations: an event is delivered only after a reservation covers it and grants show no takeover."""

from collections.abc import Callable
from contextlib import suppress

from totalorder.errors import BrokerUnavailable
from totalorder.subscriber.fetch.ready_queue import ReadyQueue
from totalorder.subscriber.positions.committer import PositionCommitter
from totalorder.subscriber.positions.kafka_log import KafkaPositionLog
from totalorder.subscriber.session.deadline import TIMED_SEND_S
from totalorder.subscriber.session.ownership import OwnershipCheck
from totalorder.subscriber.session.reservation_sizer import ReservationSizer

_BACKLOG = 500


class Reservations:
    """The delivery reservations of one process.

    `last_delivered` returns the last delivery number, which may change while grants are read. `known_g` returns the
    greatest g that is known to be stamped.
    """

    def __init__(
        self,
        ready: ReadyQueue,
        positions: KafkaPositionLog,
        committer: PositionCommitter,
        ownership: OwnershipCheck,
        pace: ReservationSizer,
        *,
        clock: Callable[[], float],
        last_delivered: Callable[[], int],
        known_g: Callable[[], int],
    ) -> None:
        self._ready = ready
        self._positions = positions
        self._committer = committer
        self._ownership = ownership
        self._pace = pace
        self._clock = clock
        self._last_delivered = last_delivered
        self._known_g = known_g
        self.allowed_g = 0
        """Events up to this g may be delivered."""
        self.is_withheld = False
        """Whether a ready event is being withheld because ownership of the id is not confirmed yet."""

    def next_g(self) -> int:
        """Return the greatest g that the next reservation should cover.

        A fast application empties the ready queue many times per interval, so a backlog is reserved beyond the queue.
        """
        g = self._ready.max_g(self._pace.ahead)
        beyond = self._pace.ahead - len(self._ready)
        return max(g, min(g + beyond, self._known_g())) if len(self._ready) >= _BACKLOG else g

    def reserve_ready(self, least: int) -> bool:
        """Reserve at least `least` events, and return whether the next events may be delivered."""
        self.is_withheld = not self._reserved(least)
        self._pace.reserved(self._clock(), self._last_delivered())
        return not self.is_withheld

    def _reserved(self, least: int) -> bool:
        """Reserve at least `least` events and confirm that this process still holds the id.

        This process writes the reservation and then reads grants to the end. A process that takes over gets its grant
        and then reads reservations. So either it sees this reservation, or this process sees its grant and stops.
        """
        self._pace.suit(self._clock(), self._last_delivered(), least)
        try:
            if self._ready.first_g > self._positions.reserved_g:
                self._committer.reserve(self.next_g(), TIMED_SEND_S)
        except BrokerUnavailable:
            # poll enforces the outage timeout.
            return False
        return self.still_holds() and self._ready.first_g <= self.allowed_g

    def reserve(self, through: int) -> None:
        """Reserve every event up to g `through`, stamped or not, in the same way. Raises Fenced.

        `allowed_g` shows the result.
        """
        with suppress(BrokerUnavailable):  # poll enforces the outage timeout
            if through > self._positions.reserved_g:
                self._committer.reserve(through, TIMED_SEND_S)
            self.still_holds()

    def still_holds(self) -> bool:
        """Return whether ownership was confirmed, and advance `allowed_g`. See OwnershipCheck.check."""
        confirmed = self._ownership.check(self._positions.partition, self._positions.reserved_g)
        self.allowed_g = max(self.allowed_g, confirmed or 0)
        return confirmed is not None
