"""`BatchWriter`: a TransactionalWriter that takes its records as columns."""

import math
import time
from collections.abc import Callable
from contextlib import suppress

import numpy as np

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.block import Ints
from totalorder.kafka.librdkafka.transactions import ABORT_S, KEY, TransactionalWriter
from totalorder.kafka.producing.brokers import Brokers, Refused
from totalorder.kafka.producing.encoding import (
    BATCH_BYTES,
    CODECS,
    RECORD_BYTES,
    Author,
    bodies_of,
    encode_batch,
    frame,
)
from totalorder.kafka.producing.producer import BatchProducer
from totalorder.kafka.producing.spans import Spans
from totalorder.kafka.retry import OUTAGE_S

_QUEUE_BYTES = 8 << 20
"""Records are sent when this much is queued, whatever `linger.ms` is."""
_ZERO = np.zeros(1, np.int64)
_MAX_INT = (1 << 31) - 1


class BatchWriter(TransactionalWriter):
    """Use `append` instead of `produce`. Any error or abort ends the writer until the next `take_over`."""

    send_at = math.inf
    """The monotonic time at which the queued records have waited for `linger.ms`. Call `send_if_due` then."""
    _queued_bytes = 0

    def _connect(self) -> BatchProducer:
        self._compression, self._linger_s = self._tuning["compression.type"].lower(), self._number("linger.ms") / 1000
        if self._compression not in CODECS:
            raise SettingsError(f"Unknown compression.type: {self._compression}", remedy=f"Use {', '.join(CODECS)}")
        self._record_bytes = int(self._number("message.max.bytes"))
        return BatchProducer(
            Brokers(self._servers, self._kafka, self.topic),
            transaction_ms=int(self._number("transaction.timeout.ms")),
            batch_bytes=min(self._record_bytes, int(self._number("batch.size"))),
            compression=self._compression,
        )

    def _number(self, name: str) -> float:
        with suppress(ValueError):
            if 0 <= (number := float(self._tuning[name])) <= _MAX_INT:
                return number
        raise SettingsError(f"Invalid {name}: {self._tuning[name]!r}", remedy=f"Give a number from 0 to {_MAX_INT}")

    def count_fitting(self, bodies: Spans) -> int:
        """Returns the number of records before the first that exceeds `message.max.bytes`."""
        limit = self._record_bytes
        for row in (bodies.sizes > limit - BATCH_BYTES - RECORD_BYTES).nonzero()[0].tolist():
            (alone,) = frame(_ZERO, bodies[row : row + 1], _ZERO, limit)
            if bodies.sizes[row] > limit or len(encode_batch(alone, Author(), 0, self._compression)) > limit:
                return int(row)
        return len(bodies)

    def append(self, topic: str, partitions: Ints, bodies: Spans, times: Ints) -> None:
        """Queues records. A time of 0 stands for the current time."""
        self.begin()
        self._producer.append(topic, partitions, bodies, np.where(times, times, time.time_ns() // 1_000_000))
        self._queued_bytes += int(bodies.sizes.sum())
        self.send_at = min(self.send_at, time.monotonic() + self._linger_s)

    def send_if_due(self) -> None:
        """Sends the queued records if they are many or have waited long enough. Raises the errors of `commit`."""
        if self._queued_bytes >= _QUEUE_BYTES or time.monotonic() >= self.send_at:
            self._call(self._producer.send, "write a transaction's records")

    def _produce_value(self, value: bytes) -> None:
        self.append(self.topic, _ZERO, bodies_of(Spans.of([KEY]), Spans.of([value]), b"\0"), _ZERO)

    def _flush(self) -> None:
        self._call(self._producer.flush, "write a transaction's records")

    def _call(self, call: Callable[[float], object], doing: str) -> None:
        self.send_at, self._queued_bytes = math.inf, 0
        try:
            call(OUTAGE_S)
        except BrokerUnavailable as error:
            self._last_error.of_client(0, error.what)
            raise self._timed_out(doing) from None
        except BaseException as error:
            self.abort()
            self._drop_producer()
            if not isinstance(error, Refused):
                raise
            self._failure = self._explained(error.code, str(error), doing)
            raise self._failure from None

    def abort(self) -> None:
        """See TransactionalWriter."""
        if self.is_open:
            try:
                with suppress(Refused, Error):  # The next writer, or the transaction's timeout, ends it.
                    self._producer.abort_transaction(ABORT_S)
            finally:
                self._drop_producer()

    def _drop_producer(self) -> None:
        producer, self._producer, self.is_open = self._producer, None, False
        self.send_at, self._queued_bytes = math.inf, 0
        if producer is not None:
            producer.close()
