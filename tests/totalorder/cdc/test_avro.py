"""Avro records, through confluent-kafka's deserializer and a schema registry."""

import json

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from debezium import model
from debezium.assembling import assembled
from debezium.checker import check
from fakes.schema_registry import SchemaRegistry

import totalorder as to
from totalorder.cdc import UnsupportedRecord


def record(name, /, **fields):
    return {"type": "record", "name": name, "fields": [{"name": n, "type": t} for n, t in fields.items()]}


ROW = record("Value", id="int", n="int", large=["null", "string"])
SOURCE = record("Source", connector="string", snapshot=["string", "null"], sequence=["null", "string"], lsn="long")
BLOCK = record("block", id="string", total_order="long", data_collection_order="long")
COUNTS = {"type": "array", "items": record("collection", data_collection="string", event_count="long")}
TEXTS = {"type": "map", "values": "string"}
SCHEMAS = {
    "shop.public.parent": (
        record("Key", id="int"),
        record(
            "Envelope",
            before=["null", ROW],
            after=["null", "Value"],
            source=SOURCE,
            transaction=["null", BLOCK],
            op="string",
        ),
    ),
    "shop.transaction": (
        record("Key", id="string"),
        record("Boundary", status="string", id="string", data_collections=["null", COUNTS], ts_ms="long"),
    ),
    "shop.notification": (
        record("Key", id="string"),
        record("Notification", type="string", aggregate_type="string", additional_data=TEXTS, timestamp="long"),
    ),
}
TABLES = {"shop": [model.PARENT]}


def test_avro_gives_the_same_transactions_and_needs_its_deserializers():
    connector = model.Debezium(version="3.4")
    commits = model.history(connector.random, 20)
    records = model.total_order(connector.random, connector.runs(commits, crashes=1))
    with SchemaRegistry() as registry:
        client = SchemaRegistryClient({"url": registry.url, "timeout": 60})
        writers = {topic: [AvroSerializer(client, json.dumps(each)) for each in two] for topic, two in SCHEMAS.items()}

        def encoded(each):
            parts = zip(writers[each.topic], each[2:4], (MessageField.KEY, MessageField.VALUE), strict=True)
            key, value = (
                data and write(json.loads(data), SerializationContext(each.topic, f)) for write, data, f in parts
            )
            return each._replace(key=key, value=value)

        events = model.events_of([encoded(each) for each in records if each.topic in SCHEMAS])
        avro = AvroDeserializer(SchemaRegistryClient({"url": registry.url, "timeout": 60}))
        readers = (to.payloads.confluent(avro), to.payloads.confluent(avro, key=True))
        check(commits, [model.PARENT], assembled(events, TABLES, deserializers=readers, max_memory_bytes=5_000))
        with pytest.raises(UnsupportedRecord, match="key_deserializer"):
            assembled(events, TABLES)
        with pytest.raises(to.PayloadError, match=r"value of record shop\..*Invalid magic byte"):
            assembled(model.events_of(records), TABLES, deserializers=readers)
