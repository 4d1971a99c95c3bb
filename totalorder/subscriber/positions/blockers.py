"""Names the PostgreSQL sessions that keep a subscriber waiting, such as those of a suspended process."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

_Execute = Callable[[str, Mapping[str, object]], tuple[int, Sequence[Sequence[Any]]]]
_SESSIONS = """
SELECT pid, usename, application_name, COALESCE(host(client_addr), 'a local socket'), state FROM pg_stat_activity
WHERE datname = current_database() AND
"""
_OWNS_ROW = "backend_xid IN (SELECT xmax FROM {} WHERE domain = :domain AND subscriber = :id)"
_BLOCKS_OTHERS = """
state = 'idle in transaction' AND state_change < now() - interval '1 second' AND pid IN (
    SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND usename = session_user
)
"""


def row_owners(execute: _Execute, tables: Iterable[str], values: Mapping[str, object]) -> str:
    """Describe the sessions that have locked an id's rows in the tables, with the remedy. Empty if there are none."""
    return _describe(execute, " OR ".join(map(_OWNS_ROW.format, tables)), values)


def idle_blockers(execute: _Execute) -> str:
    """Describe likewise the idle sessions for which any session of this database user waits."""
    return _describe(execute, _BLOCKS_OTHERS, {})


def _describe(execute: _Execute, condition: str, values: Mapping[str, object]) -> str:
    rows = execute(f"{_SESSIONS} ({condition}) ORDER BY pid", values)[1]
    if not rows:
        return ""
    sessions = ", ".join(
        f"{pid} (user {user}, application {application!r}, from {address}, {state})"
        for pid, user, application, address, state in rows
    )
    calls = ", ".join(f"pg_terminate_backend({row[0]})" for row in rows)
    return (
        f"Blocking PostgreSQL sessions: {sessions}. If their process is suspended or unreachable, end it or run: "
        f"SELECT {calls}. Set idle_in_transaction_session_timeout to end such sessions automatically"
    )
