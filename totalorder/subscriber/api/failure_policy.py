"""Decides what happens when a handler fails. No default discards an event. Uses no clock and no I/O."""

from dataclasses import dataclass

from totalorder.errors import HandlerFailed, SettingsError
from totalorder.subscriber.event import Event, Lost, describe_error, event_label
from totalorder.subscriber.validation import check_count, check_seconds

_MAX_DOUBLINGS = 64


@dataclass(frozen=True, kw_only=True)
class Retry:
    """Exponential backoff for an event whose handler fails.

    Args:
        times: The maximum number of retries. None retries forever.
        first_s: The delay before the first retry, in seconds. It doubles with each retry.
        most_s: The maximum delay, in seconds.

    Raises:
        SettingsError: `times` is not a positive integer, or a delay is not a positive number.
    """

    times: int | None = None
    first_s: float = 0.1
    most_s: float = 30.0

    def __post_init__(self) -> None:
        if self.times is not None:
            check_count("times", self.times)
        check_seconds("first_s", self.first_s)
        check_seconds("most_s", self.most_s)

    def wait_s(self, failures: int) -> float | None:
        """Compute the delay before the next attempt.

        Args:
            failures: The number of failed attempts so far, at least 1.

        Returns:
            The delay in seconds, or None if no retries are left.
        """
        if self.times is not None and failures > self.times:
            return None
        return min(self.most_s, self.first_s * 2.0 ** min(failures - 1, _MAX_DOUBLINGS))


@dataclass(frozen=True, kw_only=True)
class FailurePolicy:
    """How `run` reacts to a handler's failure."""

    retry: Retry | None = None
    park: str | None = None
    """The dead-letter topic for events that have no retries left."""

    def __post_init__(self) -> None:
        if self.retry is not None and not isinstance(self.retry, Retry):
            raise SettingsError(f"retry is not a Retry: {self.retry!r}", remedy="Pass a totalorder.Retry, or omit it")

    def after(self, event: Event | Lost, error: Exception, attempts: int) -> float | None:
        """Return the delay in seconds after failed attempt number `attempts` (from 1), or None to park the event.

        Raises HandlerFailed if the event can be neither retried nor parked. A loss notice is never parked.
        """
        wait_s = None if self.retry is None else self.retry.wait_s(attempts)
        if wait_s is None and (self.park is None or isinstance(event, Lost)):
            raise HandlerFailed(
                f"the handler failed on {event_label(event)} at attempt {attempts}: {describe_error(error)}",
                remedy="The event is not acknowledged and will be redelivered to the next Subscriber with this id. "
                "Fix the handler, or pass retry= to try again or park= to move such events to a dead-letter topic",
            ) from error
        return wait_s
