"""Replaces librdkafka clients after a broker has left the cluster.

librdkafka sends its metadata requests to the broker that it used last. If that one is frozen, the client learns of the
new leaders only when a request times out, after a minute. It has no call that closes one connection.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, NamedTuple

from confluent_kafka import KafkaException, Producer

from totalorder.kafka.connection.membership import membership_of
from totalorder.kafka.connection.metadata import watch_brokers

_GRACE_S = 1.5
"""How long a producer has to complete its writes by itself after a broker has left, as it does after a crash."""
_SLICE_S = 0.1


class Departures:
    """Tracks whether a broker has left the cluster since a client was created."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str]) -> None:
        self._servers, self._kafka = bootstrap_servers, kafka
        self._membership = membership_of(bootstrap_servers)
        self._handled = self._membership.departures

    def watch(self, waiting_since_s: float) -> None:
        """Checks the list of brokers in the background if the client has waited long. Call it repeatedly."""
        watch_brokers(self._servers, self._kafka, waiting_since_s)

    def is_due(self, grace_s: float = 0.0) -> bool:
        """Returns whether a broker has left, at least `grace_s` ago."""
        membership = self._membership
        return membership.departures != self._handled and time.monotonic() >= membership.departed_s + grace_s

    def renewed(self, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the settings for the next client. It starts from the brokers that are left."""
        self._handled = self._membership.departures
        listed = [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in self._membership.listed]
        departed = {f"{host}:{port}" for host, port in self._membership.departed}
        given = [server for server in settings["bootstrap.servers"].split(",") if server not in departed]
        return {**settings, "bootstrap.servers": ",".join(dict.fromkeys([*listed, *given]))}


class _Write(NamedTuple):
    topic: str
    partition: int
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[str, bytes | None]]
    on_done: Callable[[Any, int], None]
    sent_s: float


class ReconnectingProducer:
    """A producer that is replaced after a broker has left. Not thread-safe.

    The new one repeats the unacknowledged records in order, so these may be written twice. All of the domain's topics
    allow that, because a restarted process repeats records too.
    """

    def __init__(self, settings: Mapping[str, Any], departures: Departures) -> None:
        """`settings` are librdkafka's. Raises KafkaException if it rejects them."""
        self._settings, self._departures = settings, departures
        self._producer: Any = Producer(dict(settings))
        self._pending: dict[int, _Write] = {}
        self._numbers = count()
        self._next_false: dict[tuple[str, int], int] = {}
        """For each partition, the false offset of the next record in a batch that was acknowledged without one."""

    def produce(
        self,
        topic: str,
        partition: int,
        key: bytes | None,
        value: bytes | None,
        headers: Sequence[tuple[str, bytes | None]],
        on_done: Callable[[Any, int], None],
    ) -> None:
        """Queues a record. Raises KafkaException or BufferError.

        `poll` calls `on_done` with the error or None, and the offset. The offset is -1 if librdkafka knows only that an
        earlier attempt wrote the record.
        """
        if not self._pending and self._departures.is_due():
            self._replace()
        self._queue(_Write(topic, partition, key, value, headers, on_done, time.monotonic()))

    def poll(self, timeout_s: float) -> None:
        """Runs the callbacks, after waiting up to `timeout_s` for one. It may return earlier."""
        self._producer.poll(min(timeout_s, _SLICE_S))
        if self._pending:
            sent_s = next(iter(self._pending.values())).sent_s
            self._departures.watch(sent_s)
            if self._departures.is_due(_GRACE_S) and time.monotonic() >= sent_s + _GRACE_S:
                self._replace()

    def close(self) -> None:
        """Closes the connections. Unacknowledged records may or may not be written, and get no callback."""
        self._pending = {}
        if self._producer is not None:
            _close(self._producer)
        self._producer = None

    def _queue(self, write: _Write) -> None:
        number = next(self._numbers)

        def done(error: Any, record: Any) -> None:
            if self._pending.pop(number, None) is not None:
                write.on_done(error, -1 if error is not None else self._true_offset(write, record.offset()))

        self._producer.produce(
            write.topic, write.value, write.key, write.partition, on_delivery=done, headers=list(write.headers)
        )
        self._pending[number] = write

    def _true_offset(self, write: _Write, reported: int | None) -> int:
        """Returns the reported offset, or -1 if it is unknown.

        librdkafka numbers a batch's records from its base offset, even if that is -1. The later ones then get 0, 1 and
        so on, which cannot be true, because the first record precedes them.
        """
        at, offset = (write.topic, write.partition), -1 if reported is None else max(-1, reported)
        if offset in (-1, self._next_false.pop(at, -1)):
            self._next_false[at] = offset + 1
            return -1
        return offset

    def _replace(self) -> None:
        former, self._producer = self._producer, Producer(self._departures.renewed(self._settings))
        unacknowledged, self._pending = self._pending, {}
        _close(former)
        for write in unacknowledged.values():
            self._queue(write._replace(sent_s=time.monotonic()))


def _close(producer: Any) -> None:
    with suppress(KafkaException):  # A producer without any permission to write fails even if it is never used.
        producer.purge()
        producer.flush(0)
    if hasattr(producer, "close"):  # Older clients keep their threads and sockets until they are collected.
        producer.close()
