"""Decides whether a worker may commit an event that no replica has applied. Only one release may, the *leading* one.

A worker *claims* the lead by a record. Another release may still be committing then, so the claim takes effect once
each replica of that release has acknowledged it, which it does between two transactions and after its results. One
that is silent is waited for until its *lease* is over: a worker commits only if it has just read the whole history.

Regions see each other's records late. There, a worker also waits until a claim that crosses its own record can arrive.
"""

import math
from collections.abc import Iterable

from totalorder.service.history.records import Lead, Status

LEASE_S = 1.5
"""For how long after it was at the end of the history a worker may commit."""
HANDOVER_S = 2.5
"""How long a claim waits for a silent replica. It covers the lease, and the way of that replica's last results."""
ROUND_TRIP_S = 1.0
"""How long a record may take to another region and back."""
TAKEOVER_S = 3.0
"""How long a worker waits for the leading release to apply an event, before it claims the lead."""


class Leadership:
    """The view of one worker.

    Attributes:
        lead: The highest Lead that the history has.
        settled: The highest one that is older than HANDOVER_S.
        confirmed: The Lead in this worker's last record that has come back, if there is one.
        read_at: When this worker was last at the end of the history.
    """

    def __init__(self, release: str, lead: Lead, settled: Lead) -> None:
        self._release = release
        self.lead = lead
        self.settled = settled
        self.confirmed: Lead | None = None
        self.read_at = -math.inf

        self._known_at: float | None = None
        self._confirmed_at = 0.0
        self._sent_at = math.inf
        """Since when the worker has waited for a record of its own to come back."""
        self._claim = Lead()
        self._has_led = False
        self._waiting: tuple[int, float] | None = None
        """The event for whose result the worker waits, and since when."""

    @property
    def announced(self) -> Lead:
        """What this worker's next record says."""
        return max(self.lead, self._claim)

    @property
    def is_newest(self) -> bool:
        """Whether this release leads, and does not merely stand in."""
        return self.confirmed == self.lead and self.lead.release == self.lead.newest == self._release

    def note(self, lead: Lead, now_s: float) -> None:
        """Note the Lead of a record."""
        if lead > self.lead:
            self._settle(now_s)
            self.lead = lead
            self._known_at = now_s

    def note_sent(self, now_s: float) -> None:
        """Note that this worker publishes a record. If it cannot, its lease ends, so that unseen results stay few."""
        self._sent_at = min(self._sent_at, now_s)

    def confirm(self, lead: Lead | None, now_s: float) -> None:
        """Note the Lead of this worker's own record, or None for a record of the replica's other workers."""
        self._sent_at = math.inf
        if lead != self.confirmed:
            self.confirmed = lead
            self._confirmed_at = now_s

    def _settle(self, now_s: float) -> None:
        self._known_at = now_s if self._known_at is None else self._known_at
        if now_s - self._known_at >= HANDOVER_S:
            self.settled = self.lead

    def may_commit(self, others: Iterable[Status], now_s: float) -> bool:
        """Return whether no other release can be committing now."""
        self._settle(now_s)
        has_lease = now_s - min(self.read_at, self._sent_at) <= LEASE_S
        if self.lead.release != self._release or self.confirmed != self.lead or not has_lease:
            return False
        is_recent = now_s - self._confirmed_at < ROUND_TRIP_S
        return not any(self._may_still_commit(other) or (is_recent and other.site is not None) for other in others)

    def _may_still_commit(self, other: Status) -> bool:
        was_leading = other.release == other.lead.release != self._release
        return was_leading and not other.is_stopped and self.settled <= other.lead < self.lead

    def note_caught_up(self) -> None:
        """A process claims the lead once, because it was deployed. The newest release also takes it back."""
        is_due = not self._has_led or self.announced.newest == self._release
        self._has_led = True
        if is_due and self.announced.release != self._release:
            self._claim = Lead(self.announced.epoch + 1, self._release, self._release)

    def note_waiting(self, event: int, others: Iterable[Status], now_s: float, *, is_handled: bool) -> None:
        """Note that no replica has applied the next event. Claim the lead if the leading release does not apply it."""
        if self._waiting is None or self._waiting[0] != event:
            self._waiting = event, now_s
        lead = self.announced
        if lead.release == self._release:
            return

        has_workers = any(other.release == lead.release and not other.is_stopped for other in others)
        waited_s = now_s - max(self._waiting[1], self._known_at or 0.0)
        if not has_workers or (is_handled and waited_s >= TAKEOVER_S):
            self._claim = Lead(lead.epoch + 1, self._release, lead.newest)
