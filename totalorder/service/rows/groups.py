"""Rows that are loaded by an index: "those with this value in these columns".

A group is loaded once in a transaction, and then follows the changes in memory. It answers the proofs of keys and the
commonest queries.
"""

import operator
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from decimal import MAX_PREC, Context
from typing import Any, NamedTuple

from totalorder.service.rows.tables import Field, Stored, Table

_EXACT = Context(prec=MAX_PREC)
Numbers = tuple[Any, ...]
"""The number of a group's rows. Then, for each summed column, the number of its values and their sum."""


def is_in(value: Any, listed: Any) -> Any:
    """Like the functions of `operator`, it takes a value or a column."""
    return value.in_(listed) if hasattr(value, "in_") else value in listed


class Condition(NamedTuple):
    """A comparison of a column with a stored value. With None, `eq` and `ne` mean IS NULL and IS NOT NULL."""

    field: Field
    test: Callable[[Any, Any], Any]
    value: Any

    def select(self, rows: Iterable[Stored]) -> list[Stored]:
        """Return the rows for which it is true."""
        name, test, value = self.field.name, self.test, self.value
        if value is None:
            return [row for row in rows if test(row[name], None)]
        return [row for row in rows if (own := row[name]) is not None and test(own, value)]


class Grouping(NamedTuple):
    """Divides the rows that meet all conditions into groups. A group's value has the form of a key.

    Attributes:
        summed: If it is not None, only the totals of each group are loaded, with the sums of these columns.
    """

    table: Table
    fields: tuple[Field, ...]
    conditions: tuple[Condition, ...] = ()
    summed: tuple[Field, ...] | None = None


class Groups(ABC):
    """What a transaction knows of a grouping. It must see every change that the database does not have yet."""

    known: dict[Any, Any]

    def __init__(self, grouping: Grouping) -> None:
        self.grouping = grouping
        self.table = grouping.table
        self.known = {}
        self.value_of = operator.itemgetter(*(field.name for field in grouping.fields))
        self._conditions = grouping.conditions

    def _matches(self, row: Stored) -> bool:
        return all(condition.select([row]) for condition in self._conditions)

    @abstractmethod
    def move(self, key: Any, before: Stored | None, after: Stored | None) -> None:
        """Follow a change of a row."""

    @abstractmethod
    def complete(self, value: Any) -> None:
        """Note that the database has no rows in a group."""

    @abstractmethod
    def note_written(self) -> None:
        """Note that the database has all changes so far."""


class Members(Groups):
    """`known` has the current rows of each loaded group by their keys, or None if the group is too large."""

    def __init__(self, grouping: Grouping) -> None:
        super().__init__(grouping)
        self._joined: defaultdict[Any, dict[Any, Stored]] = defaultdict(dict)
        """The changed rows of the groups that are not loaded."""

    def _rows_of(self, value: Any) -> dict[Any, Stored]:
        rows: dict[Any, Stored] | None = self.known.get(value)
        return self._joined[value] if rows is None else rows

    def move(self, key: Any, before: Stored | None, after: Stored | None) -> None:
        """See Groups."""
        if before is not None:
            self._rows_of(self.value_of(before)).pop(key, None)
        if after is not None and self._matches(after):
            self._rows_of(self.value_of(after))[key] = after

    def complete(self, value: Any, current: Iterable[tuple[Any, Stored | None]] = ()) -> None:
        """Take the current version of each row that the database has in a group."""
        self.known[value] = rows = self._joined.pop(value, {})
        for key, row in current:
            if row is not None and self.value_of(row) == value and self._matches(row):
                rows[key] = row

    def note_written(self) -> None:
        """See Groups."""
        self._joined.clear()


class Totals(Groups):
    """`known` has the Numbers that the database has for each loaded group.

    Attributes:
        counts: By how many rows each group has grown since then. It also has a group that has lost and gained one.
    """

    def __init__(self, grouping: Grouping) -> None:
        super().__init__(grouping)
        self._summed = grouping.summed or ()
        self.empty: Numbers = numbers_of([], self._summed)
        self.counts: dict[Any, int] = {}
        self._sums: dict[Any, Numbers] = {}
        used = (*grouping.fields, *self._summed, *(each.field for each in grouping.conditions))
        self._used_of = operator.itemgetter(*(field.name for field in used))

    def move(self, key: Any, before: Stored | None, after: Stored | None) -> None:  # noqa: ARG002
        """See Groups."""
        if before is not None:
            if after is not None and self._used_of(before) == self._used_of(after):
                return
            self._count(before, -1)
        if after is not None:
            self._count(after, 1)

    def _count(self, row: Stored, sign: int) -> None:
        if self._conditions and not self._matches(row):
            return
        value = self.value_of(row)
        self.counts[value] = self.counts.get(value, 0) + sign
        if self._summed:
            own = numbers_of([row], self._summed)
            self._sums[value] = tuple(map(_add if sign > 0 else _subtract, self._sums.get(value, self.empty), own))

    def complete(self, value: Any) -> None:
        """See Groups."""
        self.known[value] = self.empty

    def current(self, value: Any) -> Numbers:
        """Return the totals of a loaded group."""
        if not self._summed:
            return (self.known[value][0] + self.counts.get(value, 0),)
        return tuple(map(_add, self.known[value], self._sums.get(value, self.empty)))

    def note_written(self) -> None:
        """See Groups."""
        for value in self.counts.keys() & self.known.keys():
            self.known[value] = self.current(value)
        self.counts.clear()
        self._sums.clear()


def numbers_of(rows: Sequence[Stored], summed: Sequence[Field]) -> Numbers:
    """Return the totals of some rows. A column that is not a number is only counted."""
    numbers: list[Any] = [len(rows)]
    for field in summed:
        values = [row[field.name] for row in rows if row[field.name] is not None]
        total = 0
        for value in values if is_number(field) else ():
            total = _add(total, value)
        numbers += len(values), total
    return tuple(numbers)


def is_number(field: Field) -> bool:
    """Return whether a column has exact sums."""
    return field.codec.kind.startswith(("integer", "numeric"))


def _add(first: Any, second: Any) -> Any:
    return first + second if type(first) is type(second) is int else _EXACT.add(first, second)


def _subtract(first: Any, second: Any) -> Any:
    return first - second if type(first) is type(second) is int else _EXACT.subtract(first, second)
