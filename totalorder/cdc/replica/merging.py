"""Merges consecutive changes into few statements with the same result. It has no I/O.

A row that changes several times is written once, with its last values. Parents are written before their children and
deleted after them, so a cascade in the target reaches only rows that the source's cascade reached too. A change whose
effect depends on the exact order ends the run of merged changes.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from totalorder.cdc.changes import Change, Op
from totalorder.cdc.replica.tables import Dependencies

MAX_CHANGES = 5_000
MAX_CHARS = 8_000_000
"""A run of merged changes ends at either limit. The second counts text and binary values."""

Entry = tuple[str, Change, int, Sequence[str]]
"""The id of a transaction, one of its changes, flags, and the columns whose null may stand for an unchanged value."""
CASCADED, REKEYED, SHARED = 1, 2, 4
"""Flags: the target's cascade may have made the change; its key is not the table's; other rows may have its key."""
MOVED = 8
"""The flag of a delete that may not have cascaded in the source, such as the first half of a move."""
Row = tuple[Change, Mapping[str, Any]]
"""The last change of a row, and the values to write or, for a delete, the key."""


class Unmerged(NamedTuple):
    """One change, or consecutive truncates. Those need one statement, because their tables may refer to each other."""

    entries: list[Entry]


class Merged:
    """The net effect of consecutive changes."""

    def __init__(self, dependencies: Dependencies) -> None:
        self.entries: list[Entry] = []
        self.doubtful: dict[tuple[str, str, int], list[Change]] = defaultdict(list)
        """The updates with a doubtful null that would replace a stored value, by table, column and schema."""
        self.moved: dict[str, list[Change]] = defaultdict(list)
        """The deletes with the flag MOVED, by table."""
        self._dependencies = dependencies
        self._chars = 0
        self._rows: dict[str, tuple[dict[Hashable, Row], ...]] = defaultdict(lambda: ({}, {}, {}))
        """The inserted, updated and deleted rows of each table, by key."""

    def add(self, entry: Entry) -> bool:
        """Merges the next change. Returns False, and changes nothing, if it cannot be merged with the earlier ones."""
        change = entry[1]
        if len(self.entries) >= MAX_CHANGES or self._chars >= MAX_CHARS:
            return False
        inserted, updated, deleted = self._rows[change.table]
        key = identity(change.key) if change.key else len(self.entries)
        if entry[2] & SHARED and (key in inserted or key in updated or key in deleted):
            return False
        if change.op == "delete":
            if key in deleted and key not in inserted:
                return False
            if inserted.pop(key, None) is None:
                updated.pop(key, None)
                deleted[key] = change, change.key or {}
                if entry[2] & MOVED:
                    self.moved[change.table].append(change)
        elif change.op == "update":
            rows = inserted if key in inserted else updated
            if (rows is updated and key in deleted) or (entry[3] and not self._note_doubts(entry, rows.get(key))):
                return False
            after = change.after or {}
            # An update omits the large values that it did not change.
            rows[key] = change, {**rows[key][1], **after} if key in rows else after
        elif key in inserted or key in updated or (key in deleted and change.table in self._dependencies.referenced):
            return False
        else:
            inserted[key] = change, change.after or {}
        if change.after:
            self._chars += size_of(change.after)
        self.entries.append(entry)
        return True

    def _note_doubts(self, entry: Entry, earlier: Row | None) -> bool:
        """Returns False if a doubtful null follows a value that is not stored yet."""
        change, values = entry[1], {} if earlier is None else earlier[1]
        if any(values.get(name) is not None for name in entry[3]):
            return False
        for name in entry[3]:
            if name not in values:
                self.doubtful[change.table, name, id(change.schema)].append(change)
        return True

    def statements(self) -> Iterator[tuple[str, Op, Mapping[Hashable, Row]]]:
        """Yields the rows to write for each table and operation, in the order in which to write them."""
        dependencies, last = self._dependencies, []
        for table in sorted(self._rows, key=dependencies.rank.__getitem__):
            inserted, updated, deleted = self._rows[table]
            # Deletes and updates come first where they can, because they may free a unique value.
            steps: list[tuple[Op, Mapping[Hashable, Row]]] = [("update", updated), ("insert", inserted)]
            if table in dependencies.recursive:
                steps.reverse()
            if table not in dependencies.referenced:
                steps.insert(0, ("delete", deleted))
            elif deleted:
                last.append((table, deleted))
            yield from ((table, op, rows) for op, rows in steps if rows)
        for table, deleted in reversed(last):
            yield table, "delete", deleted


def steps_of(entries: Iterable[Entry], dependencies: Dependencies) -> Iterator[Merged | Unmerged]:
    """Divides changes into steps. Carrying out the steps in order has the effect of the changes."""
    merged, truncates = Merged(dependencies), list[Entry]()
    for entry in entries:
        change = entry[1]
        if truncates and change.op != "truncate":
            yield Unmerged(truncates)
            truncates = []
        can_merge = not entry[2] & REKEYED and _can_merge(change, dependencies)
        if can_merge and merged.add(entry):
            continue
        if merged.entries:
            yield merged
            merged = Merged(dependencies)
        if can_merge:
            merged.add(entry)
        elif change.op == "truncate":
            truncates.append(entry)
        else:
            yield Unmerged([entry])
    if truncates:
        yield Unmerged(truncates)
    if merged.entries:
        yield merged


def _can_merge(change: Change, dependencies: Dependencies) -> bool:
    if change.op == "update":
        return bool(change.key) and change.table not in dependencies.leading and not changes_key(change)
    return bool(change.key) if change.op == "delete" else change.op != "truncate"


def changes_key(change: Change) -> bool:
    """Returns whether an update gives its row a new primary key."""
    key, after = change.key or {}, change.after or {}
    return not key.items() <= after.items() and new_key(change) != key


def new_key(change: Change) -> dict[str, Any]:
    """Returns the primary key that a row has after an update."""
    return {name: (change.after or {}).get(name, value) for name, value in (change.key or {}).items()}


def halves(entries: list[Entry]) -> tuple[list[Entry], list[Entry]]:
    """Divides two or more changes near the middle, and between transactions if there are several."""
    between = [at for at in range(1, len(entries)) if entries[at][0] != entries[at - 1][0]]
    middle = len(entries) // 2
    at = min(between, key=lambda at: abs(at - middle), default=middle)
    return entries[:at], entries[at:]


def identity(key: Mapping[str, Any]) -> Hashable:
    """Returns a hashable form of a key. A number of variable scale, for example, is a dict."""
    values = tuple(key.values())
    try:
        hash(values)
    except TypeError:
        return repr(values)
    return values


def size_of(row: Mapping[str, Any]) -> int:
    """Returns the total length of a row's text, binary and array values."""
    size = 0
    for value in row.values():
        if type(value) in (str, bytes, list):
            size += len(value)
    return size
