"""Records what a real connector sends for a database."""

import json
import re
import time
import uuid
from contextlib import closing

from confluent_kafka import Consumer, TopicPartition
from debezium.model import Record
from waiting import wait_until

from totalorder.cdc.assembly.records import topic_of
from totalorder.cdc.assembly.snapshot import CLOCK_SKEW_MS
from totalorder.demo.cdc.connect import Connect
from totalorder.local.processes import Processes

_LAST = "the last row of the recording"
_GATE = {
    "snapshot.select.statement.overrides": "public.recording",
    "snapshot.select.statement.overrides.public.recording": (
        "SELECT note FROM public.recording WHERE pg_advisory_xact_lock_shared(1) IS NOT NULL"
    ),
}
_RESET = """
DROP PUBLICATION IF EXISTS dbz_publication; DROP TABLE IF EXISTS recording; CREATE TABLE recording AS SELECT '' AS note
"""


def record(postgres, servers, database, during, after, *, settings, **connector):
    """Returns the records of a new snapshot, of `during()`, which overlaps it, and of `after()`.

    The database's name is the prefix. All records pass through one partition, because a topic for each of many tables
    would take most of the time.
    """
    name, records = f"run_{uuid.uuid4().hex}", []
    topic, overrides = f"{name}.transaction", next(iter(_GATE))
    routed = {"transforms": "one", "transforms.one.type": "org.apache.kafka.connect.transforms.RegexRouter"}
    routed |= {"transforms.one.regex": ".*", "transforms.one.replacement": topic, "tombstones.on.delete": "false"}
    routed |= {**_GATE, **settings, overrides: ",".join(filter(None, (_GATE[overrides], settings.get(overrides))))}
    consumer = Consumer({"bootstrap.servers": servers, "group.id": database, "enable.auto.commit": False})

    def read_until(text):
        def has_arrived():
            processes.check()
            while (one := consumer.poll(0.2)) is not None:
                fields = (one.key(), one.value(), tuple(one.headers() or ()), one.timestamp()[1])
                records.append(Record(topic_of(database, _name(one.value())), 0, *fields))
                if text.encode() in one.value():
                    return True
            log = connect.process.log_text()
            assert "unrecoverable exception" not in log, "\n".join(
                re.findall(r"(?m)^\S*(?:Exception| by):.*", log)[-9:]
            )
            return False

        wait_until(has_arrived, f"the connector sends {text}", bound_s=600)

    postgres.sql(database, _RESET)
    with closing(consumer), Processes("totalorder.demo.cdc.worker") as processes:
        connect = Connect(processes, postgres, servers, database=database, prefix=name, settings=routed, **connector)
        connect.create_topics([])
        consumer.assign([TopicPartition(topic, 0, 0)])
        with postgres.connect(database) as gate:
            gate.execute("SELECT pg_advisory_lock(1)")
            connect.start()
            read_until('"IN_PROGRESS"')
            during()
        read_until('"COMPLETED"')
        overlap_ends_ms = records[-1].sent_ms + CLOCK_SKEW_MS
        wait_until(lambda: time.time() * 1000 > overlap_ends_ms + 1, "commits no longer overlap", bound_s=60)
        after()
        postgres.sql(database, f"INSERT INTO recording VALUES ('{_LAST}')")
        read_until(_LAST)
        connect.kill()
    drop = f"SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{name}'"
    wait_until(lambda: postgres.sql(database, f"{drop} AND NOT active"), "the slot is dropped", bound_s=60)
    return records


def payload_of(value):
    """Returns a record's value without its schema."""
    found = json.loads(value)
    return found.get("payload", found)


def _name(value):
    payload = payload_of(value)
    if source := payload.get("source"):
        return f"{source['schema']}.{source['table']}"
    return "transaction" if "status" in payload else "notification"
