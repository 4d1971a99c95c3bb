"""Run two replicas that keep the latest value of each key, where two topics write to the same keys.

    python two_replicas.py one one.db localhost:9092
    python two_replicas.py two two.db localhost:9092

The last write wins, and the domain's order makes it the same write for both replicas. The fingerprint is a running
hash of all values in delivery order, so replicas with equal fingerprints have applied the same history.
"""

import argparse
import hashlib
import signal
import sqlite3

import totalorder as to

SCHEMA = """
CREATE TABLE IF NOT EXISTS state (key BLOB PRIMARY KEY, value BLOB);
CREATE TABLE IF NOT EXISTS history (fingerprint TEXT NOT NULL);
"""


def follow(name: str, path: str, servers: str, start: to.Position | str) -> None:
    database = sqlite3.connect(path)
    database.executescript(SCHEMA)
    with to.Subscriber(
        ["prices", "discounts"],
        id=f"replica-{name}",
        domain="shop",
        bootstrap_servers=servers,
        start=start,
        positions=to.SqlitePositions(path),
    ) as subscriber:
        for each in (signal.SIGTERM, signal.SIGINT):
            signal.signal(each, lambda *_: subscriber.stop())
        for event in subscriber:
            with database:  # one transaction
                (before,) = database.execute("SELECT fingerprint FROM history").fetchone() or ("",)
                after = hashlib.sha256(before.encode() + repr((event.g, event.value)).encode()).hexdigest()
                database.execute("DELETE FROM history")
                database.execute("INSERT INTO history VALUES (?)", (after,))
                database.execute("INSERT OR REPLACE INTO state VALUES (?, ?)", (event.key, event.value))
                subscriber.ack(event, within=database)


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for name in ("name", "path", "servers"):
        given.add_argument(name)
    follow(**vars(given.parse_args()), start="saved")
