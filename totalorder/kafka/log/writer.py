"""Appends records to one partition, in order, and waits until all in-sync replicas have them.

The writer is an idempotent producer with one request in flight. It repeats an unacknowledged batch with the same
sequence number, so a lost response or a new leader neither duplicates nor reorders records.
"""

import math
import struct
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from typing import Self

from kafka.errors import BrokerResponseError, KafkaError, for_code

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.auth.history import history_of
from totalorder.kafka.config import ConnectionSettings, client_settings
from totalorder.kafka.connection.broker import BrokerConnection, Connector, wait_ready
from totalorder.kafka.connection.protocol import Form, ResponseError, produce_request, read_produced
from totalorder.kafka.fetching.leaders import Leaders
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.fetching.link import Link
from totalorder.kafka.fetching.routes import is_transient
from totalorder.kafka.headers import encode_varint
from totalorder.kafka.kafka_python.clients import explained
from totalorder.kafka.kafka_python.connections import SILENT_S
from totalorder.kafka.log.errors import timed_out
from totalorder.kafka.producing.brokers import INIT_PRODUCER_ID, PRODUCE, TOO_LARGE
from totalorder.kafka.producing.encoding import Author, Framed, body_of, encode_batch

Headers = Sequence[tuple[str, bytes | None]]
OWN_MAX_BYTES = 16 << 20
"""A grant repeats a subscription's topic names several times, so it may be larger than its request."""
CLIENT_ID = "totalorder-log"
_BATCH_BYTES = 1 << 19
"""Only a single record makes a batch larger than this, which is half of Kafka's default limit."""
_WAIT_S = 0.1
"""The longest single wait, so that a caller's request to stop is noticed."""
_DUPLICATE_SEQUENCE, _UNKNOWN_PRODUCER_ID = 46, 59
_NO_TRANSACTION = struct.pack(">hi", -1, -1)
"""The transactional id and the transaction timeout of a producer that has neither."""
_REMEDY = "Check that the job has WRITE permission on the topic, and that the topic's settings are unchanged"
_SIZE_REMEDY = "Raise the topic's max.message.bytes, to at most 16 MiB, and start again"


class LogWriter:
    """Connects on first use, and works only within its calls. Not thread-safe.

    After BrokerUnavailable the records stay queued, and the caller may wait again. Once Kafka has rejected a record,
    every call raises that error, so that no later record takes its place. An exception from a signal handler
    may drop queued records, but does not reorder them.
    """

    def __init__(
        self,
        servers: str,
        kafka: Mapping[str, str],
        topic: str,
        partition: int = 0,
        *,
        compression: str = "none",
        limits: FetchLimits | None = None,
        leaders: Leaders | None = None,
    ) -> None:
        """`kafka` holds connection settings by Java name. Raises SettingsError if they are invalid.

        The writers of one thread may share `leaders`, which the caller then closes.
        """
        self._servers, self._topic, self._partition, self._compression = servers, topic, partition, compression
        self._connector, self._logins = Connector(servers, kafka), history_of(servers, kafka)
        self._limits = limits or FetchLimits.of(kafka, wait_ms=0, client_id=CLIENT_ID)
        self._leaders, self._owns_leaders = leaders or Leaders(servers, kafka, self._limits), leaders is None
        self._inherited = self._leaders.cluster
        """Metadata from before this writer is too old to refuse a record."""
        self._leaders.topics[topic] = 1
        self._link: Link | None = None
        self._author: Author | None = None
        self._sequence = 0
        self._queued: deque[bytes] = deque()
        """The key, value and headers of each record that is not in a batch yet."""
        self._batch: Framed | None = None
        """The batch that awaits its acknowledgement."""
        self._bodies: list[bytes] = []
        """Its records, in case it has to be split."""
        self._batch_bytes = _BATCH_BYTES
        self.reached: int | None = None
        """The offset after the last acknowledged record, unless the broker has not returned it."""
        self._failure: Error | None = None
        self.rejection: KafkaError | None = None
        """Kafka's reason, once it has rejected a record."""
        self._is_interrupted = False

    @classmethod
    def of(cls, settings: ConnectionSettings, topic: str, partition: int = 0) -> Self:
        """Returns a writer that applies the user's `compression.type`."""
        compression = compression_of(settings.kafka)
        return cls(settings.bootstrap_servers, settings.kafka, topic, partition, compression=compression)

    def send(self, value: bytes, headers: Headers = (), key: bytes | None = None) -> None:
        """Queues a record after the earlier ones, and starts its request if the connection is free. Does not wait."""
        self.queue(body_of(key, value, tuple(headers)))
        self._step(time.monotonic())

    def queue(self, body: bytes) -> None:
        """Queues the result of `body_of` after the earlier records."""
        self._queued.append(body)
        if len(body) > OWN_MAX_BYTES:
            raise self._fail(too_large(body), "")

    @property
    def is_pending(self) -> bool:
        """Whether a record has yet to be acknowledged."""
        return self._batch is not None or bool(self._queued)

    @property
    def lacks_partition(self) -> bool:
        """Whether the metadata shows the topic without this partition."""
        topic = (cluster := self._leaders.cluster).topics.get(self._topic)
        return cluster is not self._inherited and topic is not None and self._partition >= len(topic.leaders)

    def advance(self, timeout_s: float) -> None:
        """Sends what is due and waits briefly for the response. Call it only while a record `is_pending`."""
        if self._is_interrupted and self._link is not None:  # A request or a response may be half done.
            self._link.disconnect()
        self._is_interrupted = True
        due_at = self._step(now := time.monotonic())
        self._receive(min(due_at - now, timeout_s, _WAIT_S))
        self._is_interrupted = False

    def await_acknowledged(self, timeout_s: float, check: Callable[[], None] = lambda: None) -> None:
        """Waits until all replicas have every record that was sent. `check` is called meanwhile, and may raise.

        Raises BrokerUnavailable after `timeout_s` without progress, Error if the broker rejects a record, and
        SettingsError if it refuses the process's first login.
        """
        sequence, deadline = self._sequence, time.monotonic() + timeout_s
        while self.is_pending:
            self.advance(deadline - time.monotonic())
            if sequence != self._sequence:
                sequence, deadline = self._sequence, time.monotonic() + timeout_s
                continue
            check()
            if time.monotonic() > deadline:
                raise self._timed_out(timeout_s)

    def append(
        self, values: Sequence[bytes], timeout_s: float, headers: Headers = (), check: Callable[[], None] = lambda: None
    ) -> int:
        """Writes records, and returns the offset after the last. Raises like `await_acknowledged`.

        A broker may acknowledge a repeated batch without its offset. The last record is then written once more.
        """
        for attempt in (values, values[-1:]):
            for value in attempt:
                self.queue(body_of(None, value, tuple(headers)))
            self.await_acknowledged(timeout_s, check)
            if self.reached is not None:
                return self.reached
        raise BrokerUnavailable(
            f"Kafka at {self._servers} acknowledged a record of {self._topic} twice without its offset",
            remedy="Check the broker's log",
        )

    def close(self) -> None:
        """Closes the connections. Unacknowledged records may or may not be written."""
        if self._owns_leaders:
            self._leaders.close()
        if self._link is not None:
            self._link.close()

    # --- requests -----------------------------------------------------------------------------------------------------

    def _step(self, now: float) -> float:
        """Finds the leader, connects or sends a request, whichever is due. Returns when to call again."""
        if self._failure is not None:
            raise self._failure
        due_at = math.inf
        if self._link is None or self._link.failures or now > self._link.expected_at + SILENT_S:
            due_at = self._follow_leader(now)  # If it is frozen, the cluster will name another leader.
        if (link := self._link) is None or link.is_in_flight:
            return due_at
        try:
            if (later := link.prepare(now)) is not None:
                return min(due_at, later)
            assert link.wire is not None
            link.asked_at = link.expected_at = now
            link.wire.send_request(self._request(link.wire), ends_with_throttle=self._author is not None)
        except BrokerUnavailable as error:
            link.fail(now, error.what)
            return now
        return due_at

    def _follow_leader(self, now: float) -> float:
        self._leaders.refresh_soon()
        due_at, cluster = self._leaders.step(now), self._leaders.cluster
        if isinstance(self._leaders.failure, SettingsError):
            raise self._leaders.failure
        if cluster is not self._inherited and (code := cluster.errors.get(self._topic)) and not is_transient(code):
            raise self._rejected(for_code(code)(self._topic))
        leaders = cluster.topics[self._topic].leaders if self._topic in cluster.topics else ()
        address = cluster.brokers.get(leaders[self._partition]) if self._partition < len(leaders) else None
        if address is not None and (self._link is None or self._link.address != address):
            former, self._link = self._link, Link(address, self._connector, self._limits)
            if former is not None:
                former.close()
        return due_at

    def _request(self, wire: BrokerConnection) -> bytes:
        limits = self._limits
        if self._author is None:
            return Form(INIT_PRODUCER_ID, wire.version(INIT_PRODUCER_ID)).framed(_NO_TRANSACTION, limits.client_id)
        self._batch = self._batch or self._next_batch()
        batch = encode_batch(self._batch, self._author, self._sequence, self._compression, is_transactional=False)
        form = Form(PRODUCE, wire.version(PRODUCE))
        return produce_request(form, self._topic, self._partition, batch, limits.request_timeout_ms, limits.client_id)

    def _next_batch(self) -> Framed:
        records: list[bytes] = []
        size, now_ms = 0, time.time_ns() // 1_000_000
        self._bodies = []
        while self._queued and (not records or size + len(self._queued[0]) <= self._batch_bytes):
            self._bodies.append(self._queued.popleft())
            record = b"\0\0" + encode_varint(len(records)) + self._bodies[-1]  # No attributes, the batch's time.
            records.append(encode_varint(len(record)) + record)
            size += len(records[-1])
        return Framed(self._partition, b"".join(records), len(records), now_ms, now_ms)

    # --- responses ----------------------------------------------------------------------------------------------------

    def _receive(self, timeout_s: float) -> None:
        link = self._link
        if link is None or link.wire is None or not link.is_in_flight:
            time.sleep(max(0.0, timeout_s))
            return
        try:
            (link.receive if wait_ready([link.wire], timeout_s) else link.check_timeout)(time.monotonic())
            answer, link.answer = link.answer, None
            code, detail = (None, "") if answer is None else self._take(link.wire, bytes(answer))
        except (BrokerUnavailable, ResponseError) as error:
            link.fail(time.monotonic(), error.what)
            return
        if code == 0:
            link.failures, link.reason = 0, ""
        elif code in TOO_LARGE and len(self._bodies) > 1:
            self._batch, self._batch_bytes = None, sum(map(len, self._bodies)) // 2
            self._queued.extendleft(reversed(self._bodies))
        elif code is not None:
            if code == _UNKNOWN_PRODUCER_ID:  # The broker has expired the id, and has not written the batch.
                self._author, self._sequence = None, 0
            elif not is_transient(code):
                raise self._rejected(for_code(code)(detail))
            link.failures, link.reason = link.failures + 1, for_code(code).__name__
            link.ready_at = time.monotonic() + self._limits.retry_backoff_ms / 1000

    def _take(self, wire: BrokerConnection, answer: bytes) -> tuple[int, str]:
        """Applies a response if it reports success. Returns its error code and message."""
        if self._author is None:
            at = Form(INIT_PRODUCER_ID, wire.version(INIT_PRODUCER_ID)).cursor(answer)
            at.skip(4)  # throttle time
            if not (code := at.number(">h")):
                self._author = Author(at.number(">q"), at.number(">h"))
            return code, ""
        assert self._batch is not None
        code, offset, detail = read_produced(Form(PRODUCE, wire.version(PRODUCE)), self._topic, self._partition, answer)
        if code not in (0, _DUPLICATE_SEQUENCE):
            return code, detail
        count = self._batch.records
        self.reached = None if offset < 0 else offset + count
        # No signal handler may run between these two, or the broker would drop the next batch as a duplicate.
        self._batch, self._sequence = None, (self._sequence + count) % (1 << 31)
        return 0, ""

    def _rejected(self, rejection: BrokerResponseError) -> Error:
        self.rejection, cause = rejection, explained(self._servers, rejection)
        return self._fail(cause.what, cause.remedy or (_SIZE_REMEDY if rejection.errno in TOO_LARGE else _REMEDY))

    def _fail(self, why: str, remedy: str) -> Error:
        self._failure = Error(f"A record could not be written to {self._topic}: {why}", remedy=remedy)
        return self._failure

    def _timed_out(self, timeout_s: float) -> BrokerUnavailable:
        if self._link is not None:
            reason = self._link.reason or self._leaders.failure
        else:
            reason = self._leaders.failure or (
                "the partition is missing or has no leader" if self._leaders.asked else ""
            )
        what = f"Kafka at {self._servers} did not acknowledge a record of {self._topic} within {timeout_s:g} s"
        return timed_out(what, reason, self._logins, "Check that the brokers run and can be reached")


def too_large(body: bytes) -> str:
    """Returns why a record above OWN_MAX_BYTES is not sent."""
    return f"it has {len(body):,} bytes, and the limit is {OWN_MAX_BYTES:,}"


def compression_of(kafka: Mapping[str, str], default: str = "none") -> str:
    """Returns the user's `compression.type`."""
    return client_settings(kafka, "producer").get("compression_type", default) or "none"


def write(settings: ConnectionSettings, topic: str, value: bytes, headers: Headers = ()) -> int:
    """Writes a record to partition 0 and returns its offset once acknowledged. May raise BrokerUnavailable."""
    with closing(LogWriter.of(settings, topic)) as writer:
        return writer.append([value], settings.broker_timeout_s, headers) - 1
