"""Read Avro invoices with a schema registry, converting each one to the newest schema.

    pip install '.[registry]'
    python avro_invoices.py http://localhost:8081 localhost:9092

Producers use Confluent's AvroSerializer. Old invoices look like {"id": 5}, and newer ones also have a currency.
ProtobufDeserializer and JSONDeserializer work the same way. If your topics have different formats, pass a
`deserializer` function that chooses by event.topic.

Each schema is fetched from the registry once. If the registry is unreachable or a value is not valid Avro, the invoice
is retried eight times over about a minute, and later events wait. The process then exits with an error that identifies
the invoice, and the next process starts with it. Pass `park=` to move it to a dead-letter topic and continue instead.

Registry requests block, so in asyncio read the payload in a thread: await asyncio.to_thread(lambda: event.payload).
"""

import argparse
import json
from typing import Any

from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer

import totalorder as to

INVOICE = """{"type": "record", "name": "Invoice", "fields": [
    {"name": "id", "type": "long"},
    {"name": "currency", "type": "string", "default": "EUR"}
]}"""


def handle(event: to.TypedEvent[Any]) -> None:
    print(json.dumps(event.payload), flush=True)


def main(registry: str, servers: str) -> None:
    client = SchemaRegistryClient({"url": registry, "timeout": 10})  # the default is to wait forever
    deserializer = to.payloads.confluent(AvroDeserializer(client, INVOICE))
    with to.Subscriber(
        ["invoices"],
        id="invoices",
        domain="shop",
        bootstrap_servers=servers,
        initial="earliest",
        live=True,
        deserializer=deserializer,
    ) as subscriber:
        subscriber.run(handle, retry=to.Retry(times=8))


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for name in ("registry", "servers"):
        given.add_argument(name)
    main(**vars(given.parse_args()))
