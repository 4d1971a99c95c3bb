"""A service that applies transfers to balances in PostgreSQL with concurrent handlers. Tests run it as a process.

A transfer that would overdraw its account is rejected, so the balances depend on the order of the events.
"""

import json
import os
import random
import signal
import sys
import time

import sqlalchemy
from sqlalchemy import text

import totalorder as to

OPENING, FEW, MANY = 100, 5, 500
SCHEMA = f"""
CREATE TABLE balances AS SELECT generate_series(0, {MANY - 1}) AS account, {OPENING} AS balance;
ALTER TABLE balances ADD PRIMARY KEY (account);
CREATE TABLE applied (number INTEGER)
"""
_READ = text("SELECT account, balance FROM balances WHERE account IN (:source, :target)")
_WRITE = text("UPDATE balances SET balance = :balance WHERE account = :account")
MOMENTS = ("in a handler", "before a commit", "after a commit")


def transfer(number, rng):
    """Return a transfer. Stretches between a few accounts alternate with stretches between many."""
    source, target = rng.sample(range(FEW if number // 50 % 3 == 0 else MANY), 2)
    return {"number": number, "source": source, "target": target, "amount": rng.randint(1, OPENING)}


def changes(balances, order):
    """Return the new balances of a transfer's accounts, or none if it is rejected."""
    source, target, amount = order["source"], order["target"], order["amount"]
    return {source: balances[source] - amount, target: balances[target] + amount} if balances[source] >= amount else {}


def main(ready, url, servers, domain, topics, mode, moment, count):
    """Run until SIGTERM, a takeover (exit code 3), or a SIGKILL at the `count`-th `moment`."""
    engine, remaining = sqlalchemy.create_engine(url, pool_size=9), iter(range(count, 0, -1))

    def reach(now):
        if now == moment and next(remaining, None) == 1:
            os.kill(os.getpid(), signal.SIGKILL)

    def handle(event, connection):
        # It takes no lock before it writes, so only the keys prevent lost updates.
        balances = dict(connection.execute(_READ, event.payload).all())
        time.sleep(random.choice([0.001] * 9 + [0.1]))
        for account, balance in changes(balances, event.payload).items():
            connection.execute(_WRITE, {"account": account, "balance": balance})
        connection.execute(text("INSERT INTO applied VALUES (:number)"), event.payload)
        reach("in a handler")

    store = to.SqlAlchemyPositions(engine)
    settings = {"domain": domain, "bootstrap_servers": servers, "live": "live" in mode, "start_timeout_s": 120}
    with to.Subscriber(
        topics, id="bank", positions=store, deserializer=lambda event: json.loads(event.value), **settings
    ) as subscriber:
        sqlalchemy.event.listen(engine, "commit", lambda _: reach("before a commit"))
        sqlalchemy.event.listen(engine, "checkin", lambda *_: reach("after a commit"))
        ready.send(None)
        if "sequential" in mode:
            subscriber.run(handle)
        else:
            subscriber.run(handle, concurrency=8, keys=lambda event: [event.payload["source"], event.payload["target"]])


def serve(*arguments):
    try:
        main(*arguments)
    except to.Fenced:
        sys.exit(3)
