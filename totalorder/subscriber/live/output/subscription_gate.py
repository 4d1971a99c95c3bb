"""`SubscriptionGate`: a Subscriber's conditions for live delivery."""

import math
from collections.abc import Callable

from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.subscriber.delivery.effects import Tag
from totalorder.subscriber.live.feed import LiveFeed
from totalorder.subscriber.live.ledger import Ledger
from totalorder.subscriber.live.ordering.checkpoints import CheckpointQueue
from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.live.ordering.slices import CONTROL_NUMBER
from totalorder.subscriber.live.output.gate import Gate
from totalorder.subscriber.live.output.reservations import ReservationSpan
from totalorder.subscriber.session.session import Session

_ACTIVE_S = 10.0
"""Reservations are extended in advance for this long after a delivery."""


class SubscriptionGate(Gate):
    """Requires a settled subscription and a reservation. Writing one reads stamps, so `confirm` is called afterwards.

    A live event has no g yet, but the slice log gives an upper bound for it. Reservations cover that bound, so fencing
    and the "redelivered" tag work as they do with stamps, whichever release the next process has.

    Attributes:
        is_draining: Whether only what is already stamped is to be delivered.
        suspended_until: Live delivery waits until then for a pattern to request new topics.
        may_repeat: Whether a previous process may have delivered events after this process's grant.
    """

    def __init__(
        self,
        machine: LiveMachine,
        feed: LiveFeed,
        ledger: Ledger,
        *,
        stamped: Session,
        checkpoints: CheckpointQueue,
        confirm: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        super().__init__(machine, feed, ledger)
        self._stamped = stamped
        self._checkpoints = checkpoints
        self._confirm = confirm
        self._clock = clock
        self._span = ReservationSpan(machine.queue, clock())
        self.is_draining = self.may_repeat = False
        self.suspended_until = self._active_until = -math.inf

    @property
    def granted_g(self) -> int:
        """The g from which the topics of the latest grant apply. A predicted grant changes none."""
        grant = self._stamped.subscription.grant
        early = self._stamped.early
        if grant is None:
            return MAX_COUNT
        if early is not None and grant.generation <= early.prediction.generation:
            return 0
        return grant.g

    def _is_suspended(self) -> bool:
        stamped = self._stamped
        subscription = self._stamped.subscription
        if self._queue.landmarks_g < self.granted_g or (
            subscription.has_open_request and not subscription.is_predicted
        ):
            return True
        if self.is_draining or subscription.is_over or stamped.machine.is_halted:
            return True
        has_callback = bool(stamped.reporter.news) or stamped.reporter.through is not None
        return has_callback or self._clock() < self.suspended_until

    @property
    def _needed_g(self) -> int:
        return min(MAX_COUNT, self._queue.g_bound + self._checkpoints.leases)

    def reserve(self) -> bool:
        """See Gate."""
        if self._needed_g > self._stamped.reservations.allowed_g:
            self._reserve()
            self._confirm()
            if self._needed_g > self._stamped.reservations.allowed_g:
                return False
        self.note_activity()
        return True

    def extend(self) -> None:
        """Extend the reservation before it runs out, unless the subscriber is idle."""
        is_short = self._needed_g + self._span.expected // 2 > self._stamped.reservations.allowed_g
        if is_short and self._clock() < self._active_until and self.obstacle() is None:
            self._reserve()

    def note_activity(self) -> None:
        """Expect deliveries for a while."""
        self._active_until = self._clock() + _ACTIVE_S

    def _reserve(self) -> None:
        self._stamped.reservations.reserve(min(MAX_COUNT, self._span.choose(self._clock(), self._needed_g)))

    def is_next_free(self) -> bool:
        """See Gate."""
        stamped = self._stamped
        if not stamped.ready:
            return self._needed_g <= stamped.reservations.allowed_g
        return stamped.ready.first_g <= self.stamped_g_limit()

    def stamped_g_limit(self) -> int:
        """See Gate."""
        return self._stamped.free_g

    def g_limit(self) -> int:
        """See Gate."""
        return self._stamped.reservations.allowed_g

    def tag(self) -> Tag | None:
        """Return the tag of the next live event.

        A previous process stops at the slice of this process's request. It can be past the grant only if the job
        answered the request ahead of the log.
        """
        early = self._stamped.early
        if early is not None and self._queue.partitions.passed.item(CONTROL_NUMBER) <= early.prediction.offset:
            stamped = self._stamped
            is_new = early.is_granted and stamped.frontier_g >= stamped.machine.delivered_through
            return None if is_new else "redelivered"
        is_covered = self.may_repeat and self._queue.landmarks_g < self._stamped.machine.delivered_through
        return "redelivered" if is_covered else None
