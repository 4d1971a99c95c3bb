"""Opens the log of a local Delta table and lists its files. It imports neither Spark nor Arrow, to start quickly."""

import os
from typing import NamedTuple

from deltalake import DeltaTable
from deltalake.exceptions import DeltaError

_UNSAFE = frozenset("%[]^|")
"""deltalake would read "a%20b" from "a b", and it panics when it writes to a path with one of the others."""
_HARMLESS_FEATURES = frozenset({"timestampNtz", "v2Checkpoint", "vacuumProtocolCheck"})
"""The reader features of Delta that do not change how rows are read from the files."""


class DataFiles(NamedTuple):
    """One version of a table: the absolute paths of its Parquet files, and its column names."""

    paths: tuple[str, ...]
    columns: tuple[str, ...]


def open_log(root: str, name: str) -> DeltaTable | None:
    """Returns a table's current version, or None if it is remote or unreadable here."""
    if "://" in root or not _UNSAFE.isdisjoint(root + os.path.realpath(root)):
        return None
    try:
        return DeltaTable(f"{root.rstrip('/')}/{name}")
    except DeltaError, OSError, ValueError:
        return None


def data_files(root: str, name: str) -> DataFiles | None:
    """Returns a table's files, or None if they are not simply its rows, as with deletion vectors."""
    if (table := open_log(root, name)) is None:
        return None
    try:
        protocol = table.protocol()
        is_plain = protocol.min_reader_version in (1, 3) and _HARMLESS_FEATURES.issuperset(
            protocol.reader_features or ()
        )
        if not is_plain or table.metadata().partition_columns:
            return None
        paths = table.get_add_actions().column("path").to_pylist()
        columns = tuple(field.name for field in table.schema().fields)
    except DeltaError, OSError, ValueError:
        return None

    if any("%" in path or ":" in path for path in paths):  # Such a path is a URI, as in a shallow clone.
        return None
    folder = os.path.abspath(f"{root}/{name}")
    return DataFiles(tuple(f"{folder}/{path}" for path in paths), columns)
