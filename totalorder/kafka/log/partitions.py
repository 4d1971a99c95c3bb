"""A transport's writes, each of which goes through the LogWriter of its partition."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace

from kafka.errors import KafkaTimeoutError, MessageSizeTooLargeError

from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka.fetching.leaders import Leaders
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.log.writer import CLIENT_ID, OWN_MAX_BYTES, Headers, LogWriter, compression_of, too_large
from totalorder.kafka.producing.encoding import body_of
from totalorder.kafka.transport import Partition

_MAX_WRITERS = 64
"""Each has a connection. A subscriber needs four, but a command may write to every partition of a topic."""


class PartitionWriters:
    """Connects at the first write. A record whose wait has ended stays queued before the later ones of its partition.

    Partitions do not wait for each other, so a caller that needs an order between them must await each write.
    """

    def __init__(self, servers: str, kafka: Mapping[str, str], outage_timeout_s: float) -> None:
        self._servers, self._kafka = servers, kafka
        # A request on a dead connection is repeated on a new one before the outage timeout.
        request_timeout_ms = min(30_000, max(10, round(outage_timeout_s * 500)))
        limits = FetchLimits.of(kafka, wait_ms=0, client_id=CLIENT_ID)
        self._limits = replace(limits, request_timeout_ms=request_timeout_ms)
        self._leaders: Leaders | None = None
        self._writers: dict[Partition, LogWriter] = {}
        self._is_closed = False

    def write(
        self, partition: Partition, key: bytes | None, value: bytes | None, headers: Headers, waits: Iterator[float]
    ) -> int:
        """Writes a record and returns its offset, or -1 if that is unknown. Raises kafka-python's errors.

        Waits up to each number of seconds in `waits` in turn, then raises KafkaTimeoutError.
        """
        if len(body := body_of(key, value, tuple(headers))) > OWN_MAX_BYTES:
            raise MessageSizeTooLargeError(too_large(body))
        at = Partition(partition.topic, partition.number)
        is_new = at not in self._writers
        writer = self._open(at) if is_new else self._writers[at]
        try:
            writer.queue(body)
            while writer.is_pending:
                if (wait_s := next(waits, None)) is None:
                    raise KafkaTimeoutError
                writer.advance(wait_s)
                if writer.is_pending and writer.lacks_partition:
                    self._writers.pop(at).close()
                    raise _no_such_partition(at)
        except Error:
            if writer.rejection is None:
                raise
            self._writers.pop(at).close()
            if is_new:
                raise writer.rejection from None
            # The cause may be an earlier record, or sequence numbers that the broker has lost.
            return self.write(at, key, value, headers, waits)
        return -1 if writer.reached is None else writer.reached - 1

    def advance(self) -> None:
        """Continues the writes whose wait has ended, without waiting. The next `write` handles their errors."""
        for writer in self._writers.values():
            if writer.is_pending and writer.rejection is None:
                with suppress(Error):
                    writer.advance(0)

    def close(self) -> None:
        """Closes the connections. Unacknowledged records may or may not be written."""
        self._is_closed = True
        while self._writers:
            self._writers.popitem()[1].close()
        if self._leaders is not None:
            self._leaders.close()

    def _open(self, at: Partition) -> LogWriter:
        servers, kafka = self._servers, self._kafka
        if self._is_closed:
            raise BrokerUnavailable(f"The connections to the Kafka broker at {servers} are closed")
        idle = [other for other, writer in self._writers.items() if not writer.is_pending]
        if len(idle) >= _MAX_WRITERS:
            self._writers.pop(idle[-1]).close()
        self._leaders = self._leaders or Leaders(servers, kafka, self._limits)
        self._writers[at] = LogWriter(
            servers,
            kafka,
            at.topic,
            at.number,
            compression=compression_of(kafka),
            limits=self._limits,
            leaders=self._leaders,
        )
        return self._writers[at]


def _no_such_partition(partition: Partition) -> Error:
    return Error(
        f"Cannot write to Kafka topic {partition.topic}: it has no partition {partition.number}",
        remedy="The topic was recreated with fewer partitions. `totalorder sequence` explains how to recover",
    )
