"""Describes the target's tables, and orders them by their foreign keys."""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Column:
    """A column of the target.

    Attributes:
        kind: PostgreSQL's short name of the type, or of an array's elements, such as "int4" or "timestamptz". Every
            enum is "enum", every range is "range", and a domain has the kind of its base type.
        digits: The digits after the decimal point of a number or a time, if the type declares them.
        cast: The type to which PostgreSQL converts a value's text. It has no length, because a cast would truncate.
        is_computed: Whether the target generates the value, so that it cannot be written.
        is_fixed: Whether the value can be inserted but not updated, as in GENERATED ALWAYS AS IDENTITY.
    """

    name: str
    kind: str
    digits: int | None = None
    is_array: bool = False
    cast: str = ""
    is_computed: bool = False
    is_fixed: bool = False


@dataclass(frozen=True, kw_only=True)
class ForeignKey:
    """A reference to the table `parent`. `follows` says whether updating the parent's columns changes this table."""

    parent: str
    parent_columns: frozenset[str]
    follows: bool


@dataclass(frozen=True, kw_only=True, eq=False)
class Table:
    """A table of the target.

    Attributes:
        name: The source's name for it, such as "public.orders".
        path: The parts of its name in the target, unquoted.
        key: The columns of its primary key, if it has one.
        triggers: The triggers that would run and that are not marked as meant for a replica.
        is_writable: Whether this user may read and change its rows.
    """

    name: str
    path: tuple[str, ...]
    columns: Mapping[str, Column]
    key: frozenset[str] = frozenset()
    foreign_keys: tuple[ForeignKey, ...] = ()
    triggers: tuple[str, ...] = ()
    is_partitioned: bool = False
    is_writable: bool = True


class Dependencies:
    """What the foreign keys among `tables` imply for the order of statements.

    Attributes:
        order: All tables. Outside of cycles, each is after its parents.
        rank: The index of each table in `order`.
        cyclic: The tables that are in a cycle of several tables, or that depend on one.
        referenced: The tables that a foreign key refers to.
        recursive: The tables that refer to themselves.
        following: The tables whose rows the target changes when a parent is updated.
        leading: The tables in which an update can change other rows, even if it keeps the primary key.
    """

    def __init__(self, tables: Mapping[str, Table]) -> None:
        links = [(name, link) for name, table in tables.items() for link in table.foreign_keys if link.parent in tables]
        self.referenced = {link.parent for _, link in links}
        self.recursive = {name for name, link in links if name == link.parent}
        self.following = {name for name, link in links if link.follows}
        self.leading = {
            link.parent for _, link in links if link.follows and link.parent_columns != tables[link.parent].key
        }
        waiting: dict[str, set[str]] = {name: set() for name in sorted(tables)}
        for name, link in links:
            waiting[name] |= {link.parent} - {name}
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
