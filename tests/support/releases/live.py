"""Adds the domain `live` to the directory that `scenario` wrote, if live subscribers of the release outlast the job.

It has `STAMPED` events, and `OUTAGE` more that only a standby sampler has put in the slice log. Its lineage tables have
the first `IN_TABLES` with their receipts, and an incremental audit has passed on them. Later receipts are only in
Kafka. `live.json` has the keys of all events in the total order.

- witness reads by stamps, and has acknowledged the stamped events.
- screen is live. It was killed once, and has acknowledged the stamped events.
- ledger is live and keeps its position in `live.db`. It has applied every event, so it still has to send the receipts
  of the outage.
"""

import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

import totalorder as to

DOMAIN, TOPICS = "live", ("quotes", "fills")
CHECKPOINT, TABLES = "live-checkpoint", "live-tables"
IN_TABLES, STAMPED, OUTAGE = 40, 60, 10
WAIT_S = 600.0
COMMAND = (sys.executable, "-m", "totalorder.cli")


def publish(servers, numbers):
    producer = Producer({"bootstrap.servers": servers})
    for number in numbers:
        producer.produce(TOPICS[number % 2], b"", b"%d" % number, partition=number // 2 % 2)
    assert producer.flush(WAIT_S) == 0


def subscriber(servers, root, id_):
    more = {"positions": to.SqlitePositions(root / "live.db")} if id_ == "ledger" else {}
    where = {"domain": DOMAIN, "bootstrap_servers": servers}
    return to.Subscriber(TOPICS, id=id_, live=id_ != "witness", lease_s=0, start_timeout_s=WAIT_S, **where, **more)


def take(source, count):
    """Acknowledge the next events, and return their keys."""
    events = [source.poll(WAIT_S) for _ in range(count)]
    source.ack(events[-1])
    return [int(event.key) for event in events]


def apply(ledger, root, count):
    """Record the next events in the table `seen`, in the same transactions as the position. Returns all its keys."""
    with contextlib.closing(sqlite3.connect(root / "live.db")) as database:
        database.execute("CREATE TABLE IF NOT EXISTS seen (number INTEGER)")
        for _ in range(count):
            event = ledger.poll(WAIT_S)
            with database:
                database.execute("INSERT INTO seen VALUES (?)", (int(event.key),))
                ledger.ack(event, within=database)
        return [number for (number,) in database.execute("SELECT number FROM seen ORDER BY rowid")]


def confirm(source):
    """Poll until the stamps have confirmed every delivery."""
    while source.metrics().unconfirmed:
        assert source.poll(0.2) is None


def crash(servers, root):
    """Receive events as screen, and die without acknowledging them."""
    screen = subscriber(servers, root, "screen")
    publish(servers, range(10))
    assert None not in [screen.poll(WAIT_S) for _ in range(10)]
    confirm(screen)
    os.kill(os.getpid(), signal.SIGKILL)


@contextlib.contextmanager
def running(*words):
    with subprocess.Popen([*COMMAND, *words]) as process:
        try:
            yield process
        finally:
            process.terminate()
    assert process.returncode == 0


def deliver(servers, root, ledger, numbers):
    """Publish events in tens, which each subscriber receives. It also receives earlier ones that are pending."""
    with subscriber(servers, root, "screen") as screen, subscriber(servers, root, "witness") as witness:
        for first in numbers[::10]:
            if first:  # `crash` has published the first ten.
                publish(servers, range(first, first + 10))
            assert take(screen, 10) == apply(ledger, root, 10)[-10:] == take(witness, 10)
            confirm(screen)
            confirm(ledger)
        assert screen.metrics().live_share > 0


def main(root):
    with to.LocalBroker(data_dir=root / "broker") as broker:
        servers = broker.bootstrap_servers
        admin = AdminClient({"bootstrap.servers": servers})
        for created in admin.create_topics([NewTopic(t, 2, config={"retention.ms": "-1"}) for t in TOPICS]).values():
            created.result(WAIT_S)
        time.sleep(1)
        config = root.with_name("live.toml")
        config.write_text(f"topics = {json.dumps(TOPICS)}\n[topic_settings]\nstamps_retention_ms = -1\n")
        where, tables = ("--domain", DOMAIN, "-b", servers), ("--tables", root / TABLES)

        with running("sequence", "--config", config, *where, "--checkpoint-dir", root / CHECKPOINT):
            subscriber(servers, root, "witness").close()
            with subscriber(servers, root, "ledger") as ledger:
                assert subprocess.run([sys.executable, __file__, root, servers]).returncode == -signal.SIGKILL
                deliver(servers, root, ledger, range(IN_TABLES))
            subprocess.run([*COMMAND, "lineage", *where, *tables, "--until-caught-up"], check=True)
            subprocess.run([*COMMAND, "audit", *tables, "--incremental"], check=True)
            with subscriber(servers, root, "ledger") as ledger:
                deliver(servers, root, ledger, range(IN_TABLES, STAMPED))

        with running("sample", *where), subscriber(servers, root, "ledger") as ledger:
            publish(servers, range(STAMPED, STAMPED + OUTAGE))
            order = apply(ledger, root, OUTAGE)
    (root / "live.json").write_text(json.dumps({"order": order}) + "\n", encoding="utf-8")


if __name__ == "__main__" and tuple(map(int, to.__version__.split(".")[:2])) >= (0, 6):
    if sys.argv[2:]:
        crash(sys.argv[2], Path(sys.argv[1]))
    else:
        main(Path(sys.argv[1]))
