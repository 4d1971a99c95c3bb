"""Generates the two functions that convert a table's rows after each event, as `dataclasses` generates `__init__`.

A loop over the columns, with a call for each value, took a third of a payment's time.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

from totalorder.service.rows.columns import Convert

Stored = dict[str, Any]
"""The stored values of a row, by attribute. Nothing changes such a dictionary: a change makes a new one."""

_STORED = """
def stored(values):
    row = {{}}
{columns}
    return row
"""
_STORE_COLUMN = """
    value = values.get({name!r})
    row[{name!r}] = value if {as_is} else store_{index}(value)
"""
_CHANGED = """
def changed(before, values):
    row = before
{columns}
    return row
"""
_CHANGE_COLUMN = """
    if (value := values.get({name!r})) is not before[{name!r}]:
        if not ({as_is}):
            value = store_{index}(value)
        if value != before[{name!r}]:
            if {is_key}:
                refuse_key()
            if row is before:
                row = before.copy()
            row[{name!r}] = value
"""


class ColumnRule(NamedTuple):
    """See Codec for `store` and `as_is`."""

    name: str
    is_key: bool
    store: Convert
    as_is: str


class Converters(NamedTuple):
    """Both take a row's attributes, and raise the errors of `store`."""

    stored: Callable[[Mapping[str, Any]], Stored]
    """Returns the stored form of a new row."""
    changed: Callable[[Stored, Mapping[str, Any]], Stored]
    """Takes an existing row's stored form first. Returns the new one, or the same object if nothing has changed."""


def generate(columns: Sequence[ColumnRule], refuse_key: Callable[[], NoReturn]) -> Converters:
    """Return a table's converters. `refuse_key` is called if an existing row's key has changed."""
    names: dict[str, Any] = {f"store_{index}": column.store for index, column in enumerate(columns)}
    names["refuse_key"] = refuse_key

    for function, step in ((_STORED, _STORE_COLUMN), (_CHANGED, _CHANGE_COLUMN)):
        steps = "".join(step.format(index=index, **column._asdict()) for index, column in enumerate(columns))
        exec(function.format(columns=steps), names)  # noqa: S102 - attribute names are quoted, and the rest is ours
    return Converters(names["stored"], names["changed"])
