"""The baseline for `cdc apply`: the same stream of transactions, with one prepared statement per row."""

import time
from collections.abc import Iterator
from datetime import datetime, timedelta
from functools import cache
from typing import Any

from totalorder.bench.cdc.assembler import TABLES
from totalorder.cdc import Change, Transactions
from totalorder.demo.cdc.deployment import Deployment
from totalorder.demo.cdc.postgres import TIMEOUT_S
from totalorder.errors import Error

_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001


def batches(shop: Deployment, id: str, transactions: int) -> Iterator[list[Any]]:  # noqa: A002
    """Yields the first `transactions` of pgbench's transactions, after an empty batch once it has subscribed."""
    where: dict[str, Any] = {"domain": shop.name, "bootstrap_servers": shop.servers, "start_timeout_s": TIMEOUT_S}
    deadline = time.monotonic() + TIMEOUT_S
    with Transactions({shop.name: TABLES}, id=id, client="confluent", **where) as stream:
        yield []
        while transactions > 0:
            shop.processes.check()
            if time.monotonic() > deadline:
                raise Error(f"Timed out after {TIMEOUT_S:g} s: {id!r} still lacks {transactions} transactions")
            batch = stream.poll_batch(timeout_s=1.0)
            transactions -= len(batch)
            yield batch
            stream.ack(batch)


def apply_row_by_row(shop: Deployment, database: str, transactions: int, *, shares_commits: bool) -> float:
    """Commits each source transaction, or with `shares_commits` each batch of them. It saves no cursor there.

    Returns the time at which it had subscribed.
    """
    stream = batches(shop, database, transactions)
    with shop.postgres.connect(database) as connection, connection.cursor() as cursor:
        next(stream)
        started = time.time()
        for batch in stream:
            for group in [batch] if shares_commits else [[transaction] for transaction in batch]:
                with connection.transaction():
                    for change in (change for transaction in group for change in transaction.changes):
                        cursor.execute(*_statement(change), prepare=True)
    return started


def _statement(change: Change) -> tuple[bytes, list[Any]]:
    row, key = change.after or {}, change.key or {}
    if "mtime" in row:
        row["mtime"] = _EPOCH + timedelta(microseconds=row["mtime"])
    return _text(change.table, tuple(row), tuple(key)), [*row.values(), *key.values()]


@cache
def _text(table: str, columns: tuple[str, ...], key: tuple[str, ...]) -> bytes:
    """pgbench updates the tables that have a key, and inserts into the other."""
    names, marks = ", ".join(columns), ", ".join(["%s"] * len(columns))
    if key:
        return f"UPDATE {table} SET ({names}) = ({marks}) WHERE {key[0]} = %s".encode()  # noqa: S608
    return f"INSERT INTO {table} ({names}) VALUES ({marks})".encode()  # noqa: S608
