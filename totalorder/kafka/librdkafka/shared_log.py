"""Reads and appends to a topic with one partition that other processes may append to as well: the slice log."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from totalorder.errors import BrokerUnavailable, Error, EventsLost, SettingsError
from totalorder.kafka.auth.history import history_of
from totalorder.kafka.librdkafka.config import consumer_settings
from totalorder.kafka.librdkafka.defaults import DECIDED
from totalorder.kafka.librdkafka.last_error import LastError
from totalorder.kafka.librdkafka.producer import Publisher
from totalorder.kafka.librdkafka.reconnecting import Departures
from totalorder.sequencer.wire.stamps_codec import WireRecord

_DEFAULTS = {
    "fetch.wait.max.ms": "100",
    "fetch.queue.backoff.ms": "5",
    "fetch.error.backoff.ms": "50",
    "reconnect.backoff.max.ms": "1000",
    "queued.max.messages.kbytes": "4096",
    "check.crcs": "true",
}
_WAIT_S = 0.1
"""The longest single wait, so that a caller's request to stop is noticed."""
_OUT_OF_RANGE = {KafkaError._AUTO_OFFSET_RESET, KafkaError.OFFSET_OUT_OF_RANGE, KafkaError._UNKNOWN_PARTITION}


class Stopped(Exception):
    """The owner of the log asked it to stop waiting."""


class SharedLog:
    """One partition's records, by offset. It connects on first use. Not thread-safe.

    Its methods raise BrokerUnavailable after `timeout_s` without progress, and Stopped as soon as `is_stopping()`.
    """

    def __init__(
        self,
        bootstrap_servers: str,
        kafka: Mapping[str, str],
        topic: str,
        *,
        timeout_s: float,
        is_stopping: Callable[[], bool] = lambda: False,
    ) -> None:
        self._servers, self._kafka, self._topic = bootstrap_servers, kafka, topic
        self._timeout_s, self._is_stopping = timeout_s, is_stopping
        self._last_error = LastError()
        self._logins, self._departures = history_of(bootstrap_servers, kafka), Departures(bootstrap_servers, kafka)
        self._heard_s = 0.0
        """When the consumer last returned a record or started to fetch."""
        self._consumer: Any = None
        self._publisher: Publisher | None = None
        self._position: int | None = None
        """The next offset that the consumer returns, or None if it is not fetching."""

    def append(self, values: Sequence[bytes]) -> int:
        """Appends the values in order, waits for all replicas, and returns the offset after the last one.

        Values may be appended twice if their acknowledgement is lost.
        """
        if self._publisher is None:
            self._publisher = Publisher(self._servers, self._kafka, self._topic)
        for value in values:
            self._publisher.send(WireRecord(value=value, headers=()))
        deadline = time.monotonic() + self._timeout_s
        while not self._publisher.is_acknowledged(_WAIT_S):
            if self._is_over(deadline):
                raise self._publisher.silent(self._timeout_s)
        return self._publisher.reached

    def read(self, begin: int, end: int) -> Iterator[tuple[int, bytes | None]]:
        """Yields the offsets and values of a range of records. Raises EventsLost if Kafka no longer has them."""
        deadline = time.monotonic() + self._timeout_s
        while begin < end:
            found = self.next(begin)
            assert self._position is not None
            if found is not None and found[0] < end:
                yield found
            if self._position > begin:
                begin, deadline = self._position, time.monotonic() + self._timeout_s
            if self._is_over(deadline):
                raise BrokerUnavailable(
                    f"Kafka at {self._servers} did not return a record of {self._topic} within {self._timeout_s:g} s"
                    f"{self._last_error.hint()}",
                    remedy=self._last_error.remedy,
                )

    def next(self, offset: int) -> tuple[int, bytes | None] | None:
        """Returns the first record from `offset` on, or None if none arrives within a tenth of a second."""
        if self._consumer is not None and self._departures.is_due():
            self._consumer.close()
            self._consumer = self._position = None
        if self._position != offset:
            self._connected().assign([TopicPartition(self._topic, 0, offset)])
            self._position, self._heard_s = offset, time.monotonic()
        message = self._consumer.poll(_WAIT_S)
        self._last_error.raise_refusal(self._servers, self._logins)
        if message is None:
            self._departures.watch(self._heard_s)
            return None
        if message.error() is None:
            self._position, self._heard_s = message.offset() + 1, time.monotonic()
            return message.offset(), message.value()
        self._take_error(message.error(), message.offset(), offset)
        return None

    def _take_error(self, error: Any, at: int, wanted: int) -> None:
        if error.code() == KafkaError._PARTITION_EOF:
            self._position = max(wanted, at)  # The log may end with offsets that hold no record.
        elif error.code() in _OUT_OF_RANGE:
            self.rest()
            raise EventsLost(
                f"Kafka no longer has offset {wanted} of {self._topic}: it was trimmed, truncated or deleted",
                remedy="Start again to continue with the records that are left",
            )
        elif error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            raise Error(f"Not authorized to read {self._topic}", remedy="Grant this user READ permission on the topic")
        else:
            self._last_error.note(error)

    def rest(self) -> None:
        """Stops fetching until the next read."""
        if self._position is not None:
            self._position = None
            self._consumer.unassign()

    def close(self) -> None:
        """Closes the connections. Records that were not acknowledged may or may not be written."""
        if self._publisher is not None:
            self._publisher.close()
        if self._consumer is not None:
            self._consumer.close()
        self._publisher = self._consumer = self._position = None

    def _connected(self) -> Any:
        if self._consumer is None:
            settings = _DEFAULTS | consumer_settings(self._servers, self._kafka) | DECIDED
            if self._departures.is_due():
                settings = self._departures.renewed(settings)
            try:
                self._consumer = Consumer({**settings, "log_level": "0", "error_cb": self._last_error.note})
            except KafkaException as error:
                raise SettingsError(
                    f"librdkafka rejected its settings: {error}", remedy="Correct the kafka.* settings"
                ) from error
        return self._consumer

    def _is_over(self, deadline: float) -> bool:
        if self._is_stopping():
            raise Stopped
        return time.monotonic() > deadline
