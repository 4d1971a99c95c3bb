"""`RestingFetcher`: a Fetcher that can leave out the slice log, and fetch it again without delay (docs/adr/0074).

A broker responds in order, so a partition that is resumed normally waits for the fetch in flight. The slice log is
fetched on the link's second connection meanwhile.
"""

import math
from dataclasses import replace
from typing import Any

from totalorder.kafka.fetching.fetcher import Fetcher
from totalorder.kafka.fetching.limits import IDLE_MS
from totalorder.kafka.fetching.link import Link
from totalorder.kafka.fetching.session import BY_ID
from totalorder.kafka.live import GAP_S, NEAR_S
from totalorder.kafka.topic_ids import NamedPartition

_HURRY_S = 0.03
"""For this long after a rest, each slice may be the one that an event waits for, so no pause follows its fetch."""
_MOMENT_S = 1e-6
"""Even then, the next fetch waits for the next poll, before which the caller may begin another rest."""
_SHORT_REST_S = 0.1
_STEP_S, _MAX_DELAY_S, _EARLY_SHARE = 0.0005, 0.015, 0.25


class SliceDelay:
    """Learns how long a reader with frequent events should wait between an event and the fetch of its slice.

    A fetch that comes too early returns the slices of other topics, and must be repeated. The delay settles where that
    happens to `_EARLY_SHARE` of the events. Without other traffic it falls to 0, because the broker holds the fetch.
    """

    def __init__(self) -> None:
        self._delay_s = 0.0
        self._rested_at = -math.inf
        self._fetches: int | None = None
        """The fetches of the log since an event ended a short rest, or None if none did."""

    def note_rest(self, now: float) -> None:
        """Notes that the reader has all the slices that it needs."""
        if self._fetches:
            step_s = _STEP_S * ((self._fetches > 1) - _EARLY_SHARE)
            self._delay_s = min(max(self._delay_s + step_s, 0.0), _MAX_DELAY_S)
        self._rested_at, self._fetches = now, None

    def after_event(self, now: float) -> float:
        """Notes that an event has arrived during the rest, and returns the delay. Rare events are not worth one."""
        self._fetches = 0 if now < self._rested_at + _SHORT_REST_S else None
        return 0.0 if self._fetches is None else self._delay_s

    def note_slices(self) -> None:
        """Notes that a fetch has returned slices."""
        if self._fetches is not None:
            self._fetches += 1


class RestingFetcher(Fetcher):
    """Takes the arguments of Fetcher."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._usual_limits, self._resting_limits = self.limits, replace(self.limits, fetch_max_wait_ms=IDLE_MS)
        self.resting: NamedPartition | None = None
        self._woken: NamedPartition | None = None
        """The partition that has rested, as long as a fetch without it may be in flight."""
        self._woken_at = self._gap_at = self._slice_due_at = -math.inf
        self._delay = SliceDelay()

    def try_rest(self, at: NamedPartition, now: float) -> bool:
        """See RestingTransport."""
        route, flow = self._routes.get(at), self.buffers.flows.get(at)
        if route is None or flow is None or now < self._gap_at + GAP_S:
            return False
        if flow.blocks or flow.fetched < flow.stable_offset or flow in self.buffers.failures:
            return False
        link = self.links[route.address]
        if link.session.version != BY_ID or link.round_trip_s > NEAR_S or link.awaits(at):
            return False
        if link.second is not None and link.second.awaits(at):
            return False

        self.buffers.pause(at)
        self._delay.note_rest(now)
        self.resting, self._woken, self.limits = at, None, self._resting_limits
        return True

    def end_rest(self, now: float) -> None:
        """Resumes the resting partition, if it is still being read."""
        if self.resting is None:
            return
        has_joined = self.buffers.has_joined
        self.buffers.resume(self.resting)
        self.buffers.has_joined = has_joined  # which would shorten the next fetches
        self.resting, self._woken, self._woken_at, self.limits = None, self.resting, now, self._usual_limits

    def send(self, now: float, *, is_idle: bool) -> float:
        """See Fetcher."""
        if self.has_passed_gap:
            self.has_passed_gap, self._gap_at = False, now
            self.end_rest(now)
        due_at = super().send(now, is_idle=is_idle)

        if (at := self._woken) is None or (route := self._routes.get(at)) is None:
            return due_at
        if not (link := self.links[route.address]).is_in_flight:
            return due_at
        if link.asked_at >= self._woken_at:
            self._woken = None
            return due_at
        if now < self._slice_due_at:
            return min(due_at, self._slice_due_at)

        wait_ms, _ = self.limits.hold(1, is_idle=False, unchanged_s=math.inf)
        due_at = min(due_at, link.supplement(at, now, wait_ms, self._response_bytes))
        self._list_connections()
        return due_at

    def _pause(self, link: Link, now: float, records: int, *, has_slice: bool) -> None:
        if has_slice:
            self._delay.note_slices()
        elif self.resting is not None:
            self._slice_due_at = now + self._delay.after_event(now)
            link.ready_at = max(link.ready_at, self._slice_due_at)

        is_hurried = has_slice and now < self._woken_at + _HURRY_S
        link.pause(now, records, has_slice=has_slice, at_most_s=_MOMENT_S if is_hurried else math.inf)
