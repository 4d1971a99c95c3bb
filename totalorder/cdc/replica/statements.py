"""Writes the rows of one table, and counts those that it finds."""

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from typing import Any

from totalorder.cdc.changes import Change, Op
from totalorder.cdc.errors import RESYNC
from totalorder.cdc.replica.encoding import Encoder, Mismatch, Schema
from totalorder.cdc.replica.exactness import full_identity, is_unknown, leave_out, may_be_omitted
from totalorder.cdc.replica.keys import doubtful_null, doubtful_nulls, fragile_columns
from totalorder.cdc.replica.merging import Row, changes_key, new_key
from totalorder.cdc.replica.moves import StillReferred
from totalorder.cdc.replica.tables import Referrer, Table
from totalorder.cdc.replica.target import Columns, Target

_LOG = logging.getLogger("totalorder.cdc")
_MAX_ENCODERS = 1_000
REBUILD = f"If the target's rows were changed, correct them and start again. {RESYNC}"

Values = Mapping[str, Any]


class TableWriter:
    """Writes to one table, without its `excluded` columns. The methods raise Mismatch, or the database's error."""

    def __init__(self, target: Target, table: Table, excluded: Collection[str]) -> None:
        self._target, self.table = target, table
        self._unwritten = {*excluded, *(name for name, column in table.columns.items() if column.is_computed)}
        self._written = [column for name, column in table.columns.items() if name not in self._unwritten]
        self._omissible = list(filter(may_be_omitted, self._written))
        self._fixed = {column.name for column in self._written if column.is_fixed}
        self._schema: Schema = None
        self._fragile = fragile_columns(table, excluded)
        self._encoders: dict[Hashable, Encoder] = {}
        self._has_warned = False

    def fragile(self, schema: Schema) -> list[str]:
        """Returns the columns in which the connector may send null for a large value."""
        if schema is not self._schema:
            self._schema, self._fragile = schema, fragile_columns(self.table, self._unwritten, schema)
        return self._fragile

    def write(self, op: Op, rows: Iterable[Row], into: Callable[[Table, Columns], Table] | None = None) -> int:
        """Writes rows with one statement for each set of columns, and returns how many were inserted or found."""
        count = 0
        for group in _by_shape(rows):
            change, names = group[0][0], list(group[0][1])
            key, values, schema = list(change.key or ()), [values for _, values in group], change.schema
            self.check_key(key)
            if op == "insert":
                self._warn_of_defaults(names)
                encoder = self._encoder(self._writable(names, schema), schema)
                table = into(self.table, encoder.columns) if into else self.table
                self._target.insert(table, encoder.columns, encoder.encode(values))
                found = len(group)
            elif op == "delete":
                found = self._target.delete(self.table, *self._encoded(key, schema, values))
            else:
                if not set(key) <= set(names):  # A large key is omitted like any other unchanged value.
                    values = [{**(last.key or {}), **row} for last, row in group]
                found = self._update(names, key, schema, values)
            count += _within_limit(len(group), found, key)
        return count

    def _update(self, names: list[str], key: list[str], schema: Schema, rows: Sequence[Values]) -> int:
        others = [name for name in self._writable(names, schema) if name not in key]
        # A value that cannot be assigned must match. If it differs, the change ends up in `write_one`.
        fixed = [name for name in others if name in self._fixed]
        assigned = [name for name in others if name not in fixed]
        columns, values = self._encoded([*assigned, *key, *fixed], schema, rows)
        if not assigned:
            return self._target.count(self.table, columns, values)
        return self._target.update(self.table, columns[: len(assigned)], columns[len(assigned) :], values)

    def check_key(self, key: Collection[str]) -> None:
        """Checks that the columns of a record's key identify a row of the target."""
        table = self.table
        if key and table.key and set(key) not in (table.key, table.identity_key):
            raise Mismatch(
                f"the source's key is {sorted(key)}, but the target's is {sorted(table.key)}",
                remedy="Give the target's table the source's primary key. If the connector has message.key.columns, "
                f"remove that and take a new snapshot. {RESYNC}",
            )

    def check_nulls(self, column: str, keys: Sequence[Values], schema: Schema) -> None:
        """Checks that none of these rows has a value in `column` that the source may store out of line."""
        matched, values = self._encoded(list(keys[0]), schema, keys)
        if self._target.count(self.table, matched, values, condition=self._target.is_large(self.table.columns[column])):
            raise doubtful_null(self.table, column)

    def check_moves(self, deletes: Iterable[Change], referrers: Sequence[Referrer]) -> None:
        """Raises StillReferred if these deletes would cascade. One without a key must come alone."""
        for group in _by_shape((delete, delete.key or self._old_row(delete)) for delete in deletes):
            first, names = group[0]
            matched, rows = self._encoded(list(names), first.schema, [values for _, values in group])
            for referrer in referrers if matched else ():
                condition = self._target.is_referred_to(referrer)
                if self._target.count(self.table, matched, rows, condition=condition, one_of=None if first.key else ()):
                    raise StillReferred(referrer.table.name)

    def addresses(self, delete: Change, referrer: Referrer | None = None) -> Iterable[Hashable]:
        """Returns the address of a delete's row, or those of the rows of `referrer` that refer to it."""
        values = delete.key or self._old_row(delete)
        matched, rows = self._encoded(list(values), delete.schema, [values])
        return self._target.addresses(self.table, matched, rows, None if delete.key else (), referrer)

    def _old_row(self, change: Change) -> dict[str, Any]:
        return {name: value for name, value in (change.before or {}).items() if name not in self._unwritten}

    def write_one(self, change: Change, *, may_be_cascaded: bool) -> bool:
        """Writes an update or a delete, and returns whether it found the row.

        A new key is one update, because a delete would cascade.
        """
        key, before, schema = change.key, change.before or {}, change.schema
        if not key and not before:
            raise Mismatch(
                f"the {change.op} has neither a key nor the old row", remedy=f"{full_identity(self.table)}. {RESYNC}"
            )
        old = self._old_row(change)
        if not key:
            if may_be_cascaded and change.after and change.after != before:
                self._check_not_cascaded(change)
            return self._change(change, old, one_of=())
        # If the new key is in use, the target's own cascade has already moved the row.
        for each in (new_key(change), key) if may_be_cascaded and changes_key(change) else (key,):
            if before and self._is_shared(each, schema):
                is_found = self._change(change, old | each, one_of=each)
            else:
                for name in doubtful_nulls(self.fragile(schema), before, change.after or {}):
                    self.check_nulls(name, [each], schema)
                is_found = self._change(change, each)
            if is_found:
                return True
        return False

    def _check_not_cascaded(self, update: Change) -> None:
        """Refuses an update without a key if both its old and its new row exist, because a cascade may have made it."""
        for row in (update.before or {}, update.after or {}):
            names = [name for name in row if name not in self._unwritten]
            if not self._target.count(self.table, *self._encoded(names, update.schema, [row]), one_of=()):
                return
        raise Mismatch(
            "the table has no key, so it is unknown whether the target's cascade has already made this update",
            remedy="Give --no-foreign-keys",
        )

    def _is_shared(self, key: Values, schema: Schema) -> bool:
        """Returns whether several rows have a key, as a deferrable one allows inside a transaction."""
        if key.keys() in self.table.unique:
            return False
        return self._target.count(self.table, *self._encoded(list(key), schema, [key])) > 1

    def _change(self, change: Change, old: Values, *, one_of: Collection[str] | None = None) -> bool:
        """Applies a change to the row that has the values `old`."""
        target, table, after, schema = self._target, self.table, change.after, change.schema
        matched, (row,) = self._encoded(list(old), schema, [old])
        if after is None:
            return bool(_within_limit(1, target.delete(table, matched, [row], one_of=one_of), old))
        names = [name for name in self._writable(list(after), schema) if not self._keeps_fixed(name, old, change)]
        if not names:
            return bool(target.count(table, matched, [row], one_of=one_of))
        assigned, (values,) = self._encoded(names, schema, [after])
        return bool(_within_limit(1, target.update(table, assigned, matched, [[*values, *row]], one_of=one_of), old))

    def _keeps_fixed(self, name: str, old: Values, change: Change) -> bool:
        """Returns whether a column is an identity that an update does not change."""
        if name not in self._fixed:
            return False
        value = (change.after or {})[name]
        if name in old:
            return bool(old[name] == value)
        return bool(self._target.count(self.table, *self._encoded([*old, name], change.schema, [{**old, name: value}])))

    def _writable(self, names: list[str], schema: Schema) -> list[str]:
        """Returns the columns to write of a new row that has `names`."""
        for column in self._omissible:
            if column.name not in (schema or names):
                fix = (
                    "Set include.unknown.datatypes=true"
                    if is_unknown(column) and not column.is_array
                    else "Give it another type on both sides"
                )
                raise Mismatch(
                    f"the connector does not send the column {column.name!r}, whose type is {column.declared}",
                    remedy=f"{fix}. {RESYNC}. {leave_out(self.table, column.name)}",
                )
        return [name for name in names if name not in self._unwritten]

    def _warn_of_defaults(self, names: list[str]) -> None:
        if not self._has_warned and (absent := [each.name for each in self._written if each.name not in names]):
            self._has_warned = True
            _LOG.warning("The source does not send %s of %s, so new rows get the default", absent, self.table.name)

    def _encoded(self, names: Sequence[str], schema: Schema, rows: Sequence[Values]) -> tuple[Columns, list[list[Any]]]:
        encoder = self._encoder(names, schema)
        return encoder.columns, encoder.encode(rows)

    def _encoder(self, names: Sequence[str], schema: Schema) -> Encoder:
        key = (id(schema), *names)
        if key not in self._encoders:
            if len(self._encoders) >= _MAX_ENCODERS:
                self._encoders.clear()
            self._encoders[key] = Encoder(self.table, names, schema, as_text=self._target.takes_text)
        return self._encoders[key]


def _by_shape(rows: Iterable[Row]) -> Iterable[list[Row]]:
    """Groups the rows that have the same schema and columns."""
    shapes: dict[Hashable, list[Row]] = defaultdict(list)
    for row in rows:
        shapes[id(row[0].schema), *row[1]].append(row)
    return shapes.values()


def _within_limit(limit: int, found: int, key: Iterable[str]) -> int:
    if found > limit:
        raise Mismatch(f"several rows have one value of the key {list(key)}", remedy=REBUILD)
    return found
