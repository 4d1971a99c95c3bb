"""Decides which kafka-python errors indicate an outage: a transient failure after which a request can be retried.

A broker that stalls, restarts, elects a leader or has stale metadata returns any of two dozen errors. Kafka's table of
error codes marks all of them as retriable.
"""

from collections.abc import Callable

from kafka.errors import (
    BrokerNotAvailableError,
    KafkaConnectionError,
    KafkaTimeoutError,
    NodeNotReadyError,
    RequestTimedOutError,
    RetriableError,
    UnknownBrokerIdError,
    UnknownTopicIdError,
    UnknownTopicOrPartitionError,
    for_code,
)

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.throttling import THROTTLING

_SILENT = (KafkaConnectionError, KafkaTimeoutError, NodeNotReadyError, RequestTimedOutError)
_NO_CONTROLLER = "active controller"
"""Text of the RuntimeError that kafka-python raises when the controller changes twice in quick succession."""


def is_outage(error: BaseException) -> bool:
    """Returns whether a kafka-python error is transient. A missing topic is not: waiting will not create it."""
    if isinstance(error, UnknownTopicOrPartitionError | UnknownTopicIdError):
        return False
    if isinstance(error, RetriableError | BrokerNotAvailableError | UnknownBrokerIdError):
        return True
    return isinstance(error, RuntimeError) and _NO_CONTROLLER in str(error)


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
    silent = isinstance(error, _SILENT)
    did = "did not answer in time" if silent else "returned a transient error"
    said = str(error) if silent else f"{type(error).__name__}: {error.args[0] if error.args else 'no details'}"
    return BrokerUnavailable(
        f"The Kafka broker at {bootstrap_servers} {did} ({said}){THROTTLING.suffix()}",
        remedy="Check that it runs and can be reached.",
    )
