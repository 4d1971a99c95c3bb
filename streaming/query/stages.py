"""The tasks around the stateful operator in a trigger of several cuts (ADR 113), and what they pass to each other.

One task per cut reads and tallies it. The operator folds the tallies and issues a job for each cut. A task beside the
one that read the cut then stamps it. The events stay on the executors. Each Kafka partition is written by one task.
"""

import pickle
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import groupby
from typing import Any, NamedTuple

import zstandard

from totalorder.jobs.spark.worker_errors import for_the_driver
from totalorder.kafka.log.writer import LogWriter, compression_of
from totalorder.sequencer.stamper import Assignment, stamp
from totalorder.sequencer.tally import Events, tally
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.sequencer.wire.stamps_codec import WireRecord, encode_stamps
from totalorder.streaming.source.rows import Tallied, batch_of, encode_tallied
from totalorder.streaming.source.settings import SourceSettings

_AWAITED_BYTES = 100_000
"""A writing task waits for a record of this size, so that it does not hold all of them in memory."""
KAFKA_COLUMNS = {
    "topic": "string",
    "partition": "int",
    "key": "binary",
    "value": "binary",
    "headers": "array<struct<key: string, value: binary>>",
}
Record = tuple[str, int, bytes | None, bytes, list[dict[str, Any]]]
"""A row of `KAFKA_COLUMNS`."""


class ReadCut(NamedTuple):
    """A reading task's result: the row for the operator, and the events, which are None if the cut has no records."""

    row: bytes
    events: Events | None


@dataclass(frozen=True, kw_only=True)
class StampingJob:
    """What the operator tells the task that stamps a cut.

    Attributes:
        assignment: None if the cut is no batch.
        events: The events to use instead of those of the reading task, if the operator had to read the cut itself.
        responses: The records for the grants topic.
        snapshot: The records for the state topic.
    """

    assignment: Assignment | None
    events: Events | None = None
    responses: Sequence[Record] = ()
    snapshot: Sequence[Record] = ()


def read_cut(source: SourceSettings, signatures: Signatures | None, numbered: tuple[int, bytes]) -> ReadCut:
    """Reads and tallies a cut, given its number in the trigger and the row of its plan."""
    number, plan = numbered
    with for_the_driver():
        batch = batch_of([plan], source, time_ms=0)  # Only the order of a version 1 cut depends on the time.
        if batch is None:
            return ReadCut(encode_tallied(Tallied(number, plan, None)), None)
        assert batch.by_slice, "a version 1 cut is alone in its trigger"
        counted, events = tally(batch, DomainTopics(domain=source.domain).control, signatures=signatures)
        return ReadCut(encode_tallied(Tallied(number, plan, counted)), events)


def encode_jobs(jobs: Sequence[StampingJob]) -> bytes:
    """Encodes a trigger's jobs together, so that the groups and tables that they share are stored once."""
    return zstandard.compress(pickle.dumps(jobs, pickle.HIGHEST_PROTOCOL), 1)


def stamp_cut(jobs: bytes, number: int, events: Events | None) -> Iterator[Record]:
    """Yields the Kafka records of the trigger's cut with this number."""
    with for_the_driver():
        job: StampingJob = pickle.loads(zstandard.decompress(jobs))[number]  # noqa: S301 (from the job's own operator)
        yield from job.responses
        if job.assignment is not None:
            yield from stamps_records(stamp(job.events or events, job.assignment))
        yield from job.snapshot


def write_records(source: SourceSettings, records: Iterable[Record]) -> None:
    """Writes records that are grouped by Kafka partition. No record is written unless all before it are."""
    compression = compression_of(source.kafka)
    with for_the_driver():
        for (topic, partition), own in groupby(records, lambda record: record[:2]):
            writer = LogWriter(source.bootstrap_servers, source.kafka, topic, partition, compression=compression)
            with closing(writer):
                for _, _, key, value, headers in own:
                    writer.send(value, [(header["key"], header["value"]) for header in headers], key)
                    if len(value) >= _AWAITED_BYTES:
                        writer.await_acknowledged(source.broker_timeout_s)
                writer.await_acknowledged(source.broker_timeout_s)


def stamps_records(stamps: Sequence[StampedBatch]) -> Iterator[Record]:
    """Yields the records of a batch for all stamps partitions."""
    for stamped in stamps:
        topic = DomainTopics(domain=stamped.domain).stamps
        yield from (record_of(topic, stamped.partition, record) for record in encode_stamps(stamped))


def record_of(topic: str, partition: int, record: WireRecord) -> Record:
    """Returns the row of a record without a key."""
    return topic, partition, None, record.value, [{"key": key, "value": value} for key, value in record.headers]
