"""Reads and appends to a topic with one partition that other processes may append to as well: the slice log."""

from collections.abc import Callable, Iterator, Mapping, Sequence

from totalorder.kafka.log.reader import LogReader
from totalorder.kafka.log.writer import LogWriter
from totalorder.kafka.topic_ids import NamedPartition

LogRecord = tuple[int, bytes | None]
"""An offset and a value."""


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
        self._at, self._timeout_s, self._is_stopping = NamedPartition(topic, 0), timeout_s, is_stopping
        self._reader = LogReader(bootstrap_servers, kafka, timeout_s, self._check)
        self._writer = LogWriter(bootstrap_servers, kafka, topic)

    def append(self, values: Sequence[bytes]) -> int:
        """Appends the values in order, and returns the offset after the last one, which may be written twice."""
        return self._writer.append(values, self._timeout_s, check=self._check)

    def read(self, begin: int, end: int) -> Iterator[LogRecord]:
        """Yields a range of records. Raises EventsLost if Kafka no longer has them."""
        return ((record.offset, record.value) for record in self._reader.records({self._at: (begin, end)}))

    def follow(self, offset: int) -> list[LogRecord]:
        """Returns the next records from `offset` on, or none if none arrives within a tenth of a second."""
        return [(record.offset, record.value) for record in self._reader.follow(self._at, offset)]

    def close(self) -> None:
        """Closes the connections. Records that were not acknowledged may or may not be written."""
        self._writer.close()
        self._reader.close()

    def _check(self) -> None:
        if self._is_stopping():
            raise Stopped
