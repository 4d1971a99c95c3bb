"""Describes the target's tables, and orders them by their foreign keys."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from totalorder.errors import SettingsError

_PLAIN_NAME = re.compile(r"[a-z_][a-z0-9_]*")


@dataclass(frozen=True, kw_only=True)
class Column:
    """A column of the target.

    Attributes:
        kind: PostgreSQL's short name of the type, or of an array's elements, such as "int4" or "timestamptz". Every
            enum is "enum", every built-in range is "range", and a domain has the kind of its base type.
        declared: The type as SQL writes it.
        length: The most characters of a text, or digits of a number, if the type declares them.
        dimensions: The declared dimensions of an array.
        is_flat: Whether a CHECK constraint limits an array to one dimension.
        affinity: SQLite's type affinity: "text", "numeric", "real" or "blob". It is empty for PostgreSQL.
        digits: The digits after the decimal point of a number or a time, if the type declares them.
        cast: The type to which PostgreSQL converts a value's text. It has no length, because a cast would truncate.
        is_computed: Whether the target generates the value, so that it cannot be written.
        is_fixed: Whether the value can be inserted but not updated, as in GENERATED ALWAYS AS IDENTITY.
    """

    name: str
    kind: str
    declared: str = ""
    length: int | None = None
    dimensions: int = 0
    is_flat: bool = False
    affinity: str = ""
    digits: int | None = None
    is_array: bool = False
    has_default: bool = False
    is_domain: bool = False
    has_domain_elements: bool = False
    cast: str = ""
    is_computed: bool = False
    is_fixed: bool = False


@dataclass(frozen=True, kw_only=True)
class ForeignKey:
    """A reference to the table `parent`.

    Attributes:
        columns: Each referring column, with the parent's column that it refers to.
        follows: Whether updating the parent's columns changes this table.
        on_delete: What deleting the parent does to its rows here: "delete", "update", or "" for nothing.
    """

    parent: str
    columns: tuple[tuple[str, str], ...]
    follows: bool
    on_delete: str = ""

    @property
    def parent_columns(self) -> frozenset[str]:
        return frozenset(referred for _, referred in self.columns)


@dataclass(frozen=True, kw_only=True, eq=False)
class Table:
    """A table of the target.

    Attributes:
        name: The source's name for it, such as "public.orders".
        path: The parts of its name in the target, unquoted.
        key: The columns of its primary key, if it has one.
        unique: The sets of columns that are unique at all times. A deferrable key is not among them.
        partly_unique: The columns of each unique index that has a condition or an expression.
        identity: Its replica identity: "default", "full", "index" or "nothing".
        identity_key: The columns of that index.
        partition_of: The table of which it is a partition.
        heirs: The tables that inherit from it and are not partitions.
        version: A text that changes when its columns do.
        triggers: The triggers and rules that would run and that are not marked as meant for a replica.
        is_writable: Whether this user may read and change its rows.
    """

    name: str
    path: tuple[str, ...]
    columns: Mapping[str, Column]
    key: frozenset[str] = frozenset()
    unique: tuple[frozenset[str], ...] = ()
    partly_unique: tuple[frozenset[str], ...] = ()
    identity: str = "default"
    identity_key: frozenset[str] = frozenset()
    partition_of: str | None = None
    heirs: tuple[str, ...] = ()
    version: str = ""
    foreign_keys: tuple[ForeignKey, ...] = ()
    triggers: tuple[str, ...] = ()
    is_partitioned: bool = False
    is_writable: bool = True

    @property
    def sql_name(self) -> str:
        """The source's name for it, quoted where PostgreSQL needs that."""
        parts = self.name.split(".", 1)
        return ".".join(part if _PLAIN_NAME.fullmatch(part) else '"' + part.replace('"', '""') + '"' for part in parts)


class Referrer(NamedTuple):
    """A table and one of its foreign keys. `is_recursive` says whether it has the same root as the parent."""

    table: Table
    link: ForeignKey
    is_recursive: bool

    @property
    def hides_rows(self) -> bool:
        """Whether the ON DELETE action changes a column by which a later delete must find its row."""
        sought = self.table.identity_key or self.table.key or self.table.columns
        return self.link.on_delete == "update" and any(own in sought for own, _ in self.link.columns)


def qualified(name: str) -> str:
    """Returns a table's name with its schema, which is `public` unless the name has one."""
    return name if "." in name else f"public.{name}"


def ancestors(name: str, tables: Mapping[str, Table]) -> Iterator[str]:
    """Yields the tables of which a table is a partition, from its parent outwards."""
    while name in tables and (name := tables[name].partition_of or ""):
        yield name


def with_partitions(names: Iterable[str], tables: Mapping[str, Table]) -> set[str]:
    """Returns the named tables and their partitions at every level."""
    found = set(names)
    while more := {name for name, table in tables.items() if table.partition_of in found} - found:
        found |= more
    return found


def excluded_columns(names: Iterable[str], tables: Mapping[str, Table]) -> dict[str, set[str]]:
    """Returns the columns that --exclude-column names, for every table. Raises SettingsError."""
    found: dict[str, set[str]] = {name: set() for name in tables}
    for given in names:
        owners = [
            (name, whole) for whole in (given, f"public.{given}") for name in tables if whole.startswith(f"{name}.")
        ]
        if not owners:
            raise SettingsError(
                f"--exclude-column {given!r} names no replicated table", remedy="Write SCHEMA.TABLE.COLUMN"
            )
        owner, whole = max(owners)
        column = whole.removeprefix(f"{owner}.")
        if column in tables[owner].key | tables[owner].identity_key:
            raise SettingsError(f"--exclude-column {given!r} names a part of the key", remedy="Exclude the whole table")
        for name in with_partitions([owner], tables):
            found[name].add(column)
    return found


class Dependencies:
    """What the foreign keys among `tables` imply for the order of statements.

    Attributes:
        order: All tables. Outside of cycles, each is after its parents.
        rank: The index of each table in `order`.
        cyclic: The tables that are in a cycle of several tables, or that depend on one.
        parents: The tables that each table refers to.
        referenced: The tables that a foreign key refers to.
        recursive: The tables that refer to themselves.
        leading: The tables in which an update can change other rows, even if it keeps the primary key.
        cascades: For a table and an operation, the tables and operations that the target's cascades may add.
        root: The outermost table of which each table is a partition, or the table itself.
        harmed_by_move: For a table, the referrers that would end wrong if a move of its row were applied as a delete.
    """

    def __init__(self, tables: Mapping[str, Table]) -> None:
        links = [(name, link) for name, table in tables.items() for link in table.foreign_keys if link.parent in tables]
        self.parents: dict[str, set[str]] = {name: set() for name in sorted(tables)}
        for name, link in links:
            self.parents[name].add(link.parent)
        self.referenced = {link.parent for _, link in links}
        self.recursive = {name for name, link in links if name == link.parent}
        self.cascades = _cascades(links)
        self.leading = {
            link.parent
            for _, link in links
            if link.follows and link.parent_columns != (tables[link.parent].identity_key or tables[link.parent].key)
        }
        self.root = {name: [name, *ancestors(name, tables)][-1] for name in tables}
        self.harmed_by_move: dict[str, list[Referrer]] = {}
        for name, link in links:
            # The source's update overwrites what the target's delete has set, if a key finds the row.
            is_corrected = link.follows and link.on_delete == "update" and tables[name].key and name not in self.leading
            if link.on_delete and not is_corrected:
                referrer = Referrer(tables[name], link, self.root[name] == self.root[link.parent])
                self.harmed_by_move.setdefault(link.parent, []).append(referrer)

        waiting = {name: parents - {name} for name, parents in self.parents.items()}
        self.order: list[str] = []
        self.cyclic: set[str] = set()
        while waiting:
            ready = [name for name, parents in waiting.items() if not parents]
            if not ready:
                self.cyclic |= waiting.keys()
                ready = [min(waiting, key=lambda name: len(waiting[name]))]
            self.order += ready
            done = set(ready)
            waiting = {name: parents - done for name, parents in waiting.items() if name not in done}
        self.rank = {name: index for index, name in enumerate(self.order)}


def _cascades(links: Iterable[tuple[str, ForeignKey]]) -> dict[tuple[str, str], set[tuple[str, str]]]:
    effects: dict[tuple[str, str], set[tuple[str, str]]] = defaultdict(set)
    for name, link in links:
        if link.follows:
            effects[link.parent, "update"].add((name, "update"))
        if link.on_delete:
            effects[link.parent, "delete"].add((name, link.on_delete))
    for found in effects.values():
        while more := {further for effect in found for further in effects.get(effect, ())} - found:
            found.update(more)
    return dict(effects)
