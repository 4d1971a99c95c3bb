"""The driver's part in a trigger: it runs the stages around the operator, and writes the result to Kafka (ADR 113)."""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from py4j.protocol import Py4JError
from pyspark import RDD, Broadcast, StorageLevel
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import DataType

from totalorder.jobs.spark.worker_errors import explained
from totalorder.sequencer.wire.signing import Signatures
from totalorder.streaming.query.java_sink import KafkaSink
from totalorder.streaming.query.partition_keys import partition_keys
from totalorder.streaming.query.stages import KAFKA_COLUMNS, ReadCut, read_cut, stamp_cut
from totalorder.streaming.source.settings import SourceSettings

_WRITER, _SEQUENCE = "writer", "sequence"
_ROUTED = KAFKA_COLUMNS | {_WRITER: "int", _SEQUENCE: "bigint"}
_SCHEMA = ", ".join(f"`{name}` {kind}" for name, kind in _ROUTED.items())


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
        self,
        spark: SparkSession,
        source: SourceSettings,
        signatures: Signatures | None,
        *,
        stamps_partitions: int,
        options: Mapping[str, str],
    ) -> None:
        self.failure: Exception | None = None
        self._spark, self._stamps_partitions, self._kafka = spark, stamps_partitions, KafkaSink(spark, options)
        self._read_cut = partial(read_cut, source, signatures)
        self._cuts: RDD[ReadCut] | None = None
        self._jobs: Broadcast[bytes] | None = None
        self._job_group = f"totalorder {source.domain} {id(self):x}"

    def read(self, plans: Sequence[bytes]) -> list[bytes]:
        """Reads each cut in a task, and keeps its events on that executor. Returns the rows for the operator.

        After a failure it returns none, and `write` raises the error.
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

    def write(self, output: DataFrame) -> None:
        """Runs the operator, and returns once Kafka has all records of the trigger."""
        try:
            if self.failure is not None:
                raise self.failure
            self._kafka.write(output if self._cuts is None else self._stamped(output, self._cuts))
        except Exception as error:
            self.failure = error
            raise _TriggerFailed(explained(error, "the sequencer").what) from None
        finally:
            self._release()

    def close(self) -> None:
        """Cancels the reading tasks of a query that has ended."""
        with suppress(Py4JError, PySparkException, AttributeError, OSError):  # Spark may have stopped.
            self._spark.sparkContext.cancelJobGroup(self._job_group)
            self._release()

    def _stamped(self, output: DataFrame, cuts: RDD[ReadCut]) -> DataFrame:
        """Returns the records of all cuts. Those of a Kafka partition are in one task, in order."""
        rows = output.collect()
        assert [row["topic"] for row in rows] == [None], "the operator did not receive the tallies of its trigger"
        self._jobs = self._spark.sparkContext.broadcast(bytes(rows[0]["value"]))
        keys = partition_keys(min(self._stamps_partitions, cuts.getNumPartitions()))
        routed = cuts.mapPartitionsWithIndex(partial(_routed_records, self._jobs, keys))
        # The public method would make the job's session the active one.
        records = self._spark._create_dataframe(routed, DataType.fromDDL(_SCHEMA), None, verifySchema=False)
        return records.repartition(len(keys), _WRITER).sortWithinPartitions(_SEQUENCE)

    def _release(self) -> None:
        cuts, jobs, self._cuts, self._jobs = self._cuts, self._jobs, None, None
        if cuts is not None:
            cuts.unpersist()
        if jobs is not None:
            jobs.destroy()


def _row(cut: ReadCut) -> bytes:
    return cut.row


def _routed_records(
    jobs: Broadcast[bytes], keys: Sequence[int], number: int, cuts: Iterable[ReadCut]
) -> Iterator[tuple[object, ...]]:
    """Yields a cut's records with the key of their writing task and their place in the trigger."""
    (cut,) = cuts
    for at, record in enumerate(stamp_cut(jobs.value, number, cut.events)):
        yield (*record, keys[record[1] % len(keys)], number << 32 | at)
