"""Turns rows into the positional values of a statement. It has no I/O."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from totalorder.cdc.errors import RESYNC
from totalorder.cdc.replica.exactness import arrives_as_null, leave_out
from totalorder.cdc.replica.tables import Column, Table
from totalorder.cdc.replica.values import FAILURES, Altered, OnlyNulls, UnknownEncoding, converter
from totalorder.errors import Error

Schema = Mapping[str, Mapping[str, Any]] | None


class Mismatch(Error):
    """A change does not fit the target. The writer adds the table and the transaction to the message."""


def lossy_null(table: Table, column: Column) -> Mismatch:
    """Returns the error for a null that may stand for any value of the column."""
    return Mismatch(
        f"the connector sends null for some values of the column {column.name!r}, whose type is {column.declared}",
        remedy=f"Give it another type on both sides. {RESYNC}. {leave_out(table, column.name)}",
    )


def _only_nulls(table: Table, column: Column) -> Mismatch:
    remedy = f"If the column has arrays of several dimensions, change its type to jsonb on both sides. {RESYNC}"
    if column.is_array and not column.affinity:
        constraint = f'ALTER TABLE {table.sql_name} ADD CHECK (array_ndims("{column.name}") = 1)'
        remedy = f"If the source accepts it, run {constraint} there and in the target, and start again. {remedy}"
    return Mismatch(
        f"an array in the column {column.name!r} has only nulls, which the connector also sends for an array of "
        "several dimensions",
        remedy=f"{remedy}. {leave_out(table, column.name)}",
    )


class Encoder:
    """Converts the named values of rows that have one table and one schema.

    Attributes:
        columns: The target's column for each name.
    """

    def __init__(self, table: Table, names: Sequence[str], schema: Schema, *, as_text: bool) -> None:
        if missing := [name for name in names if name not in table.columns]:
            raise Mismatch(
                f"the target lacks the column {', '.join(map(repr, missing))}",
                remedy=f"Add it to the target's table, and start again. {leave_out(table, missing[0])}",
            )
        self._names, self._schema = names, schema  # The reference keeps the schema's id, a cache key, in use.
        self.columns = [table.columns[name] for name in names]
        self._table = table
        self._lossy = [at for at, column in enumerate(self.columns) if arrives_as_null(column)]
        converters = [converter(column, (schema or {}).get(column.name), as_text=as_text) for column in self.columns]
        self._converters = [(at, convert) for at, convert in enumerate(converters) if convert is not None]

    def encode(self, rows: Iterable[Mapping[str, Any]]) -> list[list[Any]]:
        """Returns the values of each row. Raises Mismatch if one cannot be converted exactly."""
        names = self._names
        encoded = [[row[name] for name in names] for row in rows]
        for at in self._lossy:
            if any(values[at] is None for values in encoded):
                raise lossy_null(self._table, self.columns[at])
        for at, convert in self._converters:
            try:
                for values in encoded:
                    if (value := values[at]) is not None:
                        values[at] = convert(value)
            except OnlyNulls:
                raise _only_nulls(self._table, self.columns[at]) from None
            except Altered:
                column = self.columns[at]
                fix = "Declare the column as text" if column.affinity else "Give the column the source's type"
                needs = f". A number in a text column needs the converter's schemas. {RESYNC}"
                raise Mismatch(
                    f"the column {column.name!r} of type {column.declared} would alter a value",
                    remedy=f"{fix}, and start again{needs if column.affinity and self._schema is None else ''}",
                ) from None
            except (UnknownEncoding, *FAILURES) as error:
                remedy = (
                    "Give the column the source's type, and run `totalorder cdc check --connector FILE`. A corrected "
                    f"connector setting applies only to new records. {RESYNC}"
                )
                raise Mismatch(
                    f"unknown encoding in the column {names[at]!r}, whose value is of type {type(value).__name__}",
                    remedy=f"{error if isinstance(error, UnknownEncoding) else remedy}. "
                    f"{leave_out(self._table, names[at])}",
                ) from None
        return encoded
