"""Translates librdkafka errors into kafka-python exceptions, whose classes decide whether an error is transient."""

import re
from typing import Any

from confluent_kafka import KafkaError as ConfluentError
from kafka.errors import (
    CorruptRecordError,
    KafkaConnectionError,
    KafkaError,
    KafkaTimeoutError,
    LeaderNotAvailableError,
    OffsetOutOfRangeError,
    SaslAuthenticationFailedError,
    UnknownTopicOrPartitionError,
    UnsupportedCodecError,
    for_code,
)

from totalorder.kafka.auth.history import LoginHistory

END_OF_PARTITION, OFFSET_MISSING = int(ConfluentError._PARTITION_EOF), int(ConfluentError._AUTO_OFFSET_RESET)
_INTERRUPTED = re.compile(
    r"Local: |Disconnected|[Tt]imed out|current SASL state|Failed to acquire|no token available|invalid_token"
)
"""librdkafka uses one error code for every login that does not finish, so only its text shows the cause. These are a
lost connection, a renewal that came too early, and a token that is missing or expired while its source is down."""
_MIN_OF_BROKERS = -1
"""The lowest broker error code. Lower codes are librdkafka's own."""
_OWN: dict[int, type[KafkaError]] = {
    ConfluentError._ALL_BROKERS_DOWN: KafkaConnectionError,
    ConfluentError._RESOLVE: KafkaConnectionError,
    ConfluentError._SSL: KafkaConnectionError,
    ConfluentError._TRANSPORT: KafkaConnectionError,
    ConfluentError._UNKNOWN_BROKER: KafkaConnectionError,
    ConfluentError._AUTHENTICATION: SaslAuthenticationFailedError,
    ConfluentError._IN_PROGRESS: KafkaTimeoutError,
    ConfluentError._NOENT: LeaderNotAvailableError,
    ConfluentError._PREV_IN_PROGRESS: KafkaTimeoutError,
    ConfluentError._RETRY: KafkaTimeoutError,
    ConfluentError._TIMED_OUT: KafkaTimeoutError,
    ConfluentError._TIMED_OUT_QUEUE: KafkaTimeoutError,
    ConfluentError._WAIT_CACHE: KafkaTimeoutError,
    ConfluentError._UNKNOWN_PARTITION: UnknownTopicOrPartitionError,
    ConfluentError._UNKNOWN_TOPIC: UnknownTopicOrPartitionError,
    ConfluentError._AUTO_OFFSET_RESET: OffsetOutOfRangeError,
    ConfluentError._LOG_TRUNCATION: OffsetOutOfRangeError,
    ConfluentError._BAD_COMPRESSION: UnsupportedCodecError,
    ConfluentError._BAD_MSG: CorruptRecordError,
    ConfluentError._NOT_IMPLEMENTED: UnsupportedCodecError,
}


def is_refusal(code: int, text: str) -> bool:
    """Returns whether an error means that a broker refused the credentials."""
    is_login = code in (ConfluentError._AUTHENTICATION, ConfluentError.SASL_AUTHENTICATION_FAILED)
    return is_login and _INTERRUPTED.search(text) is None


def translated(error: Any) -> KafkaError:
    """Returns the kafka-python exception for a confluent-kafka error, with the same text."""
    code, text = error.code(), str(error.str())
    if code == ConfluentError._AUTHENTICATION and not is_refusal(code, text):
        return KafkaConnectionError(text)
    if code >= _MIN_OF_BROKERS:
        found: KafkaError = for_code(code)(text)
        return found
    return _OWN.get(code, KafkaError)(text)


class ClientErrors:
    """The last connection error of a transport's clients, kept to explain a timeout."""

    def __init__(self, logins: LoginHistory) -> None:
        self._logins = logins
        self.failure: str | None = None

    def note(self, error: Any) -> None:
        """Records a client-level error. Most of these are transient."""
        if is_refusal(error.code(), str(error.str())):
            self._logins.refused(str(error.str()))
        # The code for "all brokers are down" only summarizes earlier errors.
        if error.code() != ConfluentError._ALL_BROKERS_DOWN or self.failure is None:
            self.failure = str(error.str())
