"""Writes the events that clients POST to Kafka."""

import asyncio
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from totalorder.errors import Error, SettingsError
from totalorder.kafka.errors import refusal_of
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.relay.core.errors import Refusal
from totalorder.sequencer.wire.names import DomainTopics

CONFIRM_TIMEOUT_S = 15


class Published(NamedTuple):
    """Where Kafka has stored an event."""

    partition: int
    offset: int


class KafkaPublisher:
    """Publishes with one idempotent producer. `send` may block, so it runs in a thread."""

    def __init__(
        self, domain: str, topics: Sequence[str], *, bootstrap_servers: str, kafka: Mapping[str, str] | None = None
    ) -> None:
        """Connect to Kafka and check that the topics exist and are not the domain's internal topics."""
        with kafka_clients.kafka_errors(bootstrap_servers), kafka_clients.admin(bootstrap_servers, kafka) as admin:
            existing = set(admin.list_topics())
        for topic in topics:
            if topic in DomainTopics(domain=domain).own():
                raise SettingsError(f"Cannot publish to an internal topic of the domain: {topic!r}")
            if topic not in existing:
                raise SettingsError(
                    f"Cannot publish to a topic that does not exist: {topic!r}",
                    remedy=f"Create it: totalorder topics --create {topic}",
                )
        self._connect = partial(kafka_clients.producer, bootstrap_servers, kafka, max_block_ms=CONFIRM_TIMEOUT_S * 1000)
        self._producer, self._has_failed = self._connect(), threading.Event()
        self._sender = ThreadPoolExecutor(1, thread_name_prefix="relay-publisher")
        self._overdue = 0
        """Events that timed out and that the producer still holds."""

    async def publish(
        self, topic: str, key: bytes | None, value: bytes, headers: Sequence[tuple[str, bytes]]
    ) -> Published:
        """Return once all replicas have the event, or raise Refusal."""
        if self._overdue:
            raise Refusal("unavailable", "Kafka is not confirming events; this one was not published")
        loop = asyncio.get_running_loop()
        outcome: asyncio.Future[Any] = loop.create_future()

        def settle(result: object) -> None:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(outcome.set_result, result)

        def send() -> None:
            try:
                self._send(topic, key, value, headers).add_both(settle)
            except Exception as error:
                settle(error)

        self._sender.submit(send)
        try:
            result = await asyncio.wait_for(asyncio.shield(outcome), CONFIRM_TIMEOUT_S)
        except TimeoutError:
            self._overdue += 1
            outcome.add_done_callback(self._no_longer_overdue)
            raise Refusal(
                "unavailable",
                f"Kafka did not confirm the event within {CONFIRM_TIMEOUT_S} s; it may still be published",
            ) from None
        if (refusal := refusal_of(result)) == "too_large":
            raise Refusal("too_large", "The event is larger than Kafka accepts for this topic")
        if refusal or isinstance(result, Error):
            raise Refusal("unavailable", f"Kafka did not accept the event: {type(result).__name__}")
        if isinstance(result, Exception):
            raise result
        return Published(result.partition, result.offset)

    def _send(self, topic: str, key: bytes | None, value: bytes, headers: Sequence[tuple[str, bytes]]) -> Any:
        """Return the event's future. A producer fails all writes after one that Kafka rejected, so it is replaced."""
        if self._has_failed.is_set():
            failed, self._producer, self._has_failed = self._producer, self._connect(), threading.Event()
            failed.close(timeout=2)
        has_failed = self._has_failed
        future = self._producer.send(topic, value=value, key=key, headers=list(headers))
        return future.add_errback(lambda _: has_failed.set())

    def _no_longer_overdue(self, _: object) -> None:
        self._overdue -= 1

    async def close(self) -> None:
        """Release all resources."""
        self._sender.shutdown(wait=False, cancel_futures=True)
        await asyncio.to_thread(self._producer.close, timeout=2)
