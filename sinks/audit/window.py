"""Windows: the rows between two batch boundaries, with a summary of what came before (docs/adr/0050-audit-windows.md).

Incremental audits, `--from` and `--until`, and audits of tables whose start has been deleted all run the same SQL on a
window. The view `baseline` supplies the earlier facts that the SQL needs, such as each topic's last number.
"""

import operator
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import reduce
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # Arrow is imported on first use, because most queries do without it and it loads slowly.
    import pyarrow as pa
    import pyarrow.compute as pc

_TEXTS = ("kind", "topic", "kafka_topic", "topic_id", "subscriber", "nonce", "service", "other")
_NUMBERS = ("offset", "n", "g", "batch", "cut", "generation", "delivery_index", "stretch", "granted_g")
_REPLICA_NUMBERS = ("unsummed_g", "drift")
BASELINE_TYPES = (
    dict.fromkeys(_TEXTS, "STRING")
    | dict.fromkeys((*_NUMBERS, *_REPLICA_NUMBERS), "BIGINT")
    | {"partition": "INT", "incarnation": "INT", "began_late": "BOOLEAN"}
)
"""The columns of a baseline. Each kind of row uses a few of them (`boundary.SUMMARIES`)."""
LASTING = ("granted", "ended", "retired", "skipped")
"""The kinds of `subscriptions` rows that affect later positions, and therefore belong to every window."""
_OPERATORS = {">": operator.gt, ">=": operator.ge, "<=": operator.le, "=": operator.eq}
Comparison = tuple[str, str, int | str]


@dataclass(frozen=True, kw_only=True, order=True)
class Boundary:
    """The end of a batch: its number, its last position and its cut. All are 0 for the start of the tables."""

    batch: int = 0
    g: int = 0
    cut: int = 0


def baseline_of(rows: Iterable[Mapping[str, Any]]) -> "pa.Table":
    """Returns a baseline with these rows. Missing columns are null."""
    import pyarrow as pa

    types = {"STRING": pa.string(), "BIGINT": pa.int64(), "INT": pa.int32(), "BOOLEAN": pa.bool_()}
    schema = pa.schema({name: types[kind] for name, kind in BASELINE_TYPES.items()})
    return pa.Table.from_pylist(list(rows), schema=schema)


@dataclass(frozen=True, kw_only=True, eq=False)
class Window:
    """The batches after `after` up to and including `until`, with their events, cuts, responses and deliveries.

    A window also has the `batches` rows of `after` itself, as the predecessors of its first batch.
    """

    after: Boundary = Boundary()
    until: Boundary | None = None
    facts: "pa.Table | None" = None
    """The baseline, or None for an empty one."""

    @property
    def baseline(self) -> "pa.Table":
        """The summary of the rows before the window."""
        return baseline_of([]) if self.facts is None else self.facts

    @classmethod
    def bare(cls, after: Boundary, until: Boundary | None, *, began_late: bool) -> "Window":
        """Returns a window without a summary of earlier rows. Its rows are compared only with each other."""
        start = {"kind": "bare start", "batch": after.batch, "g": after.g, "began_late": began_late}
        return cls(after=after, until=until, facts=baseline_of([start]))

    def where(self, table: str) -> str | None:
        """Returns the SQL condition for a table's rows in the window, or None for all rows."""
        clauses = (" OR ".join(f"{name} {sign} {value!r}" for name, sign, value in any_) for any_ in self._all(table))
        return " AND ".join(f"({clause})" for clause in clauses) or None

    def filter(self, table: str) -> "pc.Expression | None":
        """Returns the same condition as an Arrow expression."""
        import pyarrow.compute as pc

        clauses = [
            reduce(operator.or_, (_OPERATORS[sign](pc.field(name), value) for name, sign, value in any_))
            for any_ in self._all(table)
        ]
        return reduce(operator.and_, clauses) if clauses else None

    def _all(self, table: str) -> list[list[Comparison]]:
        """Returns lists of comparisons. A row is in the window if it satisfies one of each list."""
        after, until = self.after, self.until
        lower: dict[str, list[Comparison]] = {
            "events": [("g", ">", after.g), ("batch", ">", after.batch)],
            "batches": [("batch", ">=", after.batch)],
            "cuts": [("cut", ">", after.cut)],
            "subscriptions": [("g", ">", after.g), *(("kind", "=", kind) for kind in LASTING)],
            "deliveries": [("g", ">", after.g)],
        }
        found = [lower[table]] if after.batch and table in lower else []
        # Later responses stay, because a new grant decides whether deliveries after an expiry were allowed.
        column = {"events": "batch", "batches": "batch", "cuts": "cut", "deliveries": "g"}.get(table)
        if until is not None and column is not None:
            found.append([(column, "<=", getattr(until, column))])
        return found


WHOLE = Window()
"""The window of all rows."""
