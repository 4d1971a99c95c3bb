"""Decides from the target's catalog which of the connector's tables a replica takes, ignores or stops at."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from shlex import quote

from sqlalchemy.exc import DBAPIError

from totalorder.cdc.assembly.choice import Choice, Columns, matches
from totalorder.cdc.errors import RESYNC
from totalorder.cdc.replica.database import choose_tables
from totalorder.cdc.replica.keys import Seen
from totalorder.cdc.replica.tables import Table, ancestors, qualified, with_partitions
from totalorder.cdc.replica.target import Target, message_of
from totalorder.cdc.replica.writer import CannotApply, Writer
from totalorder.common.text import few
from totalorder.errors import SettingsError, StoreUnavailable

_OWN_TABLES = ("*.totalorder_*",)
_MAX_NAMED = 10


class Coverage(Choice):
    """The tables of a replica. It reads the catalog again when the connector names a table that it does not know.

    Args:
        target: A target without an open transaction.
        names: The values of --table. They exclude the target's other tables.
        exclude: The values of --exclude-table.
        exclude_columns: The values of --exclude-column.
        skip: The values of --skip.

    Attributes:
        tables: The tables to replicate, parents first. A partitioned table is there together with its partitions.
        writer: The writer for them.
    """

    def __init__(
        self,
        target: Target,
        names: Sequence[str],
        exclude: Sequence[str],
        exclude_columns: Sequence[str] = (),
        skip: Collection[str] = (),
    ) -> None:
        self._target, self._named, self._exclude_columns = target, list(map(qualified, names)), exclude_columns
        self.excluded = [*map(qualified, exclude), *_OWN_TABLES]
        self._skip = skip
        self._seen: dict[str, Seen] = {}
        self._written: dict[str, Table] = {}
        self.refresh()
        # Any table that the target lacks may be a new partition of a named one.
        follows = not names or any(self._catalog[name].is_partitioned for name in self._named)
        super().__init__([*self.tables, *["*"] * follows], self.excluded)
        self.given = self._named or ["*"]
        self.refuses_copies = False

    def refresh(self) -> None:
        """Read the catalog. Raises SettingsError if a table is not ready, or StoreUnavailable."""
        try:
            self._catalog = {table.name: table for table in self._target.read_tables()}
            self.tables = self._choose()
            self._written |= self.tables  # a waiting transaction may still have rows of a dropped table
            self.writer = Writer(
                self._target, self._written, exclude_columns=self._exclude_columns, seen=self._seen, skip=self._skip
            )
            self._target.connection.rollback()
        except DBAPIError as error:
            raise StoreUnavailable(
                f"Cannot read the target's tables: {message_of(error)}",
                remedy="Correct the cause, and start again. Nothing is lost",
            ) from None

    def _choose(self) -> dict[str, Table]:
        catalog, named = self._catalog, self._named
        if both := [name for name in named if matches(name, self.excluded[: -len(_OWN_TABLES)])]:
            raise SettingsError(f"{both[0]} is both chosen and excluded", remedy="Correct --table or --exclude-table")
        excluded = with_partitions((name for name in catalog if matches(name, self.excluded)), catalog) - set(named)
        # The rows of a parent include those of its excluded partitions.
        partial = {parent for name in excluded for parent in ancestors(name, self._catalog)}
        names = with_partitions(named or catalog, catalog) - excluded - partial
        tables, problems = choose_tables(self._target, sorted(names))
        if tables and not names:
            problems = ["All its tables are excluded. Correct --exclude-table"]
        if problems:
            raise SettingsError("The target is not ready:\n" + "\n".join(f"- {problem}" for problem in problems))
        return tables

    def wants(self, table: str) -> bool:
        """See Choice. It is also true for the tables that `admit` will refuse."""
        if matches(table, self.excluded):
            return False
        if table not in self._catalog and self.wildcards:
            self.refresh()
        if table not in self._catalog:
            return bool(self.wildcards)
        return not self.tables.keys().isdisjoint(with_partitions([table], self._catalog))

    def admit(self, tables: Sequence[str], id: str) -> None:  # noqa: A002
        """See Choice."""
        if not self.tables.keys() >= set(tables):
            self.refresh()
        if unknown := [name for name in tables if name not in self._catalog]:
            flags = " ".join(f"--exclude-table {quote(name)}" for name in unknown[:_MAX_NAMED])
            raise CannotApply(
                f"Cannot apply transaction {id}: the target has no table {few(unknown, _MAX_NAMED)}",
                remedy=f"Create it as in the source and start again, or leave it out with {flags}",
            )
        for name in tables:
            if name not in self.tables and self.wants(name):
                raise CannotApply(
                    f"Cannot apply transaction {id}: it names the partitioned table {name}, of which only some "
                    "partitions are replicated",
                    remedy=f"With publish.via.partition.root, give --table {quote(name)} and exclude none. {RESYNC}",
                )
            if name not in self.tables:
                raise CannotApply(f"The target's table {name} is new and not replicated", remedy="Start again")

    def loaded(self, scanned: Mapping[str, int], streamed: Collection[str]) -> dict[str, int]:
        """See Choice. Rows of partitions were read at every level, and are loaded at the one where they change."""
        if not streamed:
            self.refresh()
        below: dict[str | None, list[str]] = defaultdict(list)
        for name, table in self.tables.items():
            below[table.partition_of if table.partition_of in self.tables else None].append(name)

        def once(name: str, *, is_read: bool) -> dict[str, int]:
            is_read |= name in scanned
            if not self.tables[name].is_partitioned:
                return {name: scanned.get(name, 0)} if is_read else {}
            parts = {leaf: count for part in below[name] for leaf, count in once(part, is_read=is_read).items()}
            is_enough = sum(parts.values()) == scanned.get(name)
            is_enough |= bool(parts) and parts.keys() <= scanned.keys()  # the parent's other rows are excluded or newer
            return {name: scanned[name]} if name in scanned and (name in streamed or not is_enough) else parts

        unknown = {name: count for name, count in scanned.items() if count and name not in self._catalog}
        return unknown | {table: count for name in below[None] for table, count in once(name, is_read=False).items()}

    def absent(self, loaded: Collection[str]) -> list[str]:
        """See Choice."""
        covered = with_partitions(loaded, self.tables)
        return [name for name, table in self.tables.items() if name not in covered and not table.is_partitioned]

    def ordered(self, tables: Collection[str]) -> list[str]:
        """See Choice."""
        return [name for name in {**self.tables, **self._written} if name in tables]

    def rekey(
        self, table: str, op: str, key: Columns, before: Columns, after: Columns
    ) -> tuple[Columns, Columns, Columns]:
        """See Choice."""
        return self.writer.rekey(table, op, key, before, after) if table in self._written else (key, before, after)
