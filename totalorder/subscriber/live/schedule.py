"""When a session reads the stamps and the slice log while its delivery is live. It has no clock and does no I/O."""

import math

from totalorder.subscriber.live.ordering.machine import LiveMachine

CONFIRM_S = 0.25
"""The usual interval. Reading the stamps less often saves requests."""
QUIET_CONFIRM_S = 0.5
"""The interval while the reader rests between its events."""
IDLE_CONFIRM_S = 2.0
"""The interval while it expects nothing from the stamps."""
_OVERDUE_S = 0.1
"""How long that is put off while events are ready for the application."""
_CATCH_UP_S = 2.0
"""The longest interval while the reader is catching up."""
_BEHIND_S, _MIN_SPEED = 0.1, 2
"""It is catching up if its queued slices span that long, and it passes them this many times faster than they came."""
_ACTIVE_S = 10.0
_ACTIVE_REST_S, _IDLE_REST_S = 0.5, 1.0
"""The longest rest within `_ACTIVE_S` of a record, when reservations must stay ahead of the log, and afterwards."""
_BUSY_GAP_S = 0.02
"""A reader whose records come closer together than this would save nothing."""
_MAX_GAP_S = 0.1
"""Longer gaps count as this."""
_FREQUENT_GAP_S = 0.08
_MAX_WORK = 30
"""The most work that a rest should leave, because the next event may have to wait for it. See SliceQueue.work."""


class StampSchedule:
    """A reader that is catching up delivers first and confirms afterwards, which halves the time until it is live."""

    def __init__(self, machine: LiveMachine) -> None:
        self._machine = machine
        self.due_at = self._read_at = -math.inf
        self._frontier_ms = 0
        """The machine's frontier when the stamps were last read."""
        self._interval_s = CONFIRM_S

    def note_read(self, now: float, interval_s: float = CONFIRM_S) -> None:
        """Start the next interval."""
        self._read_at = now
        self._frontier_ms = self._machine.frontier_ms
        self.due_at = now + interval_s
        self._interval_s = interval_s

    def limit(self, interval_s: float) -> None:
        """Shorten the current interval if it is longer than this."""
        if interval_s < self._interval_s:
            self.due_at = self._read_at + interval_s
            self._interval_s = interval_s

    def is_due(self, now: float) -> bool:
        """Return whether to read the stamps. Otherwise `due_at` is later than `now`."""
        if now >= self.due_at and self._is_catching_up(now):
            self.due_at = min(now + CONFIRM_S, self._read_at + _CATCH_UP_S)
        return now >= self.due_at

    def is_overdue(self, now: float) -> bool:
        """Return whether to read them even though events are ready."""
        return self.is_due(now) and now >= self.due_at + _OVERDUE_S

    def _is_catching_up(self, now: float) -> bool:
        passed_s = (self._machine.frontier_ms - self._frontier_ms) / 1000
        return self._machine.queue.span_s > _BEHIND_S and passed_s > _MIN_SPEED * (now - self._read_at)


class LogSchedule:
    """Decides when a reader that has nothing to deliver may *rest*: wait on its own partitions, but not on the log.

    A record of its own ends a rest at once. Otherwise it ends at `due_at`, because only the log shows new partitions,
    records that cannot be fetched, and how far reservations must reach. Another begins only after the log has returned
    records, so the reader keeps up with the log and sees its errors.
    """

    def __init__(self, now: float) -> None:
        self.due_at = math.inf
        """When the current rest ends. It is infinite between rests."""
        self._began_at = -math.inf
        self._rested_s = 0.0
        """The length of the last rest, until its slices have been read."""
        self._affordable_s = math.inf
        """How long the domain takes to write `_MAX_WORK`."""
        self._has_read = False
        self._record_at = now
        """When records of the reader's own last arrived."""
        self._gap_s = _MAX_GAP_S
        """The mean time between such arrivals."""

    @property
    def is_resting(self) -> bool:
        """Whether a rest has begun and not ended."""
        return self.due_at < math.inf

    def is_idle(self, now: float) -> bool:
        """Return whether the reader's own partitions have had no record for a long time."""
        return now >= self._record_at + _ACTIVE_S

    def is_quiet(self, now: float) -> bool:
        """Return whether the reader is resting or has recently begun a rest."""
        return self.is_resting or now < self._began_at + 2 * _IDLE_REST_S

    @property
    def expects_record(self) -> bool:
        """Whether the reader's records have come so often that the next one will probably end a rest soon."""
        return self._gap_s < _FREQUENT_GAP_S

    def may_rest(self, now: float) -> bool:
        """Return whether a rest may begin or continue, provided that no record waits for its slice."""
        if self.is_resting:
            return now < self.due_at
        return self._has_read and max(self._gap_s, now - self._record_at) >= _BUSY_GAP_S

    def begin_rest(self, now: float) -> None:
        """Note that the log has been paused."""
        self._began_at = now
        self.due_at = now + min(self._affordable_s, _IDLE_REST_S if self.is_idle(now) else _ACTIVE_REST_S)

    def end_rest(self, now: float) -> None:
        """Note that the log is read again."""
        self._rested_s = now - self._began_at if self.is_resting else 0.0
        self.due_at = math.inf
        self._has_read = False

    def note_own(self, now: float) -> None:
        """Note that a poll has returned events or requests."""
        self._gap_s += (min(now - self._record_at, _MAX_GAP_S) - self._gap_s) / 4
        self._record_at = now

    def note_slices(self, work: float) -> None:
        """Note that a poll has returned records of the log. See SliceQueue.work."""
        if self._rested_s:
            self._affordable_s = max(_BUSY_GAP_S, self._rested_s * _MAX_WORK / max(1, work))
        self._rested_s = 0.0
        self._has_read = True
