"""The plain consumer of change data capture; `totalorder.demo.worker` describes how it is run."""

import json
from collections.abc import Iterator
from typing import Any

from totalorder.local.link import Link

_POLL_S = 0.2


def records(servers: str, topics: list[str]) -> Iterator[list[Any]]:
    """Yields what each poll of an ordinary consumer returns, from the start of the topics."""
    from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

    consumer = Consumer({"bootstrap.servers": servers, "group.id": "plain", "enable.auto.commit": False})
    known = consumer.list_topics().topics
    consumer.assign([TopicPartition(name, at, OFFSET_BEGINNING) for name in topics for at in known[name].partitions])
    while True:
        first = consumer.poll(_POLL_S)
        yield [] if first is None else [one for one in (first, *consumer.consume(1000, 0)) if not one.error()]


def plain(demo: Link) -> None:
    """Inserts each row as it arrives, and counts those that a foreign key rejects."""
    import psycopg
    from psycopg.sql import SQL, Identifier, Placeholder

    rows = violations = 0
    with psycopg.connect(demo.spec["url"], autocommit=True) as replica:
        for batch in records(demo.spec["servers"], demo.spec["topics"]):
            for record in batch:
                value = json.loads(record.value())
                row, table = value["after"], Identifier(value["source"]["table"])
                names, marks = SQL(", ").join(map(Identifier, row)), SQL(", ").join(Placeholder() * len(row))
                try:
                    replica.execute(SQL("INSERT INTO {} ({}) VALUES ({})").format(table, names, marks), [*row.values()])
                except psycopg.errors.ForeignKeyViolation:
                    violations += 1
                rows += 1
            if batch:
                demo.report(rows=rows, violations=violations)


if __name__ == "__main__":
    plain(Link())
