"""Puts the log of a `DomainWorld` into a real broker, and runs the lineage job on it."""

from collections.abc import Iterator
from itertools import repeat
from pathlib import Path
from typing import Any

import pyarrow as pa
from builders.lineage_log import PARTITIONS, DomainWorld, MemoryTables, run_once
from deltalake import DeltaTable as OutsideTable
from kafka import KafkaAdminClient, KafkaProducer
from pyspark.sql import (
    DataFrame,
    SparkSession,
)
from waiting import wait_until

from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sinks.decode import SCHEMAS
from totalorder.sinks.runner import Lineage
from totalorder.sinks.schema import TABLES
from totalorder.sinks.settings import LineageSettings


class KafkaWorld:
    """A `DomainWorld` whose log is in Kafka too: `push` sends what is new in it."""

    def __init__(self, world: DomainWorld, servers: str, tables: Path, producer: KafkaProducer) -> None:
        self.world = world
        self.settings = LineageSettings(
            tables=str(tables), domain=world.domain, bootstrap_servers=servers, interval_s=0
        )
        self.times_ms: Iterator[int | None] = repeat(None)
        """The timestamps of the next events to be sent."""
        self.producer = producer
        self._names = DomainTopics(domain=world.domain)
        self.sent: dict[str, int] = {}

    def push(self) -> None:
        """Sends the events and records that are not in Kafka yet."""
        for topic, values in self.world.events.items():
            for value in values[self._new(topic, len(values)) :]:
                self.producer.send(topic, value=value, partition=0, timestamp_ms=next(self.times_ms))
        for kind, records in self.world.logs.items():
            for record in records[self._new(kind, len(records)) :]:
                headers = list(record.headers.items())
                topic = getattr(self._names, kind)
                self.producer.send(topic, key=b"k", value=record.value, headers=headers, partition=record.partition)
        self.producer.flush(30)

    def _new(self, name: str, size: int) -> int:
        sent, self.sent[name] = self.sent.get(name, 0), size
        return sent

    def make_anew(self, topic: str, admin: KafkaAdminClient) -> str:
        """Delete and recreate a topic in Kafka, and return its new id. The caller must update the `DomainWorld`."""
        name = self.world.topics[topic]
        admin.delete_topics([name])
        wait_until(lambda: not id_of(admin, name), f"{name} is deleted")
        self.sent.pop(name, None)
        admin.create_topics({name: {"num_partitions": 1}})
        wait_until(lambda: bool(id_of(admin, name)), f"{name} is recreated")
        return id_of(admin, name)

    def run(self, spark: SparkSession, **changed: Any) -> Lineage:
        """One run of the job until it has caught up."""
        settings = self.settings.model_copy(update=changed)
        with Lineage(settings, until_caught_up=True, spark=spark) as lineage:
            lineage.wait()
        return lineage

    def frame(self, spark: SparkSession, name: str) -> DataFrame:
        """A table's rows, in the order of their key."""
        return spark.read.format("delta").load(f"{self.settings.tables}/{name}").orderBy(*TABLES[name].key)


def id_of(admin: KafkaAdminClient, name: str) -> str:
    """Return a topic's Kafka id, or an empty string if it does not exist."""
    (found,) = admin.describe_topics([name])
    return "" if found["error_code"] else str(found["topic_id"])


def created_topics(admin: KafkaAdminClient, domain: str) -> dict[str, Any]:
    """Create a domain's topics, and return the arguments for its `DomainWorld`."""
    topics, own = {topic: f"{domain}-{topic}" for topic in "abc"}, DomainTopics(domain=domain)
    wanted = {name: {"num_partitions": PARTITIONS} for name in (own.stamps, own.receipts)}
    wanted |= {name: {"num_partitions": 1} for name in (own.cuts, own.grants, *topics.values())}
    admin.create_topics(wanted)
    admin.wait_for_topics(list(wanted))
    return {"domain": domain, "topics": topics, "ids": {name: id_of(admin, name) for name in topics.values()}}


def stored(root: str, name: str) -> list[dict[str, Any]]:
    """Return a table's rows in the order of their key, without Spark."""
    rows = OutsideTable(f"{root}/{name}").to_pyarrow_table()
    return rows.sort_by([(key, "ascending") for key in TABLES[name].key]).to_pylist()


def assert_complete(kafka: KafkaWorld) -> None:
    """Check that the tables equal the in-memory tables of a fault-free run. Reading them without Spark is fast."""
    expected = MemoryTables(kafka.world.domain)
    run_once(kafka.world, expected)
    for name, table in TABLES.items():
        wanted = expected.rows(name)
        found = OutsideTable(f"{kafka.settings.tables}/{name}").to_pyarrow_table()
        assert found.column_names == wanted.column_names
        told, written = (
            rows.cast(SCHEMAS[name]).sort_by([(key, "ascending") for key in table.key]).drop_columns(table.arrival)
            for rows in (wanted, found)
        )
        assert written.to_pylist() == told.to_pylist(), name
        assert len(told) > 0


def unread_events(kafka: KafkaWorld) -> pa.Table:
    """Return the world's rows of `events`, without the columns that come from the event records."""
    memory = MemoryTables(kafka.world.domain)
    run_once(kafka.world, memory)
    events = memory.rows("events")
    for field in map(events.schema.field, ("read_crc32", "payload")):
        events = events.set_column(events.schema.get_field_index(field.name), field, pa.nulls(len(events), field.type))
    return events
