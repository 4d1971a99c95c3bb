"""The tables that a service keeps beside the application's (docs/reference/formats.md)."""

from typing import Any

from sqlalchemy import BigInteger, Column, Index, LargeBinary, String
from sqlalchemy.orm import declarative_base

from totalorder.service.rows.tables import Table
from totalorder.service.rows.workspace import Workspace

MAX_ID_CHARS = 200
MAX_TIMER_CHARS = 500
_MAX_CHUNK_BYTES = (1 << 24) - 1
"""It makes MariaDB choose a type that holds more than 64 kB."""

CLOCK = "request_clock_ms"
LAST_ID = "last_id"
DIGEST = "digest"
RULES = "rules"
LAST_TIMER = "last_timer"
LAST_OUTPUT = "last_output"
FIRST_OUTPUT_MS = "first_output_ms"
OUTPUT_CHECKSUM = "output_checksum"
"""The names of the counters."""


class OwnTables:
    """A service has `timers` only with an own topic, and `outbox` only with outputs.

    Attributes:
        all: Those that this service uses.
        compared: Those of them that are equal on all replicas, except for the counter DIGEST.
        counter_names: The counters that this service uses.
    """

    def __init__(self, service: str, dialect: str, *, has_timers: bool = False, has_outbox: bool = False) -> None:
        base = declarative_base()
        prefix = f"totalorder_{service.replace('-', '_')}"

        def table(name: str, /, *indexes: Index, **columns: Column[Any]) -> Table:
            members = {"__tablename__": f"{prefix}_{name}", "__table_args__": indexes, **columns}
            return Table(type(name.title(), (base,), members), dialect)

        self.requests = table(
            "requests",
            id=Column(String(MAX_ID_CHARS), primary_key=True),
            digest=Column(String(32), nullable=False),
            expires_ms=Column(BigInteger, nullable=False, index=True),
            rejection=Column(String(100)),
            result=Column(LargeBinary, nullable=False),
        )
        self.counters = table(
            "counters",
            name=Column(String(100), primary_key=True),
            value=Column(BigInteger, nullable=False),
        )
        self.timers = table(
            "timers",
            Index(f"ix_{prefix}_timers_due", "due_ms", "number"),
            id=Column(String(MAX_TIMER_CHARS), primary_key=True),
            due_ms=Column(BigInteger, nullable=False),
            number=Column(BigInteger, nullable=False),
        )
        self.outbox = table(
            "outbox",
            last_number=Column(BigInteger, primary_key=True, autoincrement=False),
            first_number=Column(BigInteger, nullable=False),
            checksum=Column(BigInteger, nullable=False),
            records=Column(LargeBinary(_MAX_CHUNK_BYTES), nullable=False),
        )

        self.compared = [self.requests, self.counters, *([self.timers] if has_timers else [])]
        self.all = [*self.compared, *([self.outbox] if has_outbox else [])]
        self.counter_names = [CLOCK, LAST_ID, DIGEST, RULES]
        if has_timers:
            self.counter_names.append(LAST_TIMER)
        if has_outbox:
            self.counter_names += [LAST_OUTPUT, FIRST_OUTPUT_MS, OUTPUT_CHECKSUM]


class Counters:
    """The counters of one transaction, which one statement loads. A handler's State changes LAST_ID, as a row."""

    def __init__(self, workspace: Workspace, own: OwnTables) -> None:
        self._workspace = workspace
        self._rows = workspace.by_model[own.counters.model]
        workspace.load(self._rows, own.counter_names)
        self._stored = {name: row["value"] if (row := self._rows.known[name]) else 0 for name in own.counter_names}
        self.values: dict[str, int] = self._stored.copy()

    def put(self) -> None:
        """Give the changed values to the workspace, which writes them."""
        changed = {name: value for name, value in self.values.items() if value != self._stored[name]}
        self._workspace.load(self._rows, changed)  # a trigger may have made it forget them
        for name, value in changed.items():
            self._workspace.put(self._rows, name, {"name": name, "value": value})
