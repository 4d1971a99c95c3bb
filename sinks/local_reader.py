"""Reads local tables without Spark, which needs several seconds of CPU time to open one."""

import glob
import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
from deltalake import DeltaTable
from deltalake.exceptions import DeltaError
from pyarrow.dataset import ParquetReadOptions
from pyarrow.fs import LocalFileSystem, SubTreeFileSystem

from totalorder.sinks import chunking
from totalorder.sinks.decode import SCHEMAS
from totalorder.sinks.delta_files import open_log
from totalorder.sinks.schema import TABLES

SMALL_BYTES = 4_000_000
"""The maximum file size of a small table: a few hundred thousand rows, which Spark can accept in one piece."""
_QUERY_BYTES = 1_000_000_000
"""The maximum file size of a table that `query` scans: about 50 million rows."""
_DUCKDB: dict[str, Any] = {"memory_limit": "256MB", "temp_directory": "", "autoinstall_known_extensions": "false"}
_BATCH_ROWS = 256
_UNREADABLE = (DeltaError, pa.ArrowException, OSError, ValueError)
# Files from older releases have INT96 timestamps, which Arrow reads as nanoseconds by default.
_PARQUET = ParquetReadOptions(coerce_int96_timestamp_unit="us")


def open_local(root: str, name: str) -> Any | None:
    """Returns a table as an Arrow dataset that skips files by their statistics, or None if only Spark can read it."""
    table = open_log(root, name)
    try:
        return None if table is None else _dataset(table, root, name)
    except _UNREADABLE:
        return None


def _dataset(table: DeltaTable, root: str, name: str) -> Any:
    # With deltalake's own file system, Arrow's threads would call into Python for every read.
    files = SubTreeFileSystem(os.path.abspath(f"{root}/{name}"), LocalFileSystem())
    return table.to_pyarrow_dataset(filesystem=files, parquet_read_options=_PARQUET)


def _file_bytes(table: DeltaTable) -> int:
    return pc.sum(pa.table(table.get_add_actions(flatten=True)).column("size_bytes")).as_py() or 0


class TableState(NamedTuple):
    """What a writer needs to know about a table. `number` is its last transaction number, or 0."""

    version: int
    number: int
    properties: Mapping[str, str]
    has_files: bool


def state(root: str, name: str, app_id: str) -> TableState | None:
    """Returns a table's state for the writer `app_id`. None leaves it to Spark."""
    if (table := open_log(root, name)) is None:
        return None
    try:
        number = table.transaction_version(app_id) or 0
        return TableState(table.version(), number, table.metadata().configuration, bool(table.file_uris()))
    except _UNREADABLE:
        return None


def query(root: str, sql: str, names: Sequence[str]) -> pa.Table | None:
    """Runs SQL that has these tables' names in braces. Returns None if one is large, remote or unreadable here."""
    try:
        with duckdb.connect(config=_DUCKDB) as duck:
            duck.execute("SET enable_progress_bar = false")
            for name in names:
                if (table := open_log(root, name)) is None or _file_bytes(table) > _QUERY_BYTES:
                    return None
                dataset = _dataset(table, root, name)
                # Arrow's scanner would read ahead by hundreds of megabytes.
                files = [glob.escape(os.path.abspath(f"{root}/{name}/{file}")) for file in dataset.files]
                rows = duck.read_parquet(files, hive_partitioning=False) if files else duck.from_arrow(dataset)
                rows.create_view(name)
            return duck.sql(sql.format_map({name: name for name in names})).to_arrow_table()
    except (*_UNREADABLE, duckdb.Error):
        return None


def read_near(root: str, name: str, keys: pa.Table, schema: pa.Schema) -> pa.Table | None:
    """Returns the rows within the ranges of the integer columns of `keys`, with the columns of `schema`.

    Returns None if there are more than twice as many rows as keys, or if only Spark can read the table.
    """
    within = pc.scalar(True)
    for field in keys.schema:
        if pa.types.is_integer(field.type):
            ends = pc.min_max(keys.column(field.name))
            within &= (pc.field(field.name) >= ends["min"]) & (pc.field(field.name) <= ends["max"])
    dataset = open_local(root, name)
    try:
        if dataset is None or dataset.count_rows(filter=within) > 2 * len(keys):
            return None
        return dataset.to_table(columns=schema.names, filter=within).cast(schema)
    except _UNREADABLE:
        return None


def read_small(root: str, name: str) -> pa.Table | None:
    """Returns all rows of a table, or None if it is large, remote or unreadable here. Spark then handles it."""
    table = open_log(root, name)
    if table is None:
        return None
    try:
        if _file_bytes(table) > SMALL_BYTES:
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
