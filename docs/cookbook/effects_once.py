"""Keep account balances that stay correct even if the process is killed at any moment.

    python effects_once.py balances.db localhost:9092

Events on the topic "payments" are JSON: {"account": "ann", "amount": 5}. The balance and the subscriber's position are
written in one transaction, so each payment is applied exactly once.
"""

import argparse
import json
import sqlite3
from contextlib import closing

import totalorder as to


def pay(event: to.Event, connection: sqlite3.Connection) -> None:
    connection.execute(
        "INSERT INTO balances VALUES (:account, :amount) "
        "ON CONFLICT (account) DO UPDATE SET balance = balance + :amount",
        json.loads(event.value or b"{}"),
    )


def main(path: str, servers: str) -> None:
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE IF NOT EXISTS balances (account TEXT PRIMARY KEY, balance INTEGER NOT NULL)")

    with to.Subscriber(
        ["payments"],
        id="balances",
        domain="bank",
        bootstrap_servers=servers,
        initial="complete",
        live=True,
        positions=to.SqlitePositions(path),
    ) as subscriber:
        subscriber.run(pay, batch_size=100)


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for name in ("path", "servers"):
        given.add_argument(name)
    main(**vars(given.parse_args()))
