"""The sizes and waits of fetches."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Self

from totalorder.errors import SettingsError
from totalorder.kafka.config import client_settings

IDLE_MS = 500
"""How long the broker holds a fetch while no records arrive. It then responds to the first byte."""
_SHORTEST_MS, _LONGEST_MS, _PARTITION_MS = 5, 200, 0.2
_BUSY_RECORDS, _BUSY_PER_S = 32, 5_000
"""A reader is busy if a fetch has brought this many records, and they have arrived at this rate."""
_RECORDS_PER_FETCH = 180
"""A fetch and its slices cost as much CPU time as 150 events, so a busy reader waits for more than that."""
_MAX_INT = (1 << 31) - 1


@dataclass(frozen=True, kw_only=True)
class FetchLimits:
    """The first eight fields are the transport's choice. The others are user settings, by kafka-python's names."""

    wait_ms: int
    min_bytes: int = 1
    pause_s: float = 0.0
    """The pause after a fetch that brought records, but few."""
    slice_due_pause_s: float | None = None
    """The pause instead, if the broker has a slice log and the fetch brought only events, whose slice is then due."""
    busy_pauses_s: tuple[float, float] | None = None
    """The shortest and longest pause instead, if the fetch brought a slice and many events."""
    staggers: bool = False
    """Whether a far broker gets a second fetch. See `staggering`."""
    checks_names: bool = True
    """Whether a header name that is not UTF-8 makes a record unreadable."""
    is_committed: bool = True
    """Whether to leave out the records of open and aborted transactions."""
    fetch_max_wait_ms: int | None = None
    fetch_min_bytes: int | None = None
    fetch_max_bytes: int = 8 << 20
    """Shared by the fetches from all brokers."""
    max_partition_fetch_bytes: int = 1 << 20
    receive_message_max_bytes: int = 100_000_000
    request_timeout_ms: int = 30_000
    retry_backoff_ms: int = 100
    reconnect_backoff_ms: int = 50
    reconnect_backoff_max_ms: int = 1_000
    metadata_max_age_ms: int = 300_000
    client_id: str = "totalorder-fetch"
    client_rack: str = ""
    enable_incremental_fetch_sessions: bool = True

    @classmethod
    def of(cls, kafka: Mapping[str, str], **defaults: Any) -> Self:
        """Applies the user's settings. Raises SettingsError."""
        names = {field.name for field in fields(cls)}
        given = {name: value for name, value in client_settings(kafka, "consumer").items() if name in names}
        for name, value in given.items():
            if "fetch" in name and not (isinstance(value, int) and 0 <= value <= _MAX_INT):
                raise SettingsError(
                    f"kafka.{name.replace('_', '.')}={value} is not a whole number from 0 to {_MAX_INT}",
                    remedy="Correct the value.",
                )
        return cls(**(defaults | given))

    def pause_after(self, records: int, elapsed_s: float, *, has_slice: bool, is_slice_due: bool) -> float:
        """Returns the pause after a fetch, which has ended `elapsed_s` after the previous one.

        `is_slice_due` is whether the slices of its events come from this broker.
        """
        if not has_slice:
            return self.slice_due_pause_s if is_slice_due and self.slice_due_pause_s is not None else self.pause_s
        if self.busy_pauses_s is None or records < max(_BUSY_RECORDS, _BUSY_PER_S * elapsed_s):
            return self.pause_s
        shortest_s, longest_s = self.busy_pauses_s
        return min(longest_s, max(shortest_s, elapsed_s * _RECORDS_PER_FETCH / records))

    def hold(self, partitions: int, *, is_idle: bool, unchanged_s: float) -> tuple[int, int]:
        """Returns for how many milliseconds the broker may hold a fetch, and how many bytes end that wait.

        The broker visits every partition for each fetch, so the wait grows with their number. A partition that is
        assigned or resumed has to wait for the fetch in flight, so the wait is short while such changes are frequent.
        """
        wait_ms: float | None = self.fetch_max_wait_ms
        min_bytes = self.min_bytes if self.fetch_min_bytes is None else self.fetch_min_bytes
        if wait_ms is None and is_idle and self.fetch_min_bytes is None:
            wait_ms, min_bytes = IDLE_MS, 1
        elif wait_ms is None:
            wait_ms = max(self.wait_ms, min(_LONGEST_MS, _PARTITION_MS * partitions))
        return round(min(wait_ms, max(_SHORTEST_MS, 1000 * unchanged_s))), min_bytes
