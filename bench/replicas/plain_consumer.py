"""A hand-written exactly-once consumer that loads and writes in bulk. It has no replicas and no total order.

It reads the deposits to their end before the transfers, which gives a backlog's order without any merging.
"""

import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from os import environ
from typing import Any

import psycopg
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from totalorder.bench.replicas.constrained_models import PARSERS, Deposit, Transfer

_POLL_S, _TIMEOUT_S = 0.05, 60.0
OFFSETS = "CREATE TABLE offsets (topic text PRIMARY KEY, next_offset bigint NOT NULL)"
_LOAD_IDS = "SELECT id FROM payments WHERE id = ANY(%b::text[])"
_LOAD_REFERENCES = "SELECT reference FROM payments WHERE reference = ANY(%b::text[])"
_LOAD_BALANCES = "SELECT name, balance FROM accounts WHERE name = ANY(%b::text[])"
_SAVE_BALANCES = """
INSERT INTO accounts SELECT * FROM unnest(%b::text[], %b::bigint[])
ON CONFLICT (name) DO UPDATE SET balance = excluded.balance
"""
_SAVE_OFFSET = """
INSERT INTO offsets VALUES (%s, %s) ON CONFLICT (topic) DO UPDATE SET next_offset = excluded.next_offset
"""


def main() -> None:
    """Applies both topics to a new database. The settings come from the environment."""
    # A plan that was prepared while the tables were small would scan them.
    connection = psycopg.connect(environ["DATABASE_URL"].replace("+psycopg", ""), prepare_threshold=None)
    connection.execute(OFFSETS)
    connection.execute("SET enable_seqscan = off")  # The statistics lag while the tables grow.
    connection.commit()

    for topic, offset, payments in batches(int(environ["BATCH_LIMIT"]), PARSERS):
        _apply(connection, payments)
        connection.execute(_SAVE_OFFSET, [topic, offset])
        connection.commit()
    connection.close()
    signal.pause()  # The benchmark ends it, like a service.


def batches(size: int, parsers: Mapping[str, Callable[[bytes], Any]]) -> Iterator[tuple[str, int, list[Any]]]:
    """Yields the events of one topic after the other, each batch with its topic and the offset after it."""
    settings = {
        "bootstrap.servers": environ["KAFKA_SERVERS"],
        "group.id": environ["REPLICA"],
        "enable.auto.commit": False,
        "fetch.queue.backoff.ms": 10,  # By default, a full queue stops fetching for a second.
        "fetch.wait.max.ms": 10,  # Otherwise the last fetch of deposits delays the first one of transfers.
    }
    consumer = Consumer(settings)
    for name, parse in parsers.items():
        topic = environ["TOPIC_PREFIX"] + name
        partition = TopicPartition(topic, 0, OFFSET_BEGINNING)
        offset, end = consumer.get_watermark_offsets(partition, _TIMEOUT_S)
        consumer.assign([partition])
        while offset < end:
            records: list[Any] = consumer.consume(min(size, end - offset), _POLL_S)
            if records:
                offset = records[-1].offset() + 1
                yield topic, offset, [parse(record.value()) for record in records]
    consumer.close()


def _apply(connection: psycopg.Connection[Any], payments: Sequence[Deposit]) -> None:
    names = {name for payment in payments for name in (payment.target, getattr(payment, "source", payment.target))}
    known = {row[0] for row in connection.execute(_LOAD_IDS, [[payment.id for payment in payments]])}
    taken = {row[0] for row in connection.execute(_LOAD_REFERENCES, [[payment.reference for payment in payments]])}
    balances: dict[str, int] = dict(connection.execute(_LOAD_BALANCES, [list(names)]).fetchall())

    rows = []
    for payment in payments:
        if payment.id not in known and payment.reference not in taken:
            known.add(payment.id)
            taken.add(payment.reference)
            status = "accepted" if _book(payment, balances) else "rejected"
            source = getattr(payment, "source", None)
            rows.append((payment.id, status, payment.reference, source, payment.target, payment.amount))

    connection.execute(_SAVE_BALANCES, [list(balances), list(balances.values())])
    with connection.cursor().copy("COPY payments FROM STDIN") as copy:
        for row in rows:
            copy.write_row(row)


def _book(payment: Deposit, balances: dict[str, int]) -> bool:
    if isinstance(payment, Transfer):
        if balances.get(payment.source, 0) < payment.amount:
            return False
        balances[payment.source] -= payment.amount
    balances[payment.target] = balances.get(payment.target, 0) + payment.amount
    return True


if __name__ == "__main__":
    main()
