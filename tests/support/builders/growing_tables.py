"""Lineage tables that grow between audits: in memory with a minimal Delta log, or as real local Delta tables."""

import contextlib
import json
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pyarrow as pa
from builders.audit_tables import TableRow, World
from deltalake import write_deltalake
from sim.embedded_auditor import EmbeddedAuditor

from totalorder.sinks.audit.auditor import Auditor
from totalorder.sinks.audit.commits import PLACED_BY
from totalorder.sinks.audit.evidence import Evidence
from totalorder.sinks.audit.window import Window
from totalorder.sinks.decode import SCHEMAS


def no_spark() -> None:
    raise AssertionError("Spark was started")


def through(world: World, batch: int, *, receipts_lag: int = 0) -> World:
    """Return the tables as they were after a batch. Receipts are `receipts_lag` positions behind."""
    g = max((row["g"] for row in world["batches"] if row["batch"] <= batch), default=0)
    arrived: dict[str, Callable[[TableRow], bool]] = {
        "cuts": lambda row: row["cut"] <= batch,
        "deliveries": lambda row: row["g"] <= g - receipts_lag,
        "sequencing_groups": lambda row: row["valid_from_g"] <= g,
    }
    tables = {
        name: list(filter(arrived.get(name, lambda row: row["batch"] <= batch), rows))
        for name, rows in world.tables.items()
    }
    tables["sequencing_groups"] = [
        row | {"valid_to_g": None} if (row["valid_to_g"] or 0) > g else row for row in tables["sequencing_groups"]
    ]
    return World(tables)


def without(world: World, table: str, late: Callable[[TableRow], bool]) -> World:
    """Return the tables without the rows of one table that have not arrived yet."""
    return World(world.tables | {table: [row for row in world[table] if not late(row)]})


class MemoryFiles(dict[str, str]):
    """A `FileStore`."""

    read, write = dict.get, dict.__setitem__

    def remove(self, name: str) -> None:
        del self[name]

    def names(self, folder: str) -> list[str]:
        return sorted(name.removeprefix(f"{folder}/") for name in self if name.startswith(f"{folder}/"))


class MemoryEvidence(Evidence):
    """Tables in memory. `windows` has the start of each window that was opened. Patch `proofs.append` to use it."""

    def __init__(self) -> None:
        super().__init__("memory", no_spark)
        self.files = MemoryFiles()
        self.tables = {name: schema.empty_table() for name, schema in SCHEMAS.items()}
        self.windows: list[int] = []
        self._rows: dict[str, set[str]] = {name: set() for name in SCHEMAS}
        for name in PLACED_BY:
            self.files[f"{name}/_delta_log/{0:020d}.json"] = "{}"

    def grow(self, world: World) -> None:
        """Commit the rows that are new."""
        self.tables = world.arrow()
        for name, columns in PLACED_BY.items():
            if new := [row for row in world[name] if repr(row) not in self._rows[name]]:
                self._rows[name] |= set(map(repr, new))
                stats = {"minValues": {column: min(row[column] for row in new) for column in columns}}
                version = len(self.files.names(f"{name}/_delta_log"))
                self.files[f"{name}/_delta_log/{version:020d}.json"] = json.dumps({"add": {"stats": json.dumps(stats)}})

    @contextlib.contextmanager
    def open(self, window: Window, sql: Iterable[str] | None = None) -> Iterator[Auditor]:
        self.windows.append(window.after.batch)
        rows = {
            name: table if (wanted := window.filter(name)) is None else table.filter(wanted)
            for name, table in self.tables.items()
        }
        with EmbeddedAuditor(rows, sql=sql, window=window, threads=1) as auditor:
            yield auditor


class DeltaTables:
    """Real Delta tables in a directory, written without Spark."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._rows: dict[str, set[str]] = {}

    def grow(self, world: World) -> None:
        """Append the rows that are new. The groups are replaced."""
        for name, schema in SCHEMAS.items():
            known = set() if name == "sequencing_groups" else self._rows.get(name, set())
            new = [row for row in world[name] if repr(row) not in known]
            if new or name not in self._rows:
                mode = "overwrite" if name == "sequencing_groups" else "append"
                write_deltalake(self.root / name, pa.Table.from_pylist(new, schema=schema), mode=mode)
            self._rows[name] = known | set(map(repr, new))
