"""The source's interface to Spark: offsets and partitions on the driver's machine, and reading in the workers.

Spark pickles the reader and sends it to the workers, so the coordinator is created only when Spark first requests an
offset. At query start, Spark loads this module in four processes, one after another. Two of them need neither the
coordinator nor the reading code, so both are imported lazily.
"""

import gc
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.datasource import DataSource, InputPartition
from pyspark.sql.datasource_internal import _SimpleStreamReaderWrapper
from pyspark.sql.types import StructType

from totalorder.errors import StateError
from totalorder.jobs.reading.chunk import encode
from totalorder.jobs.spark.log_forwarding import log_through_java
from totalorder.jobs.spark.worker_errors import for_the_driver
from totalorder.streaming.checkpoint.mailbox import SourceMailbox
from totalorder.streaming.checkpoint.offset_log import BatchEnd
from totalorder.streaming.source.batches import CHUNK
from totalorder.streaming.source.rows import encode_plan
from totalorder.streaming.source.settings import SourceSettings

if TYPE_CHECKING:
    from totalorder.streaming.source.coordinator import SourceCoordinator

FORMAT = "totalorder_cuts"
_OPTION = "secret.settings"
"""The option can contain passwords. Spark redacts options with "secret" in their name from plans and logs."""
_IDLE_WAIT_S = 0.25
"""How long an offset request blocks when idle. Spark polls again immediately, and each poll costs JVM time."""
_SWITCH_S = 0.0002
"""How long the sampler waits for the GIL, after each of its system calls, while a batch is planned or read."""


def read(spark: SparkSession, settings: SourceSettings) -> DataFrame:
    """Returns the domain's records as a stream with one chunk per row."""
    spark.dataSource.register(CutSource)
    return spark.readStream.format(FORMAT).option(_OPTION, settings.encode()).load()


class CutSource(DataSource):
    """A streaming data source that reads Kafka records by totalorder's cuts and slices."""

    @classmethod
    def name(cls) -> str:
        return FORMAT

    def schema(self) -> str:
        return f"{CHUNK} binary"

    def streamReader(self, schema: StructType) -> "CutReader":  # noqa: ARG002, N802
        return CutReader(SourceSettings.decode(self.options[_OPTION]))


class TaskPartition(InputPartition):
    """The source's only partition. Its task gets these rows if Spark has lost those of `getCache`."""

    def __init__(self, rows: list[bytes]) -> None:
        self.rows = rows


class CutReader(_SimpleStreamReaderWrapper):
    """The stream reader. It delegates planning to `SourceCoordinator` and reading to the `reading` package.

    Only subclasses of this wrapper can supply rows that were already read on the driver, which saves a Python worker
    for the source. pyspark does not request metrics from such readers.
    """

    simple_reader: Any = None
    """pyspark inspects the reader that its wrapper class wraps. This class wraps none."""

    def __init__(self, settings: SourceSettings) -> None:
        self._settings = settings
        self._made: SourceCoordinator | None = None
        self._is_first_trigger = True
        self._rows: list[bytes] = []
        self._initial: dict[str, Any] | None = None
        self._start: dict[str, Any] | None = None
        self._end: dict[str, Any] | None = None
        """The offsets of the batch that was planned last."""
        self._prepared: tuple[BatchEnd, BatchEnd] | None = None
        """The start and end of the trigger that `_rows` and `_plan_rows` belong to."""
        self._plan_rows: list[bytes] = []
        self._recent: deque[tuple[dict[str, Any], BatchEnd]] = deque(maxlen=3)

    def initialOffset(self) -> dict[str, Any]:  # noqa: N802
        """Returns the start offsets of the domain."""
        with for_the_driver():
            self._initial = self._initial or self._coordinator().beginning().encode()
            return self._initial

    def latestOffset(self, *_: object) -> dict[str, Any]:  # noqa: N802
        """Plans the next trigger. Only Spark 4.2 and later pass its start, so the reader remembers the last end."""
        start = self._end or SourceMailbox(self._settings.folder).logged_end() or self.initialOffset()
        self._start, self._end = start, self._end_after(start)
        return self._end

    def _end_after(self, start: dict[str, Any]) -> dict[str, Any]:
        """Returns the end of the next batch, or `start` itself if there is nothing to read."""
        with for_the_driver():
            coordinator = self._coordinator()
            is_first, self._is_first_trigger = self._is_first_trigger, False
            wait_s = 0.0 if is_first else _IDLE_WAIT_S
            if not is_first:
                coordinator.report_first_trigger_over()
            begin = self._decoded(start)
            mailbox = SourceMailbox(self._settings.folder)
            if mailbox.stop_requested.exists() or (is_first and coordinator.is_beginning(begin)):
                return start
            limit = mailbox.limit(self._settings.max_events)
            end = coordinator.end_after(begin, limit, wait_s)
            if end is begin:
                return start
            self._recent.append((content := end.encode(), end))
            return content

    def _decoded(self, content: dict[str, Any]) -> BatchEnd:
        """Decodes an offset, unless it is a recent one. Spark passes each several times."""
        for known, end in self._recent:
            if known == content:
                return end
        self._recent.append((content, end := BatchEnd.decode(content, "the offset in Spark's log")))
        return end

    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> list[InputPartition]:
        """Returns the task of a trigger that is already in Spark's log. Its cuts are in Kafka when this returns."""
        with for_the_driver():
            self._is_first_trigger = False
            begins, ends = self._decoded(start), self._decoded(end)
            if begins != ends and self._start is not None and begins != self._decoded(self._start):
                raise StateError(
                    f"Spark and the source disagree about where cut {ends.cut} starts",
                    remedy="Make sure that no job of an older release uses the checkpoint, or report this as a bug",
                )
            if (begins, ends) != self._prepared:
                self._prepare(begins, ends)
                self._prepared = begins, ends
            return [TaskPartition(self._plan_rows)] if self._rows else []

    def _prepare(self, begin: BatchEnd, end: BatchEnd) -> None:
        """Sets the trigger's rows: the tallies of several cuts, the chunks of a prefetched one, or else its plan."""
        mailbox = SourceMailbox(self._settings.folder)
        mailbox.await_permit(end.cut)
        plans = self._coordinator().plans(begin, end)
        if len(plans) > 1:
            self._plan_rows, self._rows = [], mailbox.read_on_executors(end.cut, list(map(encode_plan, plans)))
        else:
            self._plan_rows = [encode_plan(plan) for plan in plans if plan.ranges]
            chunks = self._coordinator().read_ahead(plans[0]) if self._plan_rows else None
            self._rows = list(map(encode, chunks or ())) or self._plan_rows
        if self._prepared is None and (seed := mailbox.seed()) is not None:
            self._rows = [seed, *self._rows]

    def getCache(self, start: dict[str, Any], end: dict[str, Any]) -> Iterator[Any] | None:  # noqa: ARG002, N802
        """Returns the task's rows, or None if there is no task. Spark calls this after `partitions`."""
        return _batches(self._rows) if self._rows else None

    def commit(self, end: dict[str, Any]) -> None:
        """Does nothing, because the source keeps no state for finished batches."""

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Returns the task's own rows. This runs in a worker."""
        assert isinstance(partition, TaskPartition)
        return _batches(partition.rows)

    def stop(self) -> None:
        """Closes the coordinator, if this process has one."""
        if self._made is not None:
            self._made.close()

    def _coordinator(self) -> "SourceCoordinator":
        if self._made is None:
            from totalorder.streaming.source.coordinator import SourceCoordinator

            log_through_java()
            _shorten_pauses()
            self._made = SourceCoordinator(self._settings)
        return self._made


def _shorten_pauses() -> None:
    """Tunes the source's own process for its sampler, whose every pause delays live subscribers."""
    sys.setswitchinterval(_SWITCH_S)
    gc.freeze()  # A full collection would otherwise scan all imported objects.
    gc.set_threshold(50_000, 20, 100)  # A batch's objects then rarely start one.


def _batches(rows: Iterable[bytes]) -> Iterator[pa.RecordBatch]:
    """Wraps each row in its own Arrow batch, because a row can be large."""
    return (pa.RecordBatch.from_arrays([pa.array([row], pa.binary())], names=[CHUNK]) for row in rows)
