"""The driver's part in a trigger: it runs the stages around the operator (ADR 113)."""

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from operator import itemgetter

from pyspark import RDD, Broadcast, StorageLevel
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming.readwriter import DataStreamWriter

from totalorder.jobs.spark.worker_errors import SESSION_ERRORS, explained
from totalorder.sequencer.wire.signing import Signatures
from totalorder.streaming.query.columns import JOBS
from totalorder.streaming.query.for_each_batch import for_each_batch, run
from totalorder.streaming.query.output import Record
from totalorder.streaming.query.stages import ReadCut, read_cut, stamp_cut, write_partitions
from totalorder.streaming.source.settings import SourceSettings

_Place = tuple[str, int, int, int]
"""A record's topic and partition, its cut's number in the trigger, and its own number in the cut."""


class _TriggerFailed(Exception):
    """Keeps Spark from committing a trigger. The job reports the cause, so py4j need not log a traceback."""


for _logger in ("py4j.clientserver", "py4j.java_gateway"):
    logging.getLogger(_logger).addFilter(lambda record: not record.exc_info or record.exc_info[0] is not _TriggerFailed)


class TriggerSink:
    """Runs the triggers of one query.

    A lone cut is read, stamped and written in the operator's own task, because each further stage would delay a small
    batch. For several cuts, the source first calls `read` from another thread, and waits for it.

    Attributes:
        failure: The error that ended the query, if it came from one of these stages.
    """

    def __init__(
        self, spark: SparkSession, source: SourceSettings, signatures: Signatures | None, *, stamps_partitions: int
    ) -> None:
        self.failure: Exception | None = None
        self._spark, self._stamps_partitions = spark, stamps_partitions
        self._read_cut = partial(read_cut, source, signatures)
        self._write_partitions = partial(write_partitions, source)
        self._cuts: RDD[ReadCut] | None = None
        self._jobs: Broadcast[bytes] | None = None
        self._records: RDD[tuple[_Place, Record]] | None = None
        self._job_group = f"totalorder {source.domain} {id(self):x}"

    def attach(self, writer: DataStreamWriter) -> None:
        """Makes this the sink of a query."""
        for_each_batch(writer, self._spark, self._write)

    def read(self, plans: Sequence[bytes]) -> list[bytes]:
        """Reads each cut in a task, and keeps its events on that executor. Returns the rows for the operator.

        After a failure it returns none, and the trigger raises the error.
        """
        context = self._spark.sparkContext
        try:
            self._release()
            context.setJobGroup(self._job_group, f"read {len(plans)} cuts", interruptOnCancel=True)
            numbered = context.parallelize(list(enumerate(plans)), len(plans))
            self._cuts = numbered.map(self._read_cut).persist(StorageLevel.MEMORY_AND_DISK)
            return self._cuts.map(_row).collect()
        except Exception as error:
            self.failure = error
            return []

    def _write(self, output: DataFrame) -> None:
        """Runs the operator, and returns once Kafka has all records of the trigger."""
        try:
            if self.failure is not None:
                raise self.failure
            if self._cuts is None:
                run(output)
            else:
                self._stamp_and_write(output, self._cuts)
        except Exception as error:
            self.failure = error
            raise _TriggerFailed(explained(error, "the sequencer").what) from None
        finally:
            self._release()

    def close(self) -> None:
        """Cancels the reading tasks of a query that has ended."""
        with suppress(*SESSION_ERRORS):
            self._spark.sparkContext.cancelJobGroup(self._job_group)
            self._release()

    def _stamp_and_write(self, output: DataFrame, cuts: RDD[ReadCut]) -> None:
        (row,) = output.collect()
        assert row[JOBS] is not None, "the operator did not receive the tallies of its trigger"
        self._jobs = self._spark.sparkContext.broadcast(bytes(row[JOBS]))
        writers = min(self._stamps_partitions, cuts.getNumPartitions())
        placed = cuts.mapPartitionsWithIndex(partial(_placed_records, self._jobs))
        self._records = placed.repartitionAndSortWithinPartitions(writers, itemgetter(1))  # by Kafka partition
        self._records.values().foreachPartition(self._write_partitions)

    def _release(self) -> None:
        """Frees what the executors hold. Dynamic allocation keeps them until then, and an idle driver frees nothing."""
        cuts, jobs, records = self._cuts, self._jobs, self._records
        self._cuts = self._jobs = self._records = None
        if records is not None:
            records.cleanShuffleDependencies()
        if cuts is not None:
            cuts.unpersist()
        if jobs is not None:
            jobs.destroy()


def _row(cut: ReadCut) -> bytes:
    return cut.row


def _placed_records(jobs: Broadcast[bytes], number: int, cuts: Iterable[ReadCut]) -> Iterator[tuple[_Place, Record]]:
    (cut,) = cuts
    for at, record in enumerate(stamp_cut(jobs.value, number, cut.events)):
        yield (record.topic, record.partition, number, at), record
