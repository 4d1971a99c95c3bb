"""Applies --table, --exclude-table and --exclude-column to a database's tables. It has no I/O."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from totalorder.cdc.assembly.choice import matches
from totalorder.cdc.replica.tables import Table, with_partitions
from totalorder.common.text import did_you_mean
from totalorder.errors import SettingsError

_OWN = "totalorder_"


@dataclass(frozen=True, kw_only=True)
class Selection:
    """The values of the three flags. The schema `public` may be left out."""

    tables: Collection[str] = ()
    excluded_tables: Collection[str] = ()
    excluded_columns: Collection[str] = ()

    @property
    def listed(self) -> list[str]:
        """The values of --table, with their schemas."""
        return list(map(_qualified, self.tables))

    def choose(self, known: Mapping[str, Table]) -> set[str]:
        """Returns the chosen tables, with their partitions. Raises SettingsError if a listed one is not known."""
        for name in self.listed:
            if name not in known:
                raise SettingsError(f"There is no table {name}", remedy=f"{did_you_mean(name, known)}Correct --table")
        wanted = self.listed or [name for name, table in known.items() if not table.path[-1].startswith(_OWN)]
        return with_partitions(wanted, known) - with_partitions(filter(self.excludes, known), known)

    def excludes(self, table: str) -> bool:
        """Returns whether --exclude-table matches a table's own name."""
        return matches(table, map(_qualified, self.excluded_tables))

    def columns_left_out(self, table: str, known: Mapping[str, Table]) -> set[str]:
        """Returns the columns that are excluded from a table, or from one of which it is a partition."""
        parts = (name.rpartition(".") for name in self.excluded_columns)
        return {column for owner, _, column in parts if table in with_partitions([_qualified(owner)], known)}


def _qualified(name: str) -> str:
    return name if "." in name or name.startswith("*") else f"public.{name}"
