"""Adds the domain `desk` to the directory that `scenario` wrote, if the release has consumer groups and resets.

It has `STAMPED` events, the last ten from one transaction. `desk.json` has their keys in the total order, each id's
pending keys, and each group's commits with their metadata. Every id has closed.

- mover is live. It replaced a group whose offsets are uneven, and has not yet passed all of them.
- settled replaced a group and has finished every event. Its commits are after the transaction's markers.
- regrouped did the same and was then reset backwards. In 0.8.0, that left its commits far after its position.
- rewound is live and has a store. It applied every event, and was then reset backwards.
- skipper has acknowledged some events, and a reset has skipped the next one.
- branch is a live id of a federation and has a store. kiosk is one that reads by stamps and has none.
"""

import contextlib
import json
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

import kafka
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

import totalorder as to

DOMAIN, TOPICS, CHECKPOINT = "desk", ("calls", "notes"), "desk-checkpoint"
PARTITIONS = [(topic, partition) for partition in range(2) for topic in TOPICS]
STAMPED, TAKEN = 40, 12
UNEVEN = dict(zip(PARTITIONS, (2, 0, 9, 5), strict=True))
GROUPS = {"mover": "movers", "settled": "crew", "regrouped": "old-team"}
STORES, FEDERATED, LIVE = ("rewound", "branch"), ("branch", "kiosk"), ("mover", "rewound", "branch")
IDS = (*GROUPS, "rewound", "skipper", *FEDERATED)
WAIT_S = 600.0
COMMAND = (sys.executable, "-m", "totalorder.cli")


def publish(servers, numbers, *, is_transaction=False):
    producer = Producer({"bootstrap.servers": servers} | ({"transactional.id": DOMAIN} if is_transaction else {}))
    if is_transaction:
        producer.init_transactions(WAIT_S)
        producer.begin_transaction()
    for number in numbers:
        topic, partition = PARTITIONS[number % len(PARTITIONS)]
        producer.produce(topic, b"", b"%d" % number, partition=partition)
    assert producer.flush(WAIT_S) == 0
    if is_transaction:
        producer.commit_transaction(WAIT_S)


def commits(servers, group):
    """Return the offset and the metadata of each partition."""
    with contextlib.closing(kafka.KafkaConsumer(bootstrap_servers=servers, group_id=group)) as plain:
        found = [plain.committed(kafka.TopicPartition(*at), metadata=True) for at in PARTITIONS]
    return [[each.offset, each.metadata] for each in found]


def federation(servers, root):
    """Write the federation's file, which is not stored because it has the broker's port."""
    path = root.with_name("desk-sites.toml")
    path.write_text(f'name = "firm"\n[sites.eu]\nrank = 1\ndomain = "{DOMAIN}"\nbootstrap_servers = "{servers}"\n')
    return path


def subscriber(servers, root, id_):
    more = {"live": id_ in LIVE, "group_id": GROUPS.get(id_)}
    if id_ in STORES:
        more["positions"] = to.SqlitePositions(root / f"{id_}.db")
    if id_ in FEDERATED:
        more["federation"] = federation(servers, root)
    else:
        more |= {"domain": DOMAIN, "bootstrap_servers": servers, "lease_s": 0}
    return to.Subscriber(TOPICS, id=id_, initial="earliest", start_timeout_s=WAIT_S, **more)


def database_of(root, id_):
    database = sqlite3.connect(root / f"{id_}.db")
    database.execute("CREATE TABLE IF NOT EXISTS seen (number INTEGER)")
    return contextlib.closing(database)


def receive(servers, root, id_, count):
    """Start an id, finish its next events and close it. A store's table `seen` gets their keys."""
    events = []
    with subscriber(servers, root, id_) as source:
        for _ in range(count):
            events.append(event := source.poll(WAIT_S))
            if id_ not in STORES:
                source.ack(event)
                continue
            with database_of(root, id_) as database, database:
                database.execute("INSERT INTO seen VALUES (?)", (int(event.key),))
                source.ack(event, within=database)
    return events


def keys(events):
    return [int(event.key) for event in events]


def run_services(servers, root):
    """Return the story."""
    where = ("--domain", DOMAIN, "-b", servers)

    def reset(id_, *words):
        subprocess.run([*COMMAND, "subscriptions", "reset", id_, *where, "--timeout", str(WAIT_S), *words], check=True)

    receive(servers, root, "witness", 0)
    subprocess.run([*COMMAND, "sites", "join", "--federation", federation(servers, root)], check=True)
    publish(servers, range(STAMPED - 10))
    publish(servers, range(STAMPED - 10, STAMPED), is_transaction=True)
    order = receive(servers, root, "witness", STAMPED)

    with contextlib.closing(Consumer({"bootstrap.servers": servers, "group.id": GROUPS["mover"]})) as plain:
        plain.commit(offsets=[TopicPartition(*at, offset) for at, offset in UNEVEN.items()], asynchronous=False)
    uncommitted = [event for event in order if event.offset >= UNEVEN[event.topic, event.partition]]
    assert keys(receive(servers, root, "mover", 4)) == keys(uncommitted[:4])

    for id_ in ("settled", "regrouped", "rewound"):
        assert keys(receive(servers, root, id_, STAMPED)) == keys(order)
    for id_ in ("skipper", *FEDERATED):
        assert keys(receive(servers, root, id_, TAKEN)) == keys(order[:TAKEN])

    back, bad = str(order[TAKEN - 1].position), order[TAKEN]
    reset("regrouped", "--to", back)
    reset("rewound", "--to", back, "--database", root / "rewound.db")
    reset("skipper", "--skip", f"{bad.topic}:{bad.partition}:{bad.offset}")

    pending = dict.fromkeys(IDS, order[TAKEN:]) | {"mover": uncommitted[4:], "settled": []}
    pending["skipper"] = order[TAKEN + 1 :]
    return {
        "order": keys(order),
        "pending": {id_: keys(events) for id_, events in pending.items()},
        "commits": {group: commits(servers, group) for group in GROUPS.values()},
    }


def main(root):
    with to.LocalBroker(data_dir=root / "broker") as broker:
        servers = broker.bootstrap_servers
        admin = AdminClient({"bootstrap.servers": servers})
        for created in admin.create_topics([NewTopic(t, 2, config={"retention.ms": "-1"}) for t in TOPICS]).values():
            created.result(WAIT_S)
        time.sleep(1)
        config = root.with_name("desk.toml")
        config.write_text(f"topics = {json.dumps(TOPICS)}\n[topic_settings]\nstamps_retention_ms = -1\n")
        flags = ["--config", config, "--domain", DOMAIN, "-b", servers, "--checkpoint-dir", root / CHECKPOINT]
        with subprocess.Popen([*COMMAND, "sequence", *flags]) as job:
            try:
                story = run_services(servers, root)
            finally:
                job.terminate()
        assert job.returncode == 0
    (root / "desk.json").write_text(json.dumps(story) + "\n", encoding="utf-8")


if __name__ == "__main__" and tuple(map(int, to.__version__.split(".")[:2])) >= (0, 8):
    main(Path(sys.argv[1]))
