"""Guesses which rows a batch needs from its payloads. A wrong guess costs only time.

A key is usually a field of the payload. When a handler misses a row, this module looks for such a field. Later batches
load that field's values at once, and then need no dry runs.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter, call, itemgetter
from typing import Any, NamedTuple

from totalorder.service.rows.columns import Unfit
from totalorder.service.rows.loaded import Lookup, Rows
from totalorder.service.rows.tables import Field, Table
from totalorder.service.rows.workspace import Workspace

_MAX_GUESSES = 16
"""For one topic. It bounds the rows that a field which matched by chance can make a batch load."""
_MAX_FIELDS = 100
ByTopic = Iterable[tuple[str, Sequence[object]]]
"""Payloads with their topic. No list is empty."""


class _Guess(NamedTuple):
    """The payload's field for each column of a key, or of a group's value."""

    table: Table
    fields: tuple[Field, ...]
    names: tuple[str, ...]


class Prefetcher:
    """It lasts as long as the worker.

    Attributes:
        trusts_json: Whether the JSON has had the keys as the payloads do, without an alias or a conversion.
    """

    def __init__(self) -> None:
        self._guesses: defaultdict[str, list[_Guess]] = defaultdict(list)
        self.trusts_json = True

    def learn(self, topic: str, payload: object, lookup: Lookup, key: Any) -> bool:
        """Note that the handler of this payload needed a key or a group. Returns whether that has given a new guess."""
        guesses, values, fields = self._guesses[topic], _fields_of(payload), key_fields_of(lookup)
        if len(guesses) >= _MAX_GUESSES or len(values) > _MAX_FIELDS:
            return False

        parts = (key,) if len(fields) == 1 else key
        matches = [
            [name for name, value in values.items() if type(value) is type(part) and value == part] for part in parts
        ]
        is_by_chance = (len(names) > 1 and type(part) is int for names, part in zip(matches, parts, strict=True))
        if not all(matches) or any(is_by_chance):
            return False

        guess = _Guess(lookup.table, fields, tuple(names[0] for names in matches))
        if is_new := guess not in guesses:
            guesses.append(guess)
        return is_new

    def load(self, workspace: Workspace, payloads: ByTopic, needed: Mapping[Rows, list[Any]]) -> None:
        """Load the rows whose primary keys some payloads probably need, together with the `needed` ones."""
        tables = {it.table for own in self._guesses.values() for it in own if it.fields == it.table.key_fields}
        keys: dict[Rows, list[Any]] = {rows: [] for rows in workspace.by_name.values() if rows.table in tables}
        for part in payloads if keys else ():
            for rows, own in keys.items():
                own += self.keys_for(rows, [part])
        workspace.preload_batch(keys, needed)

    def keys_for(self, lookup: Lookup, payloads: ByTopic) -> list[Any]:
        """Return the keys or the values of groups that some payloads probably need."""
        wanted = lookup.table, key_fields_of(lookup)
        is_plain_key = isinstance(lookup, Rows) and lookup.table.key_type is not None
        keys: list[Any] = []
        for topic, own in payloads:
            for table, fields, names in self._guesses[topic]:
                if (table, fields) == wanted:
                    columns = [_column(own, name) for name in names]
                    keys += _keys(table, columns[0]) if is_plain_key else _converted(fields, columns)
        return keys


def key_fields_of(lookup: Lookup) -> tuple[Field, ...]:
    """Return the columns by which rows or groups are loaded."""
    return lookup.table.key_fields if isinstance(lookup, Rows) else lookup.grouping.fields


def _fields_of(payload: object) -> Mapping[str, Any]:
    if isinstance(payload, dict):
        return payload
    names = getattr(payload, "__struct_fields__", None) or getattr(payload, "__dataclass_fields__", None)
    return {name: getattr(payload, name) for name in names} if names else getattr(payload, "__dict__", {})


def _column(payloads: Sequence[Any], name: str) -> list[Any]:
    try:
        return list(map(itemgetter(name) if type(payloads[0]) is dict else attrgetter(name), payloads))
    except AttributeError, LookupError, TypeError:  # a payload is malformed, or lacks an optional field
        return [_field(payload, name) for payload in payloads]


def _field(payload: object, name: Any) -> Any:
    """A dict's key need not be a text."""
    if isinstance(payload, dict):
        return payload.get(name)
    return getattr(payload, name, None) if isinstance(name, str) else None


def _keys(table: Table, keys: list[Any]) -> list[Any]:
    """The loader checks such keys together."""
    key_type = table.key_type
    return keys if set(map(type, keys)) == {key_type} else [key for key in keys if type(key) is key_type]


def _converted(fields: Sequence[Field], columns: Sequence[Sequence[object]]) -> list[Any]:
    stores = [field.codec.store for field in fields]
    keys = []
    for parts in zip(*columns, strict=True):
        try:
            key = tuple(map(call, stores, parts))
        except Unfit:
            continue
        if None not in key:
            keys.append(key[0] if len(key) == 1 else key)
    return keys
