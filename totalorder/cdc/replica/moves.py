"""Keeps the target's ON DELETE actions away from rows that the source has kept. It has no I/O.

A row that moves to another partition arrives as a delete and an insert, with any writes of triggers between them. The
source runs no ON DELETE action for it. The records of a real delete differ in one way only: its cascade has removed
every referring row before the next insert. So a doubtful delete waits until no row refers to it, and the replica stops
if it cannot wait any longer. Rows that are referred to only by each other, in a cycle, are deleted together.
"""

from collections.abc import Iterable, Iterator, Sequence

from totalorder.cdc.changes import Change
from totalorder.cdc.replica.encoding import Mismatch
from totalorder.cdc.replica.merging import CASCADED, MOVED, Entry, changes_key
from totalorder.cdc.replica.tables import Dependencies

MAX_WAITING = 250_000
"""The most deletes that wait in memory."""


class StillReferred(Mismatch):
    """Rows of the table `child` refer to a row whose delete has the flag MOVED."""

    def __init__(self, child: str) -> None:
        super().__init__(
            f"a row may have moved to another partition, or was deleted with foreign keys off. The source has kept "
            f"the rows of {child} that refer to it, and the target's ON DELETE action would change them",
            remedy="Give --no-foreign-keys",
        )


def with_moves_flagged(
    entries: Iterable[Entry], changes: Iterable[Change], dependencies: Dependencies
) -> Iterator[Entry]:
    """Flags the doubtful deletes of one transaction. `changes` has the same changes, for looking ahead.

    The target need not be partitioned like the source, so a delete and an insert in a plain table may be a move too.
    """
    root = dependencies.root
    last: dict[tuple[str, str], int] = {}
    for at, entry in enumerate(entries):
        transaction, change, flags, doubtful = entry
        if change.op != "delete" or change.table not in dependencies.harmed_by_move:
            yield entry
            continue

        last = last or {(root[each.table], each.op): index for index, each in enumerate(changes)}
        effects = ((root[each.table.name], each.link.on_delete) for each in dependencies.harmed_by_move[change.table])
        has_cascade = flags & CASCADED or any(last.get(effect, 0) > at for effect in effects)
        has_insert = last.get((root[change.table], "insert"), 0) > at
        yield (transaction, change, flags | MOVED, doubtful) if has_insert or not has_cascade else entry


class WaitingDeletes:
    """Deletes of one transaction, whose rows stay in the target until the source's cascade has been applied.

    Attributes:
        entries: The deletes, in their order.
    """

    def __init__(self, dependencies: Dependencies) -> None:
        self._dependencies = dependencies
        self.entries: list[Entry] = []
        self._roots: set[str] = set()
        self._parents: set[str] = set()
        self._effects: set[tuple[str, str]] = set()

    def can_take_all(self, entries: Sequence[Entry]) -> bool:
        """Returns whether changes can wait together. Rows that may refer to each other must be tried separately."""
        transaction, first, _, _ = entries[0]
        if first.table in self._dependencies.recursive | self._dependencies.cyclic:
            return False
        return all(each[2] & MOVED and each[0] == transaction and each[1].table == first.table for each in entries)

    def add(self, entries: Sequence[Entry]) -> None:
        """Takes deletes from one table."""
        dependencies = self._dependencies
        table = entries[0][1].table
        self.entries += entries
        self._roots.add(dependencies.root[table])
        self._parents.update(dependencies.root[parent] for parent in dependencies.parents[table])
        self._effects.update(dependencies.cascades[table, "delete"])

    def first_blocked(self, entries: Sequence[Entry]) -> int | None:
        """Returns the index of the first change that must not overtake the deletes."""
        return next((at for at, entry in enumerate(entries) if self._blocks(entry)), None) if self.entries else None

    def _blocks(self, entry: Entry) -> bool:
        transaction, change, _, _ = entry
        if transaction != self.entries[0][0] or change.op == "truncate" or len(self.entries) >= MAX_WAITING:
            return True

        root = self._dependencies.root[change.table]
        if changes_key(change):
            return root in self._roots or root in self._parents
        if (change.table, change.op) in self._effects:
            return False
        if root in self._roots:
            return change.op != "delete"
        return root in self._parents and change.op == "delete"

    def take(self) -> list[Entry]:
        """Removes the deletes, and returns them with children before their parents, as far as that is known."""
        entries = sorted(self.entries, key=lambda entry: self._dependencies.rank[entry[1].table])
        for each in (self.entries, self._roots, self._parents, self._effects):
            each.clear()
        return entries[::-1]
