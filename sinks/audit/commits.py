"""Finds where in the order the tables have changed, from the statistics in their Delta logs.

This reads no rows, and it notices every change: a late receipt as well as a row that someone edited by hand.
"""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from totalorder.errors import StateError
from totalorder.jobs.storage.files import FileStore
from totalorder.sinks.audit.window import Boundary
from totalorder.sinks.schema import RETENTION

PLACED_BY = {
    "deliveries": ("g",),
    "batches": ("batch",),
    "subscriptions": ("g",),
    "events": ("g", "batch"),
    "cuts": ("cut",),
}
"""The fields of `Boundary` that place each table's rows. `boundary.crossings` notices changes of the groups."""
_COMMIT = re.compile(r"(\d{20})\.json")


@dataclass(kw_only=True)
class Changes:
    """What has been committed to the tables since some earlier commits."""

    commits: dict[str, tuple[int, str]] = field(default_factory=dict)
    """The version and checksum of each table's last commit."""
    lowest: dict[tuple[str, str], int] = field(default_factory=dict)
    """The lowest changed value by table and column. It is 0 if the change could be anywhere."""

    def spare(self, boundary: Boundary) -> bool:
        """Returns whether all changes lie after the boundary."""
        return all(value > getattr(boundary, column) for (_, column), value in self.lowest.items())


def changes_since(files: FileStore, commits: Mapping[str, tuple[int, str]]) -> Changes:
    """Reads the commits after these. A table whose commit is unknown, expired or replaced counts as all new."""
    changes = Changes()
    for table, columns in PLACED_BY.items():
        version, checksum = commits.get(table, (0, ""))
        # Delta expires its oldest commits first, so no later commit is missing if this one is still there.
        text = _read(files, table, version)
        if text is None or _checksum(text) != checksum:
            names = map(_COMMIT.fullmatch, files.names(f"{table}/_delta_log"))
            version = max((int(name[1]) for name in names if name), default=0)
            text = _read(files, table, version) or ""
            changes.lowest |= {(table, column): 0 for column in columns}
        while later := _read(files, table, version + 1):
            version, text = version + 1, later
            with _reading(table, version):
                changed = list(_changed_files(text))
            for lowest in changed:
                for column in columns:
                    value = lowest.get(column, 0)
                    changes.lowest[table, column] = min(value, changes.lowest.get((table, column), value))
        changes.commits[table] = version, _checksum(text)
    return changes


def _read(files: FileStore, table: str, version: int) -> str | None:
    with _reading(table, version) as name:
        return files.read(name)


@contextmanager
def _reading(table: str, version: int) -> Iterator[str]:
    """Yields the name of a commit's file, and raises StateError if the block cannot read or parse it."""
    name = f"{table}/_delta_log/{version:020d}.json"
    try:
        yield name
    except (ValueError, TypeError, AttributeError, OSError) as error:
        raise StateError(f"Cannot read the Delta commit {name} under the tables' root: {error}") from error


def _checksum(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def _changed_files(commit: str) -> Iterator[Mapping[str, int]]:
    """Yields the lowest values of each file whose rows the commit adds or removes, as far as they are known."""
    actions = [json.loads(line) for line in commit.split("\n") if line.strip()]
    if any(action.get("commitInfo", {}).get("userMetadata") == RETENTION for action in actions):
        return
    for action in actions:
        file = action.get("add") or action.get("remove")
        if file is not None and file.get("dataChange", True):
            stats = json.loads(file.get("stats") or "{}")
            if stats.get("numRecords") != 0:
                yield stats.get("minValues") or {}
