"""Writes the job's slices, cuts and requests to the domain's topics, and waits for acknowledgement.

It uses librdkafka's producer. On a local broker, an acknowledged write takes 1 to 1.5 ms and 0.25 ms of CPU time,
compared with 3 to 5 ms and 1.4 ms for kafka-python.
"""

import time
from collections.abc import Mapping
from typing import Any

from confluent_kafka import KafkaException

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.auth.history import history_of
from totalorder.kafka.librdkafka.config import consumer_settings
from totalorder.kafka.librdkafka.last_error import LastError
from totalorder.kafka.librdkafka.reconnecting import Departures, ReconnectingProducer
from totalorder.sequencer.wire.limits import MAX_ROW_BYTES
from totalorder.sequencer.wire.stamps_codec import WireRecord

_DEFAULTS = {"reconnect.backoff.max.ms": "1000"}
_DECIDED = {
    "acks": "all",
    "enable.idempotence": "true",
    "linger.ms": "0",
    "allow.auto.create.topics": "false",
    "message.timeout.ms": "0",  # Retry forever: the caller decides how long to wait.
    "compression.type": "none",  # The values are already compressed.
    "message.max.bytes": str(MAX_ROW_BYTES + (1 << 16)),
    "log_level": "0",
}


class Publisher:
    """A producer for one topic. Close it after any error other than BrokerUnavailable.

    A record may be written twice if its acknowledgement is lost. Not thread-safe.
    """

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str], topic: str) -> None:
        """`kafka` holds connection settings by Java name. Raises SettingsError if they are invalid."""
        self._servers, self._topic = bootstrap_servers, topic
        self._last_error = LastError()
        self._logins = history_of(bootstrap_servers, kafka)
        self._last: WireRecord | None = None
        """The newest record, unless it is a repetition."""
        self._has_offset = True
        self._sent = self._acknowledged = 0
        self.reached = 0
        """The offset after the last record that all replicas have acknowledged."""
        self._failure: Error | None = None
        settings = {**_DEFAULTS, **consumer_settings(bootstrap_servers, kafka), **_DECIDED}
        try:
            self._producer = ReconnectingProducer(
                {**settings, "error_cb": self._last_error.note}, Departures(bootstrap_servers, kafka)
            )
        except KafkaException as error:
            raise SettingsError(
                f"librdkafka rejected its settings: {error}", remedy="Correct the kafka.* settings"
            ) from error

    def send(self, record: WireRecord) -> None:
        """Queues a record after the earlier ones, without waiting. Raises the error of an earlier record, if any."""
        self._raise_failure()
        try:
            self._producer.produce(self._topic, 0, None, record.value, record.headers, self._delivered)
        except (KafkaException, BufferError) as error:
            raise self._failed(str(error)) from error
        self._sent, self._last = self._sent + 1, record

    def await_acknowledged(self, timeout_s: float) -> None:
        """Waits until all replicas have every record that was sent.

        Raises BrokerUnavailable after `timeout_s`, in which case the caller may wait again. Raises Error if the broker
        rejects a record, and SettingsError if it refuses the login.
        """
        if not self.is_acknowledged(timeout_s):
            raise self.silent(timeout_s)

    def is_acknowledged(self, timeout_s: float) -> bool:
        """Like `await_acknowledged`, but returns False if the time runs out."""
        deadline = time.monotonic() + timeout_s
        while self._acknowledged < self._sent and self._failure is None:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                return False
            self._producer.poll(left_s)
            self._last_error.raise_refusal(self._servers, self._logins)
            if self._acknowledged == self._sent and not self._has_offset:
                self._repeat_last()
        self._raise_failure()
        return True

    def close(self) -> None:
        """Closes the producer. Unacknowledged records may or may not be written."""
        self._producer.close()

    def _repeat_last(self) -> None:
        """Writes the newest record again, because `reached` needs its offset. See `errors.with_offset`."""
        if self._last is None:
            self._failure = BrokerUnavailable(
                f"Kafka at {self._servers} acknowledged a record of {self._topic} twice without its offset",
                remedy="Check the broker's log",
            )
        else:
            self.send(self._last)
            self._last = None

    def _delivered(self, error: Any, offset: int) -> None:
        if error is None:
            self._logins.succeeded()
            self._acknowledged += 1
            self._has_offset = offset >= 0
            if self._has_offset:
                self.reached = offset + 1
        elif self._failure is None:
            self._failure = self._failed(error.str())

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure

    def silent(self, timeout_s: float) -> BrokerUnavailable:
        """Returns the error for a record that was not acknowledged in time."""
        return BrokerUnavailable(
            f"Kafka at {self._servers} did not acknowledge a record of {self._topic} within {timeout_s:g} s"
            f"{self._last_error.hint()}",
            remedy=self._last_error.remedy,
        )

    def _failed(self, why: str) -> Error:
        return Error(
            f"A record could not be written to {self._topic}: {why}",
            remedy="Check that the job has WRITE permission on the topic, and that the topic's settings are unchanged",
        )
