"""Reads local tables without Spark, which needs several seconds of CPU time to open one."""

import os
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from deltalake import DeltaTable
from deltalake.exceptions import DeltaError
from pyarrow.dataset import ParquetReadOptions
from pyarrow.fs import LocalFileSystem, SubTreeFileSystem

from totalorder.sinks import chunking
from totalorder.sinks.decode import SCHEMAS
from totalorder.sinks.schema import TABLES

SMALL_BYTES = 4_000_000
"""The maximum file size of a small table: a few hundred thousand rows, which Spark can accept in one piece."""
_BATCH_ROWS = 256
_UNREADABLE = (DeltaError, pa.ArrowException, OSError, ValueError)
# Files from older releases have INT96 timestamps, which Arrow reads as nanoseconds by default.
_PARQUET = ParquetReadOptions(coerce_int96_timestamp_unit="us")


def open_local(root: str, name: str) -> Any | None:
    """Returns a table as an Arrow dataset that skips files by their statistics, or None if only Spark can read it."""
    table = _table(root, name)
    try:
        return None if table is None else _dataset(table, root, name)
    except _UNREADABLE:
        return None


def _dataset(table: DeltaTable, root: str, name: str) -> Any:
    # With deltalake's own file system, Arrow's threads would call into Python for every read.
    files = SubTreeFileSystem(os.path.abspath(f"{root}/{name}"), LocalFileSystem())
    return table.to_pyarrow_dataset(filesystem=files, parquet_read_options=_PARQUET)


def _table(root: str, name: str) -> DeltaTable | None:
    if "://" in root or "%" in root:  # deltalake would read "a%20b" from "a b"
        return None
    try:
        return DeltaTable(f"{root.rstrip('/')}/{name}")
    except _UNREADABLE:
        return None


def read_small(root: str, name: str) -> pa.Table | None:
    """Returns all rows of a table, or None if it is large, remote or unreadable here. Spark then handles it."""
    table = _table(root, name)
    if table is None:
        return None
    try:
        sizes = pa.table(table.get_add_actions(flatten=True)).column("size_bytes")
        if (pc.sum(sizes).as_py() or 0) > SMALL_BYTES:
            return None
        rows = _rows(_dataset(table, root, name))
        if rows is None:
            return None
        for column in TABLES[name].to_add(rows.column_names):
            rows = rows.append_column(column.name, pa.nulls(len(rows)))
        rows = rows.cast(SCHEMAS[name])
        return rows if len(rows) else SCHEMAS[name].empty_table()  # pyspark fails on nested columns without chunks.
    except _UNREADABLE:
        return None


def _rows(dataset: Any) -> pa.Table | None:
    """Returns all rows, or None if they exceed the memory limit. Small files can hold highly compressed values."""
    batches, held = [], 0
    for batch in dataset.to_batches(batch_size=_BATCH_ROWS, batch_readahead=1, fragment_readahead=1):
        held += batch.nbytes
        if held > chunking.AT_ONCE_BYTES:
            return None
        batches.append(batch)
    return pa.Table.from_batches(batches, schema=dataset.schema)
