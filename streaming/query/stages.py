"""The tasks around the stateful operator in a trigger of several cuts (ADR 113), and what they pass to each other.

One task per cut reads and tallies it. The operator folds the tallies and issues a job for each cut. A task beside the
one that read the cut then stamps it. The events stay on the executors. Each Kafka partition is written by one task.
"""

import pickle
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import zstandard

from totalorder.jobs.spark.worker_errors import for_the_driver
from totalorder.sequencer.stamper import Assignment, stamp
from totalorder.sequencer.tally import Events, tally
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.signing import Signatures
from totalorder.streaming.query.output import Record, stamps_records, write_records
from totalorder.streaming.source.rows import Tallied, batch_of, encode_tallied
from totalorder.streaming.source.settings import SourceSettings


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


def write_partitions(source: SourceSettings, records: Iterable[Record]) -> None:
    """Writes all of the trigger's records for some Kafka partitions."""
    with for_the_driver():
        write_records(source, records)
