"""Writes the job's stamps, responses and snapshots to Kafka."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from totalorder.kafka.config import ConnectionSettings
from totalorder.kafka.fetching.leaders import Leaders
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.log.writer import CLIENT_ID, Headers, LogWriter, compression_of
from totalorder.sequencer.wire.control import Answer, answer_key, encode_answer
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.sequencer.wire.stamps_codec import encode_stamps
from totalorder.streaming.source.settings import SourceSettings

COMPRESSION = "zstd"
"""It applies unless the user sets `compression.type`."""
_AWAITED_BYTES = 100_000
"""A writer waits for a record of this size, so that it does not hold all of them in memory."""
_MAX_POOLED = 4
_pool: dict[str, "OutputWriter"] = {}
"""This process's idle writers by query, the most recently used one last."""


class Record(NamedTuple):
    """A record of one of the domain's own topics."""

    topic: str
    partition: int
    value: bytes
    headers: Headers = ()
    key: bytes | None = None


def stamps_records(stamps: Sequence[StampedBatch]) -> Iterator[Record]:
    """Yields the records of a batch for all stamps partitions."""
    for stamped in stamps:
        topic = DomainTopics(domain=stamped.domain).stamps
        yield from (Record(topic, stamped.partition, one.value, one.headers) for one in encode_stamps(stamped))


def response_records(domain: str, answers: Iterable[Answer]) -> list[Record]:
    """Returns the records for the grants topic."""
    topic = DomainTopics(domain=domain).grants
    return [Record(topic, 0, encode_answer(answer), key=answer_key(answer)) for answer in answers]


class OutputWriter:
    """Writes to several partitions at once. In each, no record is written unless all before it are."""

    def __init__(self, settings: ConnectionSettings) -> None:
        self._settings, self._compression = settings, compression_of(settings.kafka, COMPRESSION)
        limits = FetchLimits.of(settings.kafka, wait_ms=0, client_id=CLIENT_ID)
        self._leaders = Leaders(settings.bootstrap_servers, settings.kafka, limits)
        self._logs: dict[tuple[str, int], LogWriter] = {}

    def write(self, records: Iterable[Record]) -> None:
        """Returns once Kafka has all records. It raises like `LogWriter`, and must then be closed."""
        timeout_s = self._settings.broker_timeout_s
        for record in records:
            log = self._log_of(record.topic, record.partition)
            log.send(record.value, record.headers, record.key)
            if len(record.value) >= _AWAITED_BYTES:
                log.await_acknowledged(timeout_s)
        for log in self._logs.values():
            log.await_acknowledged(timeout_s)

    def close(self) -> None:
        """Closes the connections."""
        for log in self._logs.values():
            log.close()
        self._leaders.close()

    def _log_of(self, topic: str, partition: int) -> LogWriter:
        if (topic, partition) not in self._logs:
            where = self._settings.bootstrap_servers, self._settings.kafka, topic, partition
            self._logs[topic, partition] = LogWriter(*where, compression=self._compression, leaders=self._leaders)
        return self._logs[topic, partition]


def write_records(source: SourceSettings, records: Iterable[Record]) -> None:
    """Writes records in a task. The worker keeps its connections for the query's next task, unless this one fails."""
    writer = _pool.pop(source.folder, None) or OutputWriter(source)
    try:
        writer.write(records)
    except BaseException:
        writer.close()
        raise
    while len(_pool) >= _MAX_POOLED:
        _pool.pop(next(iter(_pool))).close()
    _pool[source.folder] = writer
