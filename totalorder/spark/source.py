"""The source's interface to Spark. It divides the order into micro-batches and tasks, which are ranges of g."""

import importlib.util
import platform
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pyspark.sql.datasource import DataSource, DataSourceReader, DataSourceStreamReader, InputPartition
from pyspark.sql.types import StructType

from totalorder.errors import EventsLost, SettingsError, StateError
from totalorder.spark.bounds import Bounds, check_reached
from totalorder.spark.options import SourceOptions
from totalorder.spark.task import read_range, schema_of
from totalorder.subscriber.position import Position

if TYPE_CHECKING or importlib.util.find_spec("pyspark.sql.streaming.datasource"):  # from Spark 4.2
    from pyspark.sql.streaming.datasource import ReadAllAvailable, ReadLimit, ReadMaxRows, SupportsTriggerAvailableNow
else:
    SupportsTriggerAvailableNow = object

VERSION = 1
"""The format of the offsets in a query's checkpoint."""
Offset = dict[str, Any]
_PER_TASK = 500_000
_IDLE_S = 0.05
"""Spark would ask an idle source for its offset a hundred times a second."""


class _Shipped:
    """An object that Spark sends to the executors, which may lack this package."""

    def __reduce__(self) -> tuple[Any, ...]:
        def restore(name: str) -> object:  # Spark pickles a local function with its code, so it needs no import.
            try:
                return object.__new__(getattr(importlib.import_module("totalorder.spark.source"), name))
            except ImportError as error:
                raise ImportError(
                    f"A Spark worker cannot import totalorder: {sys.executable} on {platform.node()}: {error}. Install "
                    "the driver's version on every node, or set spark.pyspark.python to a Python that has it"
                ) from None

        return restore, (type(self).__name__,), vars(self)


class OrderSource(_Shipped, DataSource):
    """The format "totalorder"."""

    @classmethod
    def name(cls) -> str:
        return "totalorder"

    def schema(self) -> str:
        return schema_of(has_headers=SourceOptions.parse(self.options, is_stream=False).has_headers)

    def reader(self, schema: StructType) -> "BatchReader":  # noqa: ARG002
        return BatchReader(SourceOptions.parse(self.options, is_stream=False))

    def streamReader(self, schema: StructType) -> "StreamReader":  # noqa: ARG002, N802
        return StreamReader(SourceOptions.parse(self.options, is_stream=True))


class _Ranges(_Shipped):
    def __init__(self, options: SourceOptions) -> None:
        self._options = options

    def _split(self, start: Position, end: Position) -> list[InputPartition]:
        if (size := end - start) < 0:
            raise SettingsError(f"The end {end} is before the start {start}", remedy="Swap them")
        count = max(1, -(-size // _PER_TASK), min(size, self._options.min_partitions))
        cuts = (start.at(start.g + size * number // count) for number in range(count + 1))
        return list(map(InputPartition, pairwise(cuts)))

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return read_range(self._options, *partition.value)


class BatchReader(_Ranges, DataSourceReader):
    """Reads between two points."""

    def partitions(self) -> list[InputPartition]:
        with closing(Bounds(self._options)) as bounds:
            return self._split(bounds.locate(self._options.start), bounds.locate(self._options.end))


class StreamReader(_Ranges, DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads consecutive ranges.

    Spark does not log the initial offset, and "latest" or "earliest" would mean another point after a restart. So the
    initial offset is empty, and each later one has the start of its batch as well as the end.
    """

    _available: Position | None = None
    _end: Offset | None = None
    """The end of the last batch that this process has seen."""

    @cached_property
    def _bounds(self) -> Bounds:
        return Bounds(self._options)

    def initialOffset(self) -> Offset:  # noqa: N802
        return {}

    def getDefaultReadLimit(self) -> "ReadLimit":  # noqa: N802
        return ReadMaxRows(self._options.max_per_trigger)

    def prepareForTriggerAvailableNow(self) -> None:  # noqa: N802
        self._available = self._bounds.newest()

    def latestOffset(self, start: Offset | None = None, limit: "ReadLimit | None" = None) -> Offset:  # noqa: N802
        """Returns the end of the next batch. Spark passes the arguments from version 4.2."""
        start = self._end if start is None else start
        if start is None:
            self._end = self._whole_backlog()
            return self._end
        begin = self._position(start, "end") if start else self._first()
        newest = self._bounds.newest()
        if newest.g or newest.log != begin.log:  # Retention may delete all stamps of an idle domain.
            check_reached(begin, newest)
        end = max(begin.g, (newest if self._available is None else self._available).g)
        if limit is None or not isinstance(limit, ReadAllAvailable):
            end = min(end, begin.g + self._options.max_per_trigger)
        if start and end == begin.g:
            time.sleep(_IDLE_S)
            return start
        self._end = {"v": VERSION, "start": str(begin), "end": str(begin.at(end))}
        return self._end

    def _first(self) -> Position:
        self._bounds.require_stamps()
        return self._bounds.locate(self._options.start)

    def _whole_backlog(self) -> Offset:
        """Plans a batch without knowing the checkpoint. Any end but the newest could lie before the checkpoint's."""
        self._bounds.require_stamps()
        offset: Offset = {"v": VERSION}
        with suppress(EventsLost):  # An expired start time does not matter to a query that has a checkpoint.
            offset["start"] = str(self._bounds.locate(self._options.start))
        return offset | {"end": str(self._bounds.newest())}

    def partitions(self, start: Offset, end: Offset) -> list[InputPartition]:
        last, self._end = self._position(end, "end"), end
        if start:
            return self._split(self._position(start, "end"), last)
        return self._split(self._position(end, "start") if "start" in end else self._first(), last)

    def _position(self, offset: Offset, name: str) -> Position:
        remedy = (
            "Use a new checkpointLocation, or the query that wrote this one. Before Spark 4.2, that query needs you to "
            "delete any file that this start has added to the checkpoint's offsets folder"
        )
        if not isinstance(offset, dict) or offset.get("v") != VERSION or name not in offset:
            raise StateError("The checkpoint belongs to another source or a later release", remedy=remedy)
        if (found := Position.parse(offset[name])).domain != self._options.domain:
            raise StateError(f"The checkpoint belongs to another domain: {found.domain!r}", remedy=remedy)
        return found

    def stop(self) -> None:
        if "_bounds" in vars(self):
            self._bounds.close()
