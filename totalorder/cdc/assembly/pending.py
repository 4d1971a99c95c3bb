"""What has arrived of a transaction, and whether it is whole."""

from collections import Counter
from collections.abc import Iterator, Mapping

from totalorder.cdc.assembly.rows import (
    ORDER,
    RUN,
    SENT_MS,
    TABLE,
    Row,
    Rows,
    distinct,
    groups,
    in_order,
    max_distinct,
    order_of,
    with_key_change,
)
from totalorder.cdc.assembly.spill import Spill
from totalorder.subscriber.event import Event

_APPEND_SKEW_MS = 5_000
"""With LogAppendTime, a row may get a timestamp this much before that of a BEGIN which was sent before it."""
_RESTART_MS = 200
"""A restart of the connector takes longer, so a row this close to a BEGIN is not from an earlier run."""


class Held(Rows):
    """Something that is not delivered yet, and therefore holds the cursor back.

    Attributes:
        after: The event before its first record, or None at the start.
        first_ms: The timestamp of its first record.
        is_gone: Whether it was merged into a snapshot or replaced by one. It may still be in the queue.
    """

    __slots__ = ("after", "first_ms", "is_gone")

    def __init__(self, after: Event | None, first_ms: int) -> None:
        Rows.__init__(self)
        self.after, self.first_ms, self.is_gone = after, first_ms, False


class Pending(Held):
    """A transaction.

    Attributes:
        previous: The LSN of the commit before it, if a row has it.
        begins: The number of BEGIN records before the first END.
        begun_ms: The timestamp of the last of those.
        expected: The first END's counts for the chosen tables. None before that END.
        commit: The LSN of the commit.
        commit_ms: The time of the commit.
        ended_ms: The timestamp of the first END.
        arrived: The tables of which no row can still be to come, and whose counts cover the rows before a second BEGIN.
        rewrites: Whether it has rewritten a published table, and `skip` does not accept that.
        is_simple: Whether it is whole, in memory and sorted, with one copy of each row and one row per LSN.
    """

    __slots__ = (
        *("begins", "begun_ms", "commit", "commit_ms", "ended_ms", "expected"),
        *("_on_disk", "arrived", "is_simple", "prefix", "previous", "rewrites", "xid"),
    )

    def __init__(self, prefix: str, xid: str, after: Event | None, first_ms: int) -> None:
        self.recent, self.runs = [], ()  # inlined, because this runs for every transaction
        self.after, self.first_ms, self.prefix, self.xid = after, first_ms, prefix, xid
        self.is_gone = self.is_simple = self.rewrites = False
        self.size = self._spilled = self.begins = self.begun_ms = self.commit = self.commit_ms = self.ended_ms = 0
        self.previous: int | None = None
        self.expected: dict[str, int] | None = None
        self.arrived: tuple[str, ...] = ()
        self._on_disk: Mapping[str, int] | None = None

    @property
    def id(self) -> str:
        """See Transaction."""
        return f"{self.prefix}:{self.xid}"

    def check_simple(self) -> bool:
        """Set and return `is_simple`, which holds for nearly all transactions."""
        assert self.expected is not None, "only END has the counts"
        rows = self.recent
        found: dict[str, int] = {}
        if self.begins == 1 and not self.runs and len(rows) == sum(self.expected.values()):
            rows.sort(key=order_of)
            last = None
            for row in rows:
                if row[ORDER] == last:
                    return False
                last, table = row[ORDER], row[TABLE]
                found[table] = found.get(table, 0) + 1
            self.is_simple = found == self.expected
        return self.is_simple

    def _distinct(self, group: list[Row]) -> list[Row]:
        return group if len(group) == 1 else distinct(group, self.ended_ms if self.begins == 1 else -1)

    def copies(self) -> Mapping[str, int]:
        """Return the number of copies per table, without reading the disk."""
        return Counter(row[TABLE] for row in self.recent) + Counter(self._on_disk)

    def spill(self, disk: Spill) -> None:
        """See Rows."""
        if self.recent:
            self._on_disk = self.copies()
            super().spill(disk)

    def count(self) -> Mapping[str, int]:
        """Return the number of distinct rows per table that END's counts cover. It reads all rows.

        After a second BEGIN, END counts only the rows sent since then. The connector sends no row again that Kafka had
        acknowledged, and those precede the second BEGIN in the total order. So no uncounted row can still be to come.
        After another crash, 3.7 may continue the counts from before that BEGIN. See `arrived`.
        """
        rows = (row for group in groups(self) for row in self._distinct(group))
        if self.begins > 1:
            since_ms = self.begun_ms
            runs = {row[RUN] for row in self if row[SENT_MS] >= since_ms - _RESTART_MS} - {None}
            rows = (
                row
                for row in rows
                if row[SENT_MS] >= since_ms - (_APPEND_SKEW_MS if row[RUN] in runs else 0) or row[TABLE] in self.arrived
            )
        return Counter(row[TABLE] for row in rows)

    def bounds(self) -> tuple[Counter[str], Counter[str]]:
        """Return the least and the most distinct rows per table that all copies may stand for. It reads all rows."""
        lower, upper = Counter[str](), Counter[str]()
        for group in groups(self):
            lower.update(row[TABLE] for row in self._distinct(group))
            upper.update(max_distinct(group))
        return lower, upper

    def ordered(self) -> Iterator[Row]:
        """Yield the rows to deliver."""
        for group in groups(self):
            if len(group) == 1:
                yield group[0]
            else:
                yield from with_key_change(in_order(group, self._distinct(group)))
