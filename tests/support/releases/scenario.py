"""Writes a stopped domain with whichever release of totalorder is on the path: `python scenario.py DIRECTORY`.

It uses only what every release offers, and imports no other test code. Further arguments go to `totalorder sequence`.

The result has 300 stamped events, and 10 that were published after the job stopped. The lineage tables cover the first
200. `story.json` records the order in which a subscriber of all topics received the 300, and each id's pending events:

- billing acknowledged 150 events and was killed after it had received 160.
- audit changed its topics twice and closed before it had reached the second change.
- idle was granted its subscription and received nothing.
- gone unsubscribed.
- ledger keeps its position in SQLite, if the release can do that.
- tardy sent a request after the job had stopped, and got no response.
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

DOMAIN, TOPICS = "shop", ("orders", "payments", "trucks")
STAMPED, IN_TABLES, UNSTAMPED = 300, 200, 10
WAIT_S = 600.0
COMMAND = (sys.executable, "-m", "totalorder.cli")


def topic_of(number):
    return TOPICS[number % 5 // 2]


def publish(servers, numbers):
    """Publish numbered events to both partitions of each topic. Every seventh value is null."""
    producer = Producer({"bootstrap.servers": servers})
    for number in numbers:
        topic, value = topic_of(number), b"%d" % number if number % 7 else None
        producer.produce(topic, value, b"k%d" % number, partition=number // 5 % 2, headers=[("kind", topic.encode())])
    assert producer.flush(WAIT_S) == 0


def abort(servers):
    """Write an aborted event and its transaction marker, which leave a gap in the offsets."""
    producer = Producer({"bootstrap.servers": servers, "transactional.id": DOMAIN})
    producer.init_transactions(WAIT_S)
    producer.begin_transaction()
    producer.produce(TOPICS[0], b"never", partition=0)
    producer.flush(WAIT_S)
    producer.abort_transaction(WAIT_S)


def subscriber(servers, id_, topics, **more):
    """Return a subscriber whose lease never expires, because years may pass before its next start."""
    settings = {"lease_s": 0, "start_timeout_s": WAIT_S} | more
    return to.Subscriber(topics, id=id_, domain=DOMAIN, bootstrap_servers=servers, **settings)


def take(source, count):
    events = [source.poll(WAIT_S) for _ in range(count)]
    assert None not in events
    return events


def row(event):
    return [event.g, event.topic, event.n, event.partition, event.offset, event.key.decode()]


def crash(servers):
    """Run billing until it is killed."""
    billing = subscriber(servers, "billing", TOPICS)
    billing.ack(take(billing, 160)[149])
    os.kill(os.getpid(), signal.SIGKILL)


@contextlib.contextmanager
def sequencer(servers, root, more):
    flags = ["--domain", DOMAIN, "-b", servers, "--checkpoint-dir", str(root / "checkpoint"), *more]
    config = root.with_name("settings.toml")
    shards = "shards = 2\n" if tuple(map(int, to.__version__.split(".")[:2])) < (0, 13) else ""
    config.write_text(
        f"topics = {json.dumps(TOPICS)}\nstarting_offsets = 'latest'\n{shards}stamps_partitions = 4\n"
        "keyframe_every = 16\n[topic_settings]\nstamps_retention_ms = -1\n"
    )
    with subprocess.Popen([*COMMAND, "sequence", "--config", str(config), *flags]) as job:
        try:
            yield
        finally:
            job.terminate()
    assert job.returncode == 0


def run_subscribers(servers, root):
    """Publish and deliver the stamped events. Returns the order and the g of each id's pending events."""
    for id_, topics in (("billing", TOPICS), ("idle", TOPICS[:1]), ("gone", TOPICS[1:])):
        with subscriber(servers, id_, topics) as each:
            if id_ == "gone":
                each.unsubscribe()
    stores = hasattr(to, "SqlitePositions")
    if stores:
        subscriber(servers, "ledger", TOPICS[:2], positions=to.SqlitePositions(root / "ledger.db")).close()
    events = []
    with subscriber(servers, "witness", TOPICS) as witness, subscriber(servers, "audit", TOPICS[1:2]) as audit:
        for first in range(0, STAMPED, 20):
            if first == 40:
                abort(servers)
            if first == 100:
                audit.subscribe(TOPICS[:2])
                audit.ack(take(audit, 40)[-1])
            if first == 160:
                subprocess.run([sys.executable, __file__, "--crash", servers], check=False)
            if first == IN_TABLES:
                audit.subscribe(TOPICS[2:])
                flags = ["--domain", DOMAIN, "-b", servers, "--tables", str(root / "tables"), "--until-caught-up"]
                subprocess.run([*COMMAND, "lineage", *flags], check=True)
            publish(servers, range(first, first + 20))
            events += take(witness, 20)
            witness.ack(events[-1])
    pending = {
        "witness": [],
        "billing": events[150:],
        "idle": [event for event in events if event.topic == TOPICS[0]],
        "audit": [event for event in events[100:IN_TABLES] if event.topic in TOPICS[:2]]
        + [event for event in events[IN_TABLES:] if event.topic == TOPICS[2]],
    }
    if stores:
        pending["ledger"] = [event for event in events if event.topic in TOPICS[:2]][100:]
        keep_ledger(servers, root / "ledger.db", 100)
    return {"order": [row(event) for event in events], "pending": {k: [e.g for e in v] for k, v in pending.items()}}


def keep_ledger(servers, path, count):
    """Record events in the table `seen`, in the same transactions as the position."""
    with (
        contextlib.closing(sqlite3.connect(path)) as database,
        subscriber(servers, "ledger", TOPICS[:2], positions=to.SqlitePositions(path)) as ledger,
    ):
        database.execute("CREATE TABLE IF NOT EXISTS seen (g INTEGER PRIMARY KEY)")
        for _ in range(count):
            (event,) = take(ledger, 1)
            with database:
                database.execute("INSERT INTO seen VALUES (?)", (event.g,))
                ledger.ack(event, within=database)


def main(root, more):
    with to.LocalBroker(data_dir=root / "broker") as broker:
        servers = broker.bootstrap_servers
        admin = AdminClient({"bootstrap.servers": servers})
        for created in admin.create_topics([NewTopic(t, 2, config={"retention.ms": "-1"}) for t in TOPICS]).values():
            created.result(WAIT_S)
        del admin
        time.sleep(1)
        publish(servers, range(-10, 0))  # The domain starts after these.
        with sequencer(servers, root, more):
            story = run_subscribers(servers, root)
        publish(servers, range(STAMPED, STAMPED + UNSTAMPED))
        with contextlib.suppress(to.SequencerUnavailable):
            subscriber(servers, "tardy", TOPICS, start_timeout_s=5)
    (root / "story.json").write_text(json.dumps(story) + "\n", encoding="utf-8")


if __name__ == "__main__":
    if sys.argv[1] == "--crash":
        crash(sys.argv[2])
    main(Path(sys.argv[1]), sys.argv[2:])
