"""The model of Debezium writes the same records as the real connector, also after a crash inside a transaction."""

import json
from collections import Counter
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition
from debezium import model
from debezium.assembling import assembled
from debezium.checker import expected_changes
from debezium.model import CHILD, KEYLESS, PARENT, Commit, Write
from waiting import wait_until

from totalorder.demo.cdc.connect import VERSIONS, Connect
from totalorder.demo.cdc.postgres import Postgres
from totalorder.local.processes import Processes

pytestmark = [pytest.mark.long, pytest.mark.broker, pytest.mark.timeout(1200)]

LARGE, BULK = "x" * 4_000, 20_000
SCHEMA = f"""
CREATE TABLE parent (id int PRIMARY KEY, n int, large text);
ALTER TABLE parent ALTER large SET STORAGE EXTERNAL;
CREATE TABLE child (id int PRIMARY KEY, n int, large text);
CREATE TABLE keyless (n int);
ALTER TABLE keyless REPLICA IDENTITY FULL;
INSERT INTO parent VALUES (1, 0, '{LARGE}');
"""


def row(key, n=0, large=None):
    return {"id": key, "n": n, "large": large}


STEPS = {
    "INSERT INTO child VALUES (1, 0); UPDATE parent SET n = 1": [
        (CHILD, "insert", {"id": 1}, None, row(1)),
        (PARENT, "update", {"id": 1}, None, row(1, 1, LARGE), ("large",)),
    ],
    "UPDATE parent SET id = 2": [(PARENT, "update", {"id": 1}, None, row(2, 1, LARGE), ("large",))],
    "INSERT INTO keyless VALUES (1); UPDATE keyless SET n = 2; DELETE FROM keyless; TRUNCATE child": [
        (KEYLESS, "insert", None, None, {"n": 1}),
        (KEYLESS, "update", None, {"n": 1}, {"n": 2}),
        (KEYLESS, "delete", None, {"n": 2}),
        (CHILD, "truncate"),
    ],
    f"INSERT INTO child SELECT n, 0 FROM generate_series(1, {BULK}) n": [
        (CHILD, "insert", {"id": key}, None, row(key)) for key in range(1, BULK + 1)
    ],
}
STATE = {PARENT: [row(1, 0, LARGE)], CHILD: [], KEYLESS: []}
COMMITS = [
    Commit(n, [Write(10**6 * n + at, *write) for at, write in enumerate(writes)], 10**6 * (n + 1) - 1, 0, STATE)
    for n, writes in enumerate([[], *STEPS.values()])
]


def shapes(records):
    """Count the records by everything except times and LSNs. A commit's LSN is replaced by its number."""
    values = [(each, json.loads(each.value or "null")) for each in records]
    lsns = sorted({int(value["id"].split(":")[1]) for _, value in values if value and value.get("status") == "END"})
    found = Counter()
    for each, value in values:
        name, headers = each.topic.partition(".")[2], tuple(header for header, _ in each.headers)
        if name == "notification":
            data = value["additional_data"]
            shape = (value["type"], data.get("scanned_collection"), data.get("total_rows_scanned"), headers)
            if value["type"] in ("IN_PROGRESS", "DATA_COLLECTIONS_RESOLVED"):
                continue
        elif name == "transaction":
            counts = sorted(tuple(count.values()) for count in value["data_collections"] or ())
            shape = (value["status"], value["event_count"], counts, headers)
        elif value is None:
            shape = ("tombstone", each.key)
        else:
            previous, block = json.loads(value["source"]["sequence"])[0], value["transaction"] or {}
            numbers = (block.get("total_order"), block.get("data_collection_order"))
            shape = (value["op"], each.key, value["after"], previous and lsns.index(int(previous)), numbers, headers)
        found[name, repr(shape)] += 1
    return found


@pytest.mark.parametrize("version", VERSIONS)
def test_the_model_writes_the_records_of_the_real_connector(broker, unique_name, version):
    prefix, records = unique_name("model").replace("-", "_"), []
    settings = {"max.batch.size": 20, "max.queue.size": 40, "poll.interval.ms": 10}
    consumer = Consumer(
        {"bootstrap.servers": broker.bootstrap_servers, "group.id": prefix, "enable.auto.commit": False}
    )

    def read_until(condition, what):
        def is_met():
            for one in consumer.consume(2_000, 0.02):
                fields = (one.topic(), one.partition(), one.key(), one.value(), tuple(one.headers() or ()))
                records.append(model.Record(*fields, one.timestamp()[1]))
            return condition()

        wait_until(is_met, what, bound_s=400)

    def has(text, count=1):
        return sum(text in (each.value or b"") for each in records) >= count

    with closing(consumer), Processes("totalorder.demo.cdc.worker") as processes, Postgres(processes) as postgres:
        postgres.create(prefix, SCHEMA)
        where = {"database": prefix, "prefix": prefix, "version": version, "settings": settings}
        connect = Connect(processes, postgres, broker.bootstrap_servers, **where)
        connect.worker["offset.flush.interval.ms"] = 100
        topics = connect.create_topics(model.TABLES)
        known = consumer.list_topics(timeout=60).topics
        consumer.assign([TopicPartition(topic, number, 0) for topic in topics for number in known[topic].partitions])
        connect.start()
        read_until(lambda: has(b'"COMPLETED"'), "the snapshot ends")
        for text in STEPS:
            postgres.sql(prefix, text)
        read_until(lambda: len(records) > BULK // 4, "the large transaction is under way")
        connect.kill()
        connect.start()
        last = b'"after":{"id":%d,' % BULK
        read_until(lambda: has(b'"END"', len(STEPS)) and has(last), "the last END arrives")
        connect.kill()
        partitions = consumer.assignment()
        ends = [consumer.get_watermark_offsets(each, timeout=60)[1] for each in partitions]
        read_until(lambda: len(records) == sum(ends), "all records are read")

    records.sort(key=lambda each: each.sent_ms)
    restart = next(at for at, each in enumerate(records) if b'"SKIPPED"' in (each.value or b""))
    sent = min(json.loads(each.key)["id"] for each in records[restart:] if each.topic.endswith(CHILD)) - 1
    assert 0 < sent < BULK, "the worker must resume inside the large transaction"
    connector = model.Debezium(prefix, version=version)
    first = connector.snapshot(COMMITS, 0)
    for at in range(1, len(COMMITS)):
        first += connector.transaction(COMMITS, at, COMMITS[at - 1].lsn if at > 1 else None)
    second = [connector.notification("SKIPPED")]
    second += connector.transaction(COMMITS, 4, COMMITS[3].lsn, after=sent, restarts=version == "3.4")
    real, surely_kept = shapes(records), first[: sent - BULK - 1]
    assert shapes(surely_kept + second) - real == Counter()
    assert real - shapes(first[:-1] + second) == Counter()

    *_, large = assembled(model.events_of(records), {prefix: list(model.TABLES)})
    rows = [change[:5] for change in large.changes if change[:2] == (CHILD, "insert")]  # the snapshot may include it
    assert sorted(rows, key=lambda change: change[2]["id"]) == expected_changes(COMMITS[4], [CHILD])
