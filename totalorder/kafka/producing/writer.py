"""`TransactionalWriter`: writes records in Kafka transactions, by the user's settings, and explains failures."""

import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
from kafka import errors as codes

from totalorder.errors import BrokerUnavailable, Error, Fenced, LimitExceeded, SettingsError, StateError
from totalorder.kafka.block import Ints
from totalorder.kafka.config import plain_names
from totalorder.kafka.headers import encode_headers
from totalorder.kafka.producing.brokers import CONNECT_S, Brokers, Refused
from totalorder.kafka.producing.encoding import BATCH_BYTES, CODECS, RECORD_BYTES, Author, body_of, encode_batch, frame
from totalorder.kafka.producing.producer import BatchProducer
from totalorder.kafka.producing.refusals import RecordsRefused
from totalorder.kafka.producing.rows import ANY_PARTITION
from totalorder.kafka.producing.spans import Spans
from totalorder.kafka.retry import OUTAGE_S

MAX_ATTEMPTS = 3
"""How often a transaction may expire before its writer gives up."""
TUNABLE = {
    "batch.size": "1000000",
    "compression.type": "lz4",
    "linger.ms": "5",
    "message.max.bytes": "1048588",
    "transaction.timeout.ms": "60000",
}
"""The producer settings that the user may change, with their defaults."""
_ABORT_S = 5.0
_QUEUE_BYTES = 8 << 20
"""Records are sent when this much is queued, whatever `linger.ms` is."""
_OBJECT_BYTES = 200
"""A queued record's memory besides its key, value and headers. It exceeds their framing."""
_NO_HEADERS = encode_headers(())
_ZERO = np.zeros(1, np.int64)
_MAX_INT = (1 << 31) - 1
_WRITING = "write a transaction's records"
_LOST = (
    *(codes.ProducerFencedError, codes.InvalidProducerEpochError, codes.InvalidTxnStateError),
    *(codes.InvalidProducerIdMappingError, codes.UnknownProducerIdError),
    codes.OutOfOrderSequenceNumberError,  # The partition has lost records, or has forgotten the producer.
)
_OF_RECORDS = (
    *(codes.MessageSizeTooLargeError, codes.RecordListTooLargeError, codes.InvalidRecordError),
    *(codes.InvalidTimestampError, codes.InvalidTopicError, codes.UnknownTopicOrPartitionError),
    codes.TopicAuthorizationFailedError,
)
"""The refusals that a record's content or destination causes."""
_FORBIDDEN = {
    codes.TransactionalIdAuthorizationFailedError: "the transactional id {id}",
    codes.TopicAuthorizationFailedError: "topic {id} and each topic that is written",
}


class TransactionLost(Fenced):
    """Kafka has ended this writer's right to write: it was replaced, or its transaction or transactional id expired."""


class TransactionalWriter:
    """Call `fence`, then `produce` or `append` and `commit` in turn, and `close`. Only `cancel` is thread-safe.

    After an error from `commit`, the outcome may be unknown. Only `fence` settles it and makes the writer usable again,
    unless `is_active` is still true.

    Attributes:
        topic: The topic for the caller's own state. Its name is also the transactional id.
        is_open: Whether a transaction has started and not ended.
        is_aborted: Whether the writer is inactive only because an abort left its sequence numbers in doubt.
        send_at: The monotonic time at which appended records have waited for `linger.ms`. Call `send_if_due` then.
        waits_for_topics: Whether a record waits for a missing topic or partition. One for `topic` always does.
    """

    def __init__(
        self, topic: str, bootstrap_servers: str, kafka: Mapping[str, Any], *, timeout_s: float | None = None
    ) -> None:
        """`kafka` has settings by Java name. `timeout_s` replaces the limits for an outage and for a connection."""
        self.topic, self._servers, self._kafka = topic, bootstrap_servers, kafka
        self._outage_s, self._connect_s = timeout_s or OUTAGE_S, timeout_s or CONNECT_S
        given = plain_names(kafka)
        if "max.request.size" in given:
            given["message.max.bytes"] = given["max.request.size"]
        self._tuning = {name: given.get(name, default) for name, default in TUNABLE.items()}
        self.is_open = self.is_aborted = False
        self.send_at, self._queued_bytes = math.inf, 0
        self.waits_for_topics = True
        self._producer: Any = None
        self._failure: Error | None = None
        self._cancelled = threading.Event()

    @property
    def is_active(self) -> bool:
        """Whether this writer has fenced the others and has not failed since."""
        return self._producer is not None

    @property
    def timeout_ms(self) -> int:
        """How long a transaction may be open."""
        return int(self._number("transaction.timeout.ms"))

    def check_active(self) -> None:
        """Raises the error that ended this writer, if it is not active."""
        if self._producer is None:
            remedy = "Create a new Subscriber; it resumes after the last commit"
            raise self._failure or StateError(f"The writer of {self.topic} is closed or has failed", remedy=remedy)

    def fence(self) -> None:
        """Fences every earlier writer. Kafka responds when it has decided the outcome of their last transaction."""
        self.give_up()
        self._compression, self._linger_s = self._tuning["compression.type"].lower(), self._number("linger.ms") / 1000
        if self._compression not in CODECS:
            raise SettingsError(f"Unknown compression.type: {self._compression}", remedy=f"Use {', '.join(CODECS)}")
        self._record_bytes = int(self._number("message.max.bytes"))
        self._producer = BatchProducer(
            Brokers(self._servers, self._kafka, self.topic, connect_s=self._connect_s, cancelled=self._cancelled),
            transaction_ms=self.timeout_ms,
            batch_bytes=min(self._record_bytes, int(self._number("batch.size"))),
            compression=self._compression,
            waits_for=lambda topic: self.waits_for_topics or topic == self.topic,
        )
        self._call(self._producer.init_transactions, "start a transactional producer")

    def _number(self, name: str) -> float:
        with suppress(ValueError):
            if 0 <= (number := float(self._tuning[name])) <= _MAX_INT:
                return number
        raise SettingsError(f"Invalid {name}: {self._tuning[name]!r}", remedy=f"Give a number from 0 to {_MAX_INT}")

    # --- records ------------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Starts a transaction unless one is open. This sends no request."""
        self.check_active()
        if not self.is_open:
            self._producer.begin_transaction()
            self.is_open = True

    def produce(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None = None,
        partition: int = ANY_PARTITION,
        headers: Iterable[tuple[str, bytes | None]] = (),
        time_ms: int = 0,
    ) -> int:
        """Queues one record, and returns about how much memory it takes.

        It sends the queue only if that is full, and then raises the errors of `commit`. It raises LimitExceeded if the
        record is too large. The transaction can then continue without it.
        """
        if not self.is_open:
            self.begin()
        encoded = encode_headers(tuple(headers)) if headers else _NO_HEADERS
        size = len(key or b"") + len(value or b"") + len(encoded) + _OBJECT_BYTES
        if size > self._record_bytes and len(body_of(key, value, encoded)) + RECORD_BYTES > self._record_bytes:
            raise LimitExceeded(
                f"Record too large for {topic}: the limit is {self._record_bytes} bytes",
                remedy="Raise the topic's max.message.bytes and the client setting max.request.size",
            )

        if self._queued_bytes >= _QUEUE_BYTES:
            self._call(self._producer.send, _WRITING)
        self._producer.produce(topic, (partition, key, value, encoded, time_ms or int(time.time() * 1000)))
        self._queued_bytes += size
        return size

    def count_fitting(self, bodies: Spans) -> int:
        """Returns the number of records before the first that exceeds `message.max.bytes`."""
        limit = self._record_bytes
        for row in (bodies.sizes > limit - BATCH_BYTES - RECORD_BYTES).nonzero()[0].tolist():
            (alone,) = frame(_ZERO, bodies[row : row + 1], _ZERO, limit)
            if bodies.sizes[row] > limit or len(encode_batch(alone, Author(), 0, self._compression)) > limit:
                return int(row)
        return len(bodies)

    def append(self, topic: str, partitions: Ints, bodies: Spans, times: Ints) -> None:
        """Queues columns of records, for a topic that gets none from `produce`. A time of 0 is the current time."""
        self.begin()
        self._producer.append(topic, partitions, bodies, np.where(times, times, time.time_ns() // 1_000_000))
        self._queued_bytes += int(bodies.sizes.sum())
        self.send_at = min(self.send_at, time.monotonic() + self._linger_s)

    def send_if_due(self) -> None:
        """Sends the queued records if they are many or have waited long enough. Raises the errors of `commit`."""
        if self._queued_bytes >= _QUEUE_BYTES or time.monotonic() >= self.send_at:
            self._call(self._producer.send, _WRITING)

    def flush(self) -> None:
        """Waits until Kafka has accepted each record. Raises the errors of `commit`."""
        self._call(self._producer.flush, _WRITING)

    # --- the end of a transaction -------------------------------------------------------------------------------------

    def commit(self) -> None:
        """Commits the open transaction, if any.

        Raises:
            TransactionLost: Another writer has taken over, or the transaction has expired.
            BrokerUnavailable: Kafka did not complete the transaction in time.
            RecordsRefused: Kafka refused a record for another topic than `topic`.
            Error: Kafka refused the transaction for another reason.
        """
        if self.is_open:
            self._call(self._producer.commit_transaction, "commit a transaction")
            self.is_open = False

    def abort(self) -> None:
        """Discards the open transaction, if any. If that fails, the writer is no longer active."""
        if not self.is_open:
            return
        can_continue = self.is_open = False
        self.send_at, self._queued_bytes = math.inf, 0
        try:
            with suppress(Refused, Error):  # The next writer, or the transaction's timeout, ends it.
                can_continue = self._producer.abort_transaction(_ABORT_S)
        finally:
            if not can_continue:
                self.give_up()
                self.is_aborted = True

    def give_up(self, failure: Error | None = None) -> None:
        """Disconnects without an abort. Every write raises this error until the next `fence`."""
        producer, self._producer, self._failure = self._producer, None, failure
        self.is_open = self.is_aborted = False
        self.send_at, self._queued_bytes = math.inf, 0
        if producer is not None:
            producer.close()

    def cancel(self) -> None:
        """Makes the current request and all later ones fail soon."""
        self._cancelled.set()

    def close(self) -> None:
        """Discards the open transaction and disconnects. `fence` connects again."""
        self.abort()
        self.give_up(self._failure)

    # --- failures -----------------------------------------------------------------------------------------------------

    def _call(self, call: Callable[[float], object], doing: str) -> None:
        self.send_at, self._queued_bytes = math.inf, 0
        try:
            call(self._outage_s)
        except BrokerUnavailable as error:
            self.give_up(failure := self._timed_out(error, doing))
            raise failure from None
        except Refused as error:
            failure, was_open = self._explained(error, doing), self.is_open
            self.abort()
            if isinstance(failure, TransactionLost) or not was_open:
                self.give_up()
            self._failure = None if self.is_active else failure
            raise failure from None
        except BaseException:
            self.abort()
            self.give_up()
            raise

    def _timed_out(self, error: BrokerUnavailable, doing: str) -> Error:
        return BrokerUnavailable(
            f"Cannot {doing}: Kafka at {self._servers} did not respond within {self._outage_s:g} s; last client "
            f"error: {error.what}",
            remedy=f"{error.remedy.rstrip('.') or 'Check that the brokers run and can be reached'}. Transactions also "
            "need the replicas that the brokers' settings transaction.state.log.replication.factor and "
            "transaction.state.log.min.isr ask for",
        )

    def _explained(self, error: Refused, doing: str) -> Error:
        kind = codes.for_code(error.code)
        refusal = RecordsRefused if kind in _OF_RECORDS and error.topic not in (None, self.topic) else Error
        if kind in _FORBIDDEN:
            return refusal(
                f"Missing permission: Write on {_FORBIDDEN[kind].format(id=self.topic)}",
                remedy="Grant it. `totalorder check --acls` prints the ACLs",
            )
        if kind in _LOST:
            return TransactionLost(
                f"Cannot {doing}: another process has taken over {self.topic}, or the transaction or its id has "
                f"expired ({error})",
                remedy="Nothing is lost or repeated. The next process resumes after the last commit",
            )
        remedy = "The transaction was not committed"
        if kind is codes.InvalidTimestampError:
            remedy += ". Correct this machine's clock or the record's timestamp, or set "
            remedy += "message.timestamp.type=LogAppendTime on the topic"
        elif kind is codes.MessageSizeTooLargeError:
            remedy += ". Raise the topic's max.message.bytes"
        return refusal(f"Cannot {doing}: {error}", remedy=remedy)
