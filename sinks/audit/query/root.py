"""The root of the lineage tables: where each table is, in which order to read them, and what is wrong with it."""

import os
from collections.abc import Collection

from totalorder.errors import RUN_UPGRADE, SettingsError
from totalorder.sinks.schema import TABLES

# The order in which to read the tables while the job writes. A batch is added after its events, so reading events later
# misses none. The valid version of a cut is written before its stamps, so cuts are read last.
READ_ORDER = ("deliveries", "batches", "subscriptions", "sequencing_groups", "events", "cuts")
_ADVICE = "Set --tables to the root that `totalorder lineage` writes to, which has a folder for each table"


def check_root(root: str) -> None:
    """Raises SettingsError if a local directory lacks the tables. Spark checks a URI later."""
    if "://" in root:
        return
    # os.path treats an unreadable path as missing, whereas Path would raise.
    if os.path.isfile(root):
        raise SettingsError(f"--tables: {root} is a file", remedy=_ADVICE)
    if not os.path.isdir(root):
        raise SettingsError(f"--tables: there is no directory {root}", remedy=_ADVICE)
    if os.path.isdir(f"{root}/_delta_log"):
        raise SettingsError(f"--tables: {root} is a single table, not the root directory", remedy=_ADVICE)
    for name in TABLES:
        if not os.path.isdir(f"{root}/{name}/_delta_log"):
            raise no_table(root, name)


def table_path(root: str, name: str) -> str:
    """Returns a table's directory or URI."""
    return f"{root.rstrip('/')}/{name}"


def no_table(root: str, name: str) -> SettingsError:
    """Returns the error for a missing table."""
    remedy = f"{RUN_UPGRADE}. Otherwise: {_ADVICE}" if name == "cuts" else _ADVICE  # The first release had no cuts.
    return SettingsError(f"Delta table not found: {table_path(root, name)}", remedy=remedy)


def check_columns(root: str, name: str, found: Collection[str]) -> None:
    """Raises SettingsError if a table lacks a column."""
    if missing := [column for column in TABLES[name].names if column not in found]:
        raise SettingsError(
            f"Incompatible table: {table_path(root, name)} was written by an earlier version of totalorder and has no "
            f"column {', '.join(missing)}",
            remedy=RUN_UPGRADE,
        )
