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


class RestingFetcher(Fetcher):
    """Takes the arguments of Fetcher."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._usual_limits, self._resting_limits = self.limits, replace(self.limits, fetch_max_wait_ms=IDLE_MS)
        self.resting: NamedPartition | None = None
        self._woken: NamedPartition | None = None
        """The partition that has rested, as long as a fetch without it may be in flight."""
        self._woken_at = self._gap_at = -math.inf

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

        wait_ms, _ = self.limits.hold(1, is_idle=False, unchanged_s=math.inf)
        due_at = min(due_at, link.supplement(at, now, wait_ms, self._response_bytes))
        self._list_connections()
        return due_at

    def _pause(self, link: Link, now: float, *, has_slice: bool) -> None:
        is_hurried = has_slice and now < self._woken_at + _HURRY_S
        link.pause(now, has_slice=has_slice, at_most_s=_MOMENT_S if is_hurried else math.inf)
