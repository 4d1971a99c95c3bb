"""Run two replicas that keep the latest value of each key, where two topics write to the same keys.

    python two_replicas.py one one.db localhost:9092
    python two_replicas.py two two.db localhost:9092

The last write wins, and the domain's order makes it the same write for both replicas. The fingerprint is a running
hash of all events in delivery order, so replicas with equal fingerprints have applied the same history.
"""

import argparse
import hashlib
import sqlite3
from contextlib import closing

import totalorder as to

SCHEMA = """
CREATE TABLE IF NOT EXISTS state (key BLOB PRIMARY KEY, value BLOB);
CREATE TABLE IF NOT EXISTS history (fingerprint TEXT NOT NULL);
"""


def apply(event: to.Event, connection: sqlite3.Connection) -> None:
    connection.execute("INSERT OR REPLACE INTO state VALUES (?, ?)", (event.key, event.value))

    (before,) = connection.execute("SELECT fingerprint FROM history").fetchone() or ("",)
    after = hashlib.sha256(repr((before, event.topic, event.partition, event.offset, event.value)).encode())
    connection.execute("DELETE FROM history")
    connection.execute("INSERT INTO history VALUES (?)", (after.hexdigest(),))


def follow(name: str, path: str, servers: str, initial: str = "complete") -> None:
    with closing(sqlite3.connect(path)) as database:
        database.executescript(SCHEMA)

    with to.Subscriber(
        ["prices", "discounts"],
        id=f"replica-{name}",
        domain="shop",
        bootstrap_servers=servers,
        initial=initial,
        live=True,
        positions=to.SqlitePositions(path),
    ) as subscriber:
        subscriber.run(apply, batch_size=100)


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for name in ("name", "path", "servers"):
        given.add_argument(name)
    follow(**vars(given.parse_args()))
