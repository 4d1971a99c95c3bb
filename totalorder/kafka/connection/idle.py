"""Decides when a client replaces an idle connection instead of using it.

Load balancers and NAT gateways drop idle connections without closing them, so the next request waits for its whole
timeout. They drop all of a process's idle connections alike, and each would cost another timeout.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache

from totalorder.kafka.config import MAX_IDLE, MAX_IDLE_MS, arguments_of, plain_names


@dataclass
class _LastTimeout:
    sent_s: float = -math.inf


@cache
def _last_timeout(_bootstrap_servers: str) -> _LastTimeout:
    """Returns the record that all clients of this process share for a cluster."""
    return _LastTimeout()


class IdlePolicy:
    """One client's rule for idle connections. Times are monotonic. Any thread may use it."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str]) -> None:
        """`kafka` holds settings by Java name. Raises SettingsError."""
        (limit_ms,) = arguments_of(MAX_IDLE, {MAX_IDLE: str(MAX_IDLE_MS)} | plain_names(kafka)).values()
        self._limit_s: float = limit_ms / 1000 if limit_ms > 0 else math.inf
        self._timeout = _last_timeout(bootstrap_servers)

    def note_timeout(self, sent_s: float) -> None:
        """Records that the request sent at this time got no response."""
        self._timeout.sent_s = max(self._timeout.sent_s, sent_s)

    def is_stale(self, used_s: float, now_s: float) -> bool:
        """Returns whether a connection was idle for too long, or throughout a request that timed out."""
        return now_s - used_s > self._limit_s or used_s < self._timeout.sent_s
