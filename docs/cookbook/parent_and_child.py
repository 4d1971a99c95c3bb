"""Load customers and orders from two topics into SQLite tables that are linked by a foreign key.

    python parent_and_child.py shop.db localhost:9092

Kafka does not order events across topics, but the domain does. An order that is published at least an offset sample
after the broker acknowledged its customer is delivered after that customer (docs/guarantees.md). The foreign key then
holds without retries or a table of orphans. Debezium does not wait for those acknowledgements, so its topics need
totalorder.cdc (docs/guides/cdc.md).

Events are JSON: {"id": 1, "name": "Ann"} and {"id": 7, "customer": 1}.
"""

import argparse
import json
import signal
import sqlite3

import totalorder as to

SCHEMA = """
CREATE TABLE IF NOT EXISTS customers (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, customer INTEGER NOT NULL REFERENCES customers (id));
"""
INSERT = {
    "customers": "INSERT INTO customers VALUES (:id, :name)",
    "orders": "INSERT INTO orders VALUES (:id, :customer)",
}


def main(path: str, servers: str) -> None:
    database = sqlite3.connect(path)
    database.executescript(SCHEMA)
    database.execute("PRAGMA foreign_keys = ON")

    with to.Subscriber(
        ["customers", "orders"],
        id="shop-db",
        domain="shop",
        bootstrap_servers=servers,
        initial="complete",
        live=True,
        positions=to.SqlitePositions(path),
    ) as subscriber:
        for each in (signal.SIGTERM, signal.SIGINT):
            signal.signal(each, lambda *_: subscriber.stop())
        while not subscriber.stopped:
            batch = subscriber.poll_batch(1_000, 1.0)
            with database:  # one transaction per batch
                for event in batch:
                    database.execute(INSERT[event.topic], json.loads(event.value or b"{}"))
                if batch:
                    subscriber.ack(batch, within=database)


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for name in ("path", "servers"):
        given.add_argument(name)
    main(**vars(given.parse_args()))
