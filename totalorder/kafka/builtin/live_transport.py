"""The default Transport for live delivery, which returns every record as soon as it arrives."""

import sys
import time
from collections.abc import Collection, Mapping
from typing import Any

from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.config import plain_names
from totalorder.kafka.fetching.resting import RestingFetcher
from totalorder.kafka.live import AT_ONCE, BACKOFF, TRUST_S, IdChecks
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Partition

_PAUSE_S, _SLICE_DUE_PAUSE_S = 0.0055, 0.003
"""See FetchLimits. The next slice takes at least a sample's interval, so fetching sooner would only cost CPU time."""
_BUSY_PAUSES_S = 0.011, 0.02
"""They save a quarter to a half of a busy reader's CPU time, and add 3 to 8 ms to its latency."""


class BuiltinLiveTransport(BuiltinTransport):
    """Reads all partitions of a broker with one fetch, which waits for any of them. It is not used for writing."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str] | None = None, **limits: Any) -> None:
        super().__init__(bootstrap_servers, {**(kafka or {}), **AT_ONCE}, **limits)
        self._checks = IdChecks()
        self._limit = sys.maxsize  # A slice needs its records at once, and dividing a block would copy them.

    def _events_fetcher(self, *arguments: Any) -> RestingFetcher:
        self._fetcher = RestingFetcher(*arguments)
        return self._fetcher

    def try_rest(self, log: Partition) -> bool:
        """See RestingTransport."""
        return self._fetcher.try_rest(NamedPartition.of(log), time.monotonic())

    def resume(self, partition: Partition) -> None:
        """See Transport."""
        self._end_rest(partition)
        super().resume(partition)

    def stop(self, partition: Partition) -> None:
        """See Transport."""
        self._end_rest(partition)
        super().stop(partition)

    def _end_rest(self, partition: Partition) -> None:
        if self._fetcher.resting == partition[:2]:
            self._fetcher.end_rest(time.monotonic())

    def take_holes(self) -> Mapping[Partition, int]:
        """See HoleReporter."""
        found, self._others.holes_below = self._others.holes_below, {}
        return found

    def _pacing(self, kafka: Mapping[str, str]) -> dict[str, Any]:
        if (fixed_ms := plain_names(kafka).get(BACKOFF)) is not None:
            return {"pause_s": int(fixed_ms) / 1000}
        pauses = {"pause_s": _PAUSE_S, "slice_due_pause_s": _SLICE_DUE_PAUSE_S, "busy_pauses_s": _BUSY_PAUSES_S}
        return {**pauses, "staggers": True}

    def _confirm(self, topics: Collection[str]) -> bool:
        """Trusts a recent check, and otherwise checks all active topics together."""
        now = time.monotonic()
        for topic in topics:
            self._checks.note_records(topic, now)
        if all(self._checks.age_s(topic, now) < TRUST_S for topic in topics):
            return True
        if is_answered := super()._confirm(active := self._checks.active(now)):
            self._checks.note(active, now)
        return is_answered
