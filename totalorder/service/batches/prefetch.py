"""Guesses which rows a batch needs from its payloads. A wrong guess costs only time.

A key is usually a field of the payload. When a handler misses a row, this module looks for such a field. Later batches
load that field's values at once, and then need no dry runs.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter, itemgetter
from typing import Any

from totalorder.errors import Error
from totalorder.service.rows.tables import Table
from totalorder.service.rows.workspace import Workspace

_MAX_GUESSES = 8
"""For one topic. It bounds the rows that a field which matched by chance can make a batch load."""
_MAX_FIELDS = 100
Guess = tuple[Table, tuple[str, ...]]
"""A table, and the payload's field for each column of its key."""


class Prefetcher:
    """It lasts as long as the worker."""

    def __init__(self) -> None:
        self._guesses: defaultdict[str, list[Guess]] = defaultdict(list)

    def learn(self, topic: str, payload: object, table: Table, key: Any) -> bool:
        """Note that the handler of this payload needed a key. Returns whether that has given a new guess."""
        guesses, fields = self._guesses[topic], _fields_of(payload)
        if len(guesses) >= _MAX_GUESSES or len(fields) > _MAX_FIELDS:
            return False

        parts = (key,) if table.key_name else key
        matches = [
            [name for name, value in fields.items() if type(value) is type(part) and value == part] for part in parts
        ]
        if any(len(names) != 1 for names in matches):
            return False

        guess = table, tuple(names[0] for names in matches)
        if is_new := guess not in guesses:
            guesses.append(guess)
        return is_new

    def load(self, workspace: Workspace, payloads: Mapping[str, Sequence[object]]) -> None:
        """Load the rows that the payloads of each topic probably need."""
        keys: defaultdict[Table, list[Any]] = defaultdict(list)
        for topic, own in payloads.items():
            for table, names in self._guesses[topic] if own else ():
                keys[table] += _keys(table, names, own)

        for table, wanted in keys.items():
            workspace.preload(workspace.by_table[table], wanted)


def _fields_of(payload: object) -> Mapping[str, Any]:
    if isinstance(payload, dict):
        return payload
    names = getattr(payload, "__struct_fields__", None) or getattr(payload, "__dataclass_fields__", None)
    return {name: getattr(payload, name) for name in names} if names else getattr(payload, "__dict__", {})


def _column(payloads: Sequence[Any], name: str) -> list[Any]:
    try:
        return list(map(itemgetter(name) if type(payloads[0]) is dict else attrgetter(name), payloads))
    except (AttributeError, LookupError, TypeError):  # a payload is malformed, or lacks an optional field
        return [_field(payload, name) for payload in payloads]


def _field(payload: object, name: Any) -> Any:
    """A dict's key need not be a text."""
    if isinstance(payload, dict):
        return payload.get(name)
    return getattr(payload, name, None) if isinstance(name, str) else None


def _keys(table: Table, names: Sequence[str], payloads: Sequence[object]) -> list[Any]:
    columns = [_column(payloads, name) for name in names]
    if (key_type := table.key_type) is not None:
        keys = columns[0]
        return keys if set(map(type, keys)) == {key_type} else [key for key in keys if type(key) is key_type]
    return list(_converted(table, columns[0] if table.key_name else list(zip(*columns, strict=True))))


def _converted(table: Table, given: Sequence[object]) -> Iterator[Any]:
    for each in given:
        with suppress(Error):
            if (key := table.key_from(each)) is not None:
                yield key
