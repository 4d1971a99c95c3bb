"""Pairs the source's tables with the replica's, and finds the tables and columns that one side lacks. It has no I/O."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from totalorder.cdc.replica.tables import Table, with_partitions
from totalorder.cdc.source.selection import Selection
from totalorder.errors import SettingsError


@dataclass(frozen=True, kw_only=True)
class Pair:
    """Two tables that should have the same rows. The first `key_length` of their common `columns` are the key."""

    source: Table
    replica: Table
    columns: tuple[str, ...]
    key_length: int


class Plan:
    """The comparisons that cover each chosen row once. Raises SettingsError if there is nothing to compare.

    Attributes:
        pairs: The tables to compare. A partitioned table is compared whole if possible, so its layouts may differ.
        differences: A description of each table and column that is on one side only.
        published: The source's tables under whose names the changes of the pairs may be published.
    """

    def __init__(self, source: Mapping[str, Table], replica: Mapping[str, Table], selection: Selection) -> None:
        self.pairs: list[Pair] = []
        self.differences: list[str] = []
        below = {
            name: with_partitions([name], source) - {name} if table.is_partitioned else set()
            for name, table in source.items()
        }
        left = selection.choose({**replica, **source})
        self.published = [name for name in source if name in left or below[name] & left]
        for name in sorted(left & source.keys(), key=lambda name: (-len(below[name]), name)):
            table, copy = source[name], replica.get(name)
            if name not in left:
                continue
            left.remove(name)
            if copy and below[name] <= left and (copy.is_partitioned or not below[name] & replica.keys()):
                left -= below[name] | (with_partitions([name], replica) - source.keys())
                self._add(table, copy, selection.columns_left_out(name, source))
            elif not table.is_partitioned:
                self._lacks("replica", name)
        for name in sorted(left):
            self._lacks("source", name)
        if not (self.pairs or self.differences):
            raise SettingsError("There is no table to compare", remedy="Check --source, --table and --exclude-table")

    def _lacks(self, side: str, name: str) -> None:
        self.differences.append(f"The {side} has no table {name}. If that is intended, give --exclude-table {name}")

    def _add(self, table: Table, copy: Table, excluded: Collection[str]) -> None:
        common = []
        for column in {**table.columns, **copy.columns}:
            name = f"{table.name}.{column}"
            if column in excluded:
                continue
            if column in table.columns and column in copy.columns:
                common.append(column)
            else:
                self.differences.append(
                    f"The {'replica' if column in table.columns else 'source'} has no column {name}. "
                    f"If that is intended, give --exclude-column {name}"
                )
        key = table.key if table.key.issubset(common) else frozenset()
        columns = tuple(sorted(common, key=lambda column: column not in key))
        self.pairs.append(Pair(source=table, replica=copy, columns=columns, key_length=len(key)))
