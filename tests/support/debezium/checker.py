"""Judges delivered transactions by the model's history alone."""

from debezium.model import Commit


def _sorted(rows) -> list:
    return sorted(sorted(row.items()) for row in rows)


def expected_changes(commit: Commit, tables) -> list[tuple]:
    return [
        (each.table, each.op, each.key, each.before, each.after and _without(each.after, each.omitted))
        for each in commit.writes
        if each.table in tables
    ]


def _without(row: dict, columns) -> dict:
    return {name: value for name, value in row.items() if name not in columns}


def check(commits: list[Commit], tables, transactions) -> None:
    """Each snapshot must be a state of the source, and the rest exactly its commits from there, in order."""
    candidates: list[int] = []  # the commits that the replica may be at
    for transaction in transactions:
        changes = [tuple(change[:5]) for change in transaction.changes]
        if transaction.is_snapshot:
            head, rows = changes[: len(tables)], changes[len(tables) :]
            assert head == [(table, "truncate", None, None, None) for table in reversed(tables)]
            assert {op for _, op, *_ in rows} <= {"insert"}
            assert [row[0] for row in rows] == sorted((row[0] for row in rows), key=tables.index)
            state = {table: _sorted(row[4] for row in rows if row[0] == table) for table in tables}
            candidates = [
                at
                for at, commit in enumerate(commits)
                if at >= min(candidates, default=0)
                if all(_sorted(commit.state[table]) == state[table] for table in tables)
            ]
            assert candidates, f"the snapshot is no state of the source, or an older one: {state}"
            continue
        at = next(at for at, commit in enumerate(commits) if transaction.id == f"{transaction.prefix}:{commit.xid}")
        assert any(_is_unchanged(commits[before + 1 : at], tables) for before in candidates if before < at), (
            f"{transaction.id} is commit {at}, which does not follow any of {candidates}"
        )
        assert changes == expected_changes(commits[at], tables), transaction.id
        assert (transaction.lsn, transaction.timestamp_ms) == (commits[at].lsn, commits[at].time_ms)
        candidates = [at]
    assert any(_is_unchanged(commits[at + 1 :], tables) for at in candidates), f"delivery ended at {candidates}"


def _is_unchanged(commits: list[Commit], tables) -> bool:
    return not any(write.table in tables for commit in commits for write in commit.writes)
