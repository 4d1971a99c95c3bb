"""The values that an application receives: Transaction and Change."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

Op = Literal["insert", "update", "delete", "truncate"]


class Change(NamedTuple):
    """One change of a table. Values have Debezium's encoding, as the JSON parser or the deserializer returns them.

    Attributes:
        table: The schema and name of the table, such as "public.orders".
        op: "insert", "update", "delete" or "truncate".
        key: The row's primary key. If an update changes the key, this is the old one and `after` has the new one. It is
            None for a truncate and for a table without a key.
        before: The old row, as far as the table's replica identity records it. It is None for an insert or a truncate,
            and may be None for an update.
        after: The new row, or None for a delete or a truncate. An update omits large values that did not change.
        schema: Kafka Connect's schema of each column, such as `{"type": "int32", "name": "io.debezium.time.Date"}`.
            Only JSON records with schemas have one.
    """

    table: str
    op: Op
    key: dict[str, Any] | None
    before: dict[str, Any] | None
    after: dict[str, Any] | None
    schema: Mapping[str, Mapping[str, Any]] | None = None


@dataclass(slots=True, eq=False)  # not frozen, which would double the cost of creating one
class Transaction:
    """All changes that one source transaction made to the chosen tables, or a snapshot of those tables.

    Attributes:
        id: The connector's topic prefix and PostgreSQL's transaction id, such as "shop:7421", or "shop:snapshot".
        prefix: The connector's topic prefix.
        lsn: The log sequence number of the commit. For a snapshot it is that of the last transaction which the snapshot
            is known to include, or 0.
        timestamp_ms: The time of the commit by the source's clock, or the end of the snapshot by the connector's.
        changes: The changes in the order in which they were made. It can be iterated repeatedly, and reads a large
            transaction from disk. A snapshot first truncates its tables and then inserts their rows, table by table.
        is_snapshot: Whether this is a snapshot.
    """

    id: str
    prefix: str
    lsn: int
    timestamp_ms: int
    changes: Iterable[Change] = field(repr=False)
    is_snapshot: bool = False
    _point: Any = field(default=None, init=False, repr=False)
