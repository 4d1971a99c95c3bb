"""A bank behind an HTTP API. It rejects overdrafts, and shows a client its own transfer at either replica.

    python bank.py one 8081 sqlite:///one.db localhost:9092
    python bank.py two 8082 sqlite:///two.db localhost:9092
    curl localhost:8081/deposits -d '{"to": "ann", "amount": 10}'
    curl localhost:8081/transfers -d '{"from": "ann", "to": "bob", "amount": 7}'
    curl localhost:8082/accounts/bob

Each replica has its own id and database, and applies both topics in the same order, so both reject the same
transfers. A new replica starts with the earliest event. It needs SQLAlchemy. SQLite runs one transaction at a time;
with a PostgreSQL URL, transfers between different accounts overlap.
"""

import argparse
import json
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from kafka import KafkaProducer
from sqlalchemy import Connection, create_engine, text

import totalorder as to

SCHEMA = (
    "CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, balance BIGINT NOT NULL)",
    "CREATE TABLE IF NOT EXISTS payments (id TEXT PRIMARY KEY, status TEXT NOT NULL)",
)
DEBIT = text("UPDATE accounts SET balance = balance - :amount WHERE name = :from AND balance >= :amount")
CREDIT = text(
    "INSERT INTO accounts VALUES (:to, :amount) ON CONFLICT (name) DO UPDATE SET balance = accounts.balance + :amount"
)
RECORD = text("INSERT INTO payments VALUES (:id, :status)")
QUERIES = {
    "accounts": text("SELECT name, balance FROM accounts WHERE name = :key"),
    "payments": text("SELECT id, status FROM payments WHERE id = :key"),
}
PARTIES = {"deposits": ("to",), "transfers": ("from", "to")}


def accounts(event: to.Event) -> list[str]:
    payment = json.loads(event.value or b"{}")
    return [payment[party] for party in PARTIES[event.topic]]


def apply(event: to.Event, database: Connection) -> None:
    payment = json.loads(event.value or b"{}")
    is_covered = event.topic == "deposits" or database.execute(DEBIT, payment).rowcount == 1
    if is_covered:
        database.execute(CREDIT, payment)
    database.execute(RECORD, {"id": payment["id"], "status": "accepted" if is_covered else "rejected"})


def payment_in(topic: str, body: bytes) -> dict[str, Any]:
    given = json.loads(body)
    parties, amount = {party: given[party] for party in PARTIES[topic]}, given["amount"]
    if not all(str.isalnum(name) for name in parties.values()) or type(amount) is not int or not 0 < amount < 10**9:
        raise ValueError("a name must be alphanumeric, and an amount a positive integer")
    return {"id": uuid.uuid4().hex, "amount": amount, **parties}


def main(name: str, port: str, url: str, servers: str) -> None:
    engine, producer = create_engine(url), KafkaProducer(bootstrap_servers=servers)
    with engine.begin() as database:
        for statement in SCHEMA:
            database.execute(text(statement))

    class Api(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            topic = self.path.strip("/")
            try:
                payment = payment_in(topic, self.rfile.read(int(self.headers["Content-Length"])))
            except (KeyError, TypeError, ValueError) as error:
                return self.respond(400, {"error": repr(error)})
            producer.send(topic, json.dumps(payment).encode()).get(30)
            return self.show("payments", payment["id"])

        def do_GET(self) -> None:
            table, _, key = self.path.strip("/").partition("/")
            if table == "ready":
                return self.respond(200 if subscriber.caught_up else 503, {})
            return self.show(table, key) if table in QUERIES else self.respond(404, {})

        def show(self, table: str, key: str) -> None:
            try:
                subscriber.sync(timeout_s=10)  # every earlier payment, through either replica, is now applied
            except to.Error as error:
                return self.respond(503, {"key": key, "error": str(error)})
            with engine.connect() as database:
                row = database.execute(QUERIES[table], {"key": key}).mappings().first()
            return self.respond(404, {}) if row is None else self.respond(200, dict(row))

        def respond(self, status: int, body: dict[str, Any]) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode() + b"\n")

    with (
        to.Subscriber(
            list(PARTIES),
            id=f"bank-{name}",
            domain="bank",
            bootstrap_servers=servers,
            initial="earliest",
            live=True,
            positions=to.SqlAlchemyPositions(engine),
        ) as subscriber,
        ThreadingHTTPServer(("127.0.0.1", int(port)), Api) as server,
    ):
        threading.Thread(target=server.serve_forever, daemon=True).start()
        subscriber.run(apply, concurrency=8, keys=accounts)
        server.shutdown()
    producer.close()


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for each in ("name", "port", "url", "servers"):
        given.add_argument(each)
    main(**vars(given.parse_args()))
