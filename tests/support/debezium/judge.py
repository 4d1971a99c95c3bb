"""Reads a database's true commits from PostgreSQL's `test_decoding`, and compares a replica's states with them."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from totalorder.demo.cdc.postgres import Postgres

_COLUMN = re.compile(r"""(\w+)"?\[.+?\]:('[^']*(?:''[^']*)*'|\S+)""")
_UNCHANGED = "unchanged-toast-datum"


class Written(NamedTuple):
    """One change. `old` and `new` have the values as `test_decoding` prints them, and may be empty."""

    table: str
    op: str
    old: dict[str, str]
    new: dict[str, str]


def start_recording(postgres: Postgres, database: str) -> None:
    postgres.sql(database, f"SELECT pg_create_logical_replication_slot('truth_{database}', 'test_decoding')")


def commits(postgres: Postgres, database: str) -> list[list[Written]]:
    """Returns the changes of each commit since `start_recording`, and ends the recording."""
    found, slot = [], f"'truth_{database}'"
    for (line,) in postgres.sql(database, f"SELECT data FROM pg_logical_slot_get_changes({slot}, NULL, NULL)"):
        if line.startswith("BEGIN"):
            found.append([])
        elif line.startswith("table "):
            tables, op, rest = line.removeprefix("table ").split(": ", 2)
            old, _, new = rest.rpartition("new-tuple:") if op != "DELETE" else (rest, "", "")
            values = [dict(_COLUMN.findall(part)) for part in (old, new)]
            found[-1] += [Written(table, op.lower(), *values) for table in tables.split(", ")]
    postgres.sql(database, f"SELECT pg_drop_replication_slot({slot})")
    return [changes for changes in found if changes]


def states(history: Iterable[Sequence[Written]], keys: Mapping[str, Sequence[str]]) -> list[int]:
    """Returns a hash of the rows of the tables in `keys`: before the first commit, and after each."""
    rows, sums, found = defaultdict(dict), Counter(), [0]
    for changes in history:
        for table, op, old, new in changes:
            if table not in keys:
                continue
            if op == "truncate":
                rows[table], sums[table] = {}, 0
                continue
            before = None if op == "insert" else rows[table].pop(tuple((old or new)[name] for name in keys[table]))
            if before is not None:
                sums[table] -= hash((table, *before.items()))
            if op != "delete":
                row = {name: before[name] if value == _UNCHANGED else value for name, value in new.items()}
                rows[table][tuple(row[name] for name in keys[table])] = row
                sums[table] += hash((table, *row.items()))
        found.append(sum(sums.values()))
    return found


def check_replica(source: Sequence[int], replica: Sequence[int]) -> None:
    """Asserts that the replica passed only through states of the source, in order, and ended with its last."""
    at = 0
    for number, state in enumerate(replica):
        while at < len(source) and source[at] != state:
            at += 1
        assert at < len(source), f"after commit {number}, the replica had no state that the source had then or later"
    assert replica[-1] == source[-1], "the replica does not end equal to the source"
