"""What `sync`, `catch_up` and `caught_up` need from a source, whether it reads one domain or several."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from totalorder.errors import SyncTimeout


class Reason(NamedTuple):
    """What a call waits for, and what the user can do about it."""

    what: str
    remedy: str

    def timed_out(self, call: str, timeout_s: float) -> SyncTimeout:
        """Return the error for the call with this name."""
        return SyncTimeout(f"{call} timed out after {timeout_s:g} s: it waited for {self.what}", remedy=self.remedy)


def unacknowledged(idle: str) -> Reason:
    """Return the reason of a call whose events are all delivered. `idle` is the remedy if nobody polls."""
    return Reason(
        "the application to acknowledge the events that it has received",
        idle or "Check for a slow handler, a missing ack() or a transaction that is not committed",
    )


@dataclass(eq=False, slots=True)
class Waiting(ABC):
    """One caller's wait. `wake` is called, in any thread, when it is done or has failed."""

    needs_acks: bool
    wake: Callable[[], object]
    error: Exception | None = None
    progress: object = None
    stalled_s: float = 0.0

    @property
    @abstractmethod
    def has_target(self) -> bool:
        """Whether Kafka has returned the end offsets."""

    @property
    @abstractmethod
    def is_done(self) -> bool:
        """Whether nothing is pending."""

    def add_wait(self, waited_s: float, progress: object) -> float:
        """Add a wait for Kafka, and return the sum of those since `progress` last changed."""
        self.stalled_s = waited_s + (self.stalled_s if progress == self.progress else 0.0)
        self.progress = progress
        return self.stalled_s


class SubscriberTracker[W: Waiting](ABC):
    """Tracks how far a subscription is delivered and acknowledged, for the callers that wait. Any thread may use it."""

    lock: threading.RLock
    """Hold it to use `requests`, or one of them."""
    requests: list[W]
    polled_at = 0.0
    """When the polling thread last called `observe`."""
    observed_at = 0.0
    """When a waiting call last did."""
    _has_caught_up = False
    _readiness: W | None = None

    @abstractmethod
    def open(self, wake: Callable[[], object], *, needs_acks: bool) -> W:
        """Start to wait for the end offsets that Kafka returns to a request which is sent from now on."""

    @abstractmethod
    def drop(self, request: W) -> None:
        """Stop serving a request."""

    @abstractmethod
    def observe(self, *, reads_store: bool) -> None:
        """Pass the source's progress to the requests. Hold the call guard, and call it only between deliveries."""

    @abstractmethod
    def note_finished(self, sequence: int) -> None:
        """See SubscriptionSource."""

    @property
    @abstractmethod
    def awaits_acks(self) -> bool:
        """Whether a request has all its events delivered, and waits only for their acknowledgement."""

    @abstractmethod
    def check_subscription(self) -> None:
        """Raise SubscriptionEnded if later events will not be delivered."""

    @abstractmethod
    def reason(self, request: W, idle: str = "") -> Reason:
        """Return what a request waits for. `idle` is the remedy if nobody polls."""

    @abstractmethod
    def stalled_s(self, request: W, waited_s: float) -> float:
        """Add a wait for Kafka, and return the sum of those since the request last came closer to its end."""

    def note_caught_up(self) -> None:
        """Note that a wait has succeeded."""
        self._has_caught_up = True

    @property
    def has_caught_up(self) -> bool:
        """Whether any wait has succeeded. The first access starts one without a timeout."""
        with self.lock:
            if not self._has_caught_up:
                request = self._readiness = self._readiness or self.open(lambda: None, needs_acks=True)
                if request.error is not None:
                    self._readiness = None
                    raise request.error
                self._has_caught_up |= request.is_done
        return self._has_caught_up
