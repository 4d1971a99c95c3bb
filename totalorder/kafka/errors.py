"""Recognises and times an outage: a transient failure after which a request can be retried.

A broker that stalls, restarts, elects a leader or has stale metadata returns any of two dozen errors. Kafka's table of
error codes marks all of them as retriable.
"""

import logging
import time
from collections.abc import Callable
from typing import Literal, NamedTuple

from kafka.errors import (
    BrokerNotAvailableError,
    KafkaConnectionError,
    KafkaError,
    KafkaTimeoutError,
    MessageSizeTooLargeError,
    NodeNotReadyError,
    RequestTimedOutError,
    RetriableError,
    TopicAuthorizationFailedError,
    UnknownBrokerIdError,
    UnknownTopicIdError,
    UnknownTopicOrPartitionError,
    for_code,
)

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.throttling import THROTTLING

_LOG = logging.getLogger("totalorder.subscriber")
_PROBE_AFTER_S = 5.0
UNREACHABLE = (KafkaConnectionError, KafkaTimeoutError, NodeNotReadyError, RequestTimedOutError)
_NO_CONTROLLER = "active controller"
"""Text of the RuntimeError that kafka-python raises when the controller changes twice in quick succession."""


def is_outage(error: BaseException) -> bool:
    """Returns whether a kafka-python error is transient. A missing topic is not: waiting will not create it."""
    if isinstance(error, UnknownTopicOrPartitionError | UnknownTopicIdError):
        return False
    if isinstance(error, RetriableError | BrokerNotAvailableError | UnknownBrokerIdError):
        return True
    return isinstance(error, RuntimeError) and _NO_CONTROLLER in str(error)


def is_unknown_topic(error: BaseException) -> bool:
    """Returns whether a translated error says that a topic or a partition does not exist."""
    return isinstance(error.__cause__, UnknownTopicOrPartitionError)


def is_denied(error: BaseException) -> bool:
    """Returns whether a translated error says that ACLs forbid access to a topic."""
    return isinstance(error.__cause__, TopicAuthorizationFailedError)


def refusal_of(outcome: object) -> Literal["too_large", "other"] | None:
    """Classifies the outcome of a write by kafka-python. Returns None for anything but an error of Kafka's."""
    if not isinstance(outcome, KafkaError):
        return None
    return "too_large" if isinstance(outcome, MessageSizeTooLargeError) else "other"


def raise_for_code(code: int, about: str) -> None:
    """Raises kafka-python's exception for the error code of a response. Code 0 means success."""
    if code:
        raise for_code(code)(about)


def with_offset(write: Callable[[], int]) -> int:
    """Returns the offset from `write`, which writes a record that may be repeated and waits for the acknowledgement.

    If the response to an attempt is lost, a client may learn that the record was written but not where. It is then
    written once more.
    """
    for _ in range(2):
        if (offset := write()) >= 0:
            return offset
    raise KafkaTimeoutError("the broker acknowledged a record twice without its offset")


def unavailable(bootstrap_servers: str, error: Exception) -> BrokerUnavailable:
    """Returns the error that reports an outage."""
    silent = isinstance(error, UNREACHABLE)
    did = "did not answer in time" if silent else "returned a transient error"
    detail = str(error) if silent else f"{type(error).__name__}: {error.args[0] if error.args else 'no details'}"
    return BrokerUnavailable(
        f"The Kafka broker at {bootstrap_servers} {did} ({detail}){THROTTLING.suffix()}",
        remedy="Check that it runs and can be reached.",
    )


class OutageWording(NamedTuple):
    """Phrases for outage messages: no broker `does` this or has `done` this, and the user should `check` that."""

    does: str
    done: str
    check: str


ANSWERS = OutageWording("answers", "answered", "that it runs")
TAKES = OutageWording("accepts records", "accepted a record", "the topic's leader and its min.insync.replicas")


class OutageTimer:
    """Times an outage from the first failed request. A long pause between the application's polls is not an outage.

    An unreachable broker looks like an idle one, so the caller must probe it periodically. Time without any request
    counts only until shortly after the next probe was due.
    """

    def __init__(self, servers: str, bearable_s: float, words: OutageWording = ANSWERS) -> None:
        self._servers, self._timeout_s, self._words = servers, bearable_s, words
        self._probe_after_s = min(_PROBE_AFTER_S, bearable_s / 4)
        self._max_gap_s = 2 * self._probe_after_s
        self._since: float | None = None
        self._reason: Exception | str | None = None
        self._last_request_at = time.monotonic()
        """When a request last succeeded or failed."""

    @property
    def needs_probe(self) -> bool:
        """Whether it is time to probe the broker."""
        return time.monotonic() - self._last_request_at > self._probe_after_s

    @property
    def lasts_s(self) -> float:
        """The known duration of the current outage, or 0 if there is none."""
        known_to = min(time.monotonic(), self._last_request_at + self._max_gap_s)
        return 0.0 if self._since is None else known_to - self._since

    @property
    def left_s(self) -> float:
        """The time left until the outage timeout. Negative once it has passed."""
        return self._timeout_s - self.lasts_s

    def heard(self) -> None:
        """Records a response from the broker."""
        lasted_s, self._last_request_at = self.lasts_s, time.monotonic()
        if self._since is not None:
            _LOG.warning("the Kafka broker at %s %s again, after %.0f s", self._servers, self._words.does, lasted_s)
            self._since = None

    def missed(self, asked_at: float, reason: Exception | str | None) -> None:
        """Records that the request sent at `asked_at` failed. Raises BrokerUnavailable after the outage timeout."""
        unknown_s = max(0.0, asked_at - self._last_request_at - self._max_gap_s)
        self._last_request_at, self._reason = time.monotonic(), reason
        if self._since is not None:
            self._since += unknown_s
        else:
            self._since = asked_at
            if self.left_s > 0:  # A single request may have used up the whole timeout.
                message = "no Kafka broker at %s %s; retrying for %.0f s"
                _LOG.warning(message, self._servers, self._words.does, self.left_s)
        self.raise_if_over()

    def raise_if_over(self) -> None:
        """Raises BrokerUnavailable if the outage timeout has passed and a recent request failed."""
        if self._since is not None and self.left_s <= 0 and not self.needs_probe:
            reason = f" ({self._reason})" if self._reason is not None else ""
            _, done, check = self._words
            raise BrokerUnavailable(
                f"no Kafka broker at {self._servers} has {done} for {self.lasts_s:.0f} s{reason}{THROTTLING.suffix()}",
                remedy=f"Check {check}. A restarted subscriber resumes after the last acknowledged event",
            )
