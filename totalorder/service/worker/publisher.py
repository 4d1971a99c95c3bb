"""Publishes the events of `submit`. Its thread keeps connecting and waiting for metadata from the event loop."""

import queue
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from totalorder.errors import BrokerUnavailable, Error, LimitExceeded, OutcomeUnknown, SubscriptionEnded
from totalorder.kafka.errors import refusal_of
from totalorder.subscriber.in_memory import ServiceClients

_MESSAGE_S = 10.0
_CLOSE_S = 2.0


class Record(ABC):
    """An event to publish."""

    __slots__ = ("headers", "key", "topic", "value")

    def __init__(self, topic: str, key: bytes | None, value: bytes | None, headers: list[tuple[str, bytes]]) -> None:
        self.topic = topic
        self.key = key
        self.value = value
        self.headers = headers

    @abstractmethod
    def is_wanted(self) -> bool:
        """Return whether it should still be sent."""

    @abstractmethod
    def settle(self, outcome: int | Error) -> None:
        """Take the record's timestamp, or the reason of a failure. It is called once, in any thread."""


class OwnRecord(Record):
    """One of a service's own messages. `settle` gets its outcome."""

    def __init__(
        self,
        topic: str,
        service: str,
        value: bytes,
        settle: Callable[[int | Error], None],
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__(topic, service.encode(), value, [])
        self._settle = settle
        self._is_wanted = is_wanted

    def is_wanted(self) -> bool:
        """See Record."""
        return self._is_wanted()

    def settle(self, outcome: int | Error) -> None:
        """See Record."""
        self._settle(outcome)


class Publisher:
    """An idempotent producer with acks=all, which connects for its first record. Its callers bound the queue."""

    def __init__(self, clients: ServiceClients) -> None:
        self._clients = clients
        self._queue: queue.SimpleQueue[Record | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="totalorder-publisher", daemon=True)
        self._thread.start()

        self._producer: Any = None
        self._has_failed = threading.Event()
        """A producer fails every write after one that Kafka has rejected, so it is then replaced."""

    def publish(self, record: Record) -> None:
        """Queue a record after the earlier ones. Safe in any thread."""
        self._queue.put(record)

    def publish_message(self, topic: str, service: str, value: bytes, is_wanted: Callable[[], bool]) -> int:
        """Publish one of a service's messages, and return its timestamp. Raises Error."""
        outcomes: queue.SimpleQueue[int | Error] = queue.SimpleQueue()
        self.publish(OwnRecord(topic, service, value, outcomes.put, is_wanted))
        try:
            outcome = outcomes.get(timeout=_MESSAGE_S)
        except queue.Empty:
            outcome = BrokerUnavailable(f"Kafka has not confirmed a message within {_MESSAGE_S:g} s")
        if isinstance(outcome, Error):
            raise outcome
        return outcome

    def close(self) -> None:
        """Disconnect. Records that are not acknowledged may or may not be written."""
        self._queue.put(None)
        self._thread.join(_CLOSE_S)

    def _run(self) -> None:
        while (record := self._queue.get()) is not None:
            try:
                if not record.is_wanted():
                    raise SubscriptionEnded("The caller has stopped waiting")
                self._send(record)
            except Exception as error:
                record.settle(self._unsent(record, error))
        self._disconnect()

    def _send(self, record: Record) -> None:
        if self._has_failed.is_set():
            self._disconnect()
        if self._producer is None:
            self._has_failed = threading.Event()
            self._producer = self._clients.producer()
        has_failed = self._has_failed

        def settle(outcome: Any) -> None:
            if not isinstance(outcome, Exception):
                record.settle(outcome.timestamp)
                return
            has_failed.set()
            unknown = OutcomeUnknown(f"Kafka has not confirmed the event: {type(outcome).__name__}")
            record.settle(self._unsent(record, outcome) if refusal_of(outcome) == "too_large" else unknown)

        self._producer.send(record.topic, record.value, record.key, record.headers).add_both(settle)

    def _unsent(self, record: Record, error: Exception) -> Error:
        """Return the error for a record that is certainly not in Kafka."""
        if isinstance(error, Error):
            return error
        if refusal_of(error) == "too_large":
            what = f"Kafka does not accept an event of {len(record.value or b''):,} bytes in {record.topic}"
            return LimitExceeded(what, remedy="Send less, or raise max.message.bytes and max.request.size")
        return BrokerUnavailable(
            f"The event was not published to {record.topic} at {self._clients.servers}: {type(error).__name__}",
            remedy="Check that the brokers run, and that the topic exists and may be written",
        )

    def _disconnect(self) -> None:
        producer, self._producer = self._producer, None
        if producer is not None:
            producer.close(timeout=_CLOSE_S)
