"""Retries transient errors until a deadline. The limit is a time, as a slow machine can exhaust any attempt count."""

import math
import threading
import time
from collections.abc import Callable
from typing import Any

from totalorder.errors import BrokerUnavailable

OUTAGE_S = 60.0
"""How long the job tolerates a broker outage. Subscribers use the same default, so both survive a broker restart."""
_RETRY_S = 0.5
_LOG_INTERVAL_S = 10.0


class RetryDeadline:
    """A deadline that starts at the first failure and expires `bound_s` later, unless a success resets it.

    Failures more than `apart_s` apart count as separate faults, because the caller cannot observe every success.
    """

    def __init__(self, bound_s: float, *, apart_s: float = math.inf) -> None:
        self.bound_s = bound_s
        self._apart_s = apart_s
        self._first_s: float | None = None
        self._last_s = 0.0

    @property
    def lasts_s(self) -> float:
        """Seconds from the first failure to the latest, or 0 if there is no current fault."""
        return 0.0 if self._first_s is None else self._last_s - self._first_s

    @property
    def left_s(self) -> float:
        """Seconds from the latest failure to the deadline."""
        return self.bound_s - self.lasts_s

    @property
    def tried(self) -> bool:
        """Whether there is a current fault."""
        return self._first_s is not None

    def tolerates(self, now_s: float) -> bool:
        """Records a failure. Returns False if the deadline has passed."""
        if self._first_s is None or now_s - self._last_s > self._apart_s:
            self._first_s = now_s
        self._last_s = now_s
        return self.left_s >= 0

    def end(self) -> None:
        """Resets the deadline after a success."""
        self._first_s = None


class BrokerMonitor:
    """Sends requests and tolerates an outage. Logs when the outage starts, every ten seconds, and when it ends."""

    def __init__(self, log: Any) -> None:
        self._log = log
        self._deadline = RetryDeadline(OUTAGE_S)
        self._since_s = self._logged_s = 0.0

    @property
    def is_unreachable(self) -> bool:
        """Whether the last request failed."""
        return self._deadline.tried

    def answers(self, ask: Callable[[], object]) -> bool:
        """Calls `ask` and returns whether the broker responded. Raises BrokerUnavailable after OUTAGE_S of failures."""
        if not self.is_unreachable:
            self._since_s = time.monotonic()
        try:
            ask()
        except BrokerUnavailable as error:
            self._record_failure(error, time.monotonic())
            return False
        if self.is_unreachable:
            self._log.info("the broker answers again", away_s=round(time.monotonic() - self._since_s, 1))
            self._deadline.end()
        return True

    def _record_failure(self, error: BrokerUnavailable, now_s: float) -> None:
        begins = not self.is_unreachable
        if not self._deadline.tolerates(now_s):
            raise error
        if begins or now_s - self._logged_s > _LOG_INTERVAL_S:
            self._logged_s = now_s
            self._log.warning(
                "the broker does not answer",
                reason=error.what,
                away_s=round(now_s - self._since_s, 1),
                gives_up_in_s=round(self._deadline.left_s),
            )


def retry_until[T](ask: Callable[[], T], bound_s: float, stopping: threading.Event) -> T:
    """Returns the result of `ask`, retrying while no broker responds.

    Raises BrokerUnavailable after `bound_s`, or as soon as `stopping` is set.
    """
    deadline_s, warned = time.monotonic() + bound_s, False
    while True:
        try:
            return ask()
        except BrokerUnavailable as error:
            left_s = deadline_s - time.monotonic()
            if left_s <= 0 or stopping.wait(min(_RETRY_S, left_s)):
                raise
            if not warned:
                import structlog  # it would add a tenth of a second to the start of every Service

                structlog.get_logger().warning(
                    "the broker does not answer", reason=error.what, gives_up_in_s=round(left_s)
                )
            warned = True
