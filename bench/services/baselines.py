"""Hand-written consumers that do the services' work with the same drivers, exactly once but in no common order."""

import asyncio
import sqlite3
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager, closing
from typing import Any

from totalorder.bench.services.task import Meter, Task
from totalorder.bench.services.transfers import SAVE_OFFSET, UPDATE, updates

_POLL_S, _TIMEOUT_S = 0.5, 600.0
_COMMIT_INTERVAL_S = 0.1
"""That of Kafka Streams with exactly-once processing."""
_AT_ONCE = 1_000


def serve(task: Task, meter: Meter) -> None:
    """Runs the task's baseline until the meter is done."""
    if task.service.way == "aiokafka":
        asyncio.run(_iterate_async(task, meter) if task.service.store is None else _transfer_async(task, meter))
        return

    from confluent_kafka import Consumer, TopicPartition

    settings = {"bootstrap.servers": task.servers, "group.id": task.id, "enable.auto.commit": "false"}
    with closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, 0, offset) for topic, offset in task.offsets.items()])
        ways = {None: _poll, "postgresql": _use_postgresql, "sqlite": _use_sqlite, "kafka": _forward}
        ways[task.service.store](task, meter, consumer)
        meter.finish()


def _poll(_: Task, meter: Meter, consumer: Any) -> None:
    consumer.poll(_POLL_S)  # It connects. No event has been published yet.
    meter.start()
    while not meter.is_done:
        if (record := consumer.poll(_POLL_S)) is not None:
            meter.note(record.value())


def _use_postgresql(task: Task, meter: Meter, consumer: Any) -> None:
    from sqlalchemy import create_engine, text

    with create_engine(task.address).connect() as connection:
        _transfer(task, meter, consumer, connection, connection.begin, text)


def _use_sqlite(task: Task, meter: Meter, consumer: Any) -> None:
    with closing(sqlite3.connect(task.address)) as connection:
        _transfer(task, meter, consumer, connection, lambda: connection, str)


def _transfer(
    task: Task,
    meter: Meter,
    consumer: Any,
    connection: Any,
    transaction: Callable[[], AbstractContextManager[Any]],
    prepare: Callable[[str], Any],
) -> None:
    """Saves the offsets in the transaction of their events."""
    statement, save_offset = prepare(UPDATE), prepare(SAVE_OFFSET)
    meter.start()
    while not meter.is_done:
        if not (records := consumer.consume(task.service.batch_size or 1, _POLL_S)):
            continue

        with transaction():
            offsets = {}
            for record in records:
                for update in updates(meter.note(record.value())):
                    connection.execute(statement, update)
                offsets[record.topic()] = record.offset() + 1
            for topic, offset in offsets.items():
                connection.execute(save_offset, {"topic": topic, "offset": offset})


def _forward(task: Task, meter: Meter, consumer: Any) -> None:
    from confluent_kafka import Producer

    producer = Producer({"bootstrap.servers": task.servers, "transactional.id": task.id})
    producer.init_transactions(_TIMEOUT_S)
    producer.list_topics(task.address, _TIMEOUT_S)  # Otherwise the first commit waits a second for the metadata.

    def commit() -> None:
        offsets = consumer.position(consumer.assignment())
        if offsets := [partition for partition in offsets if partition.offset >= 0]:
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), _TIMEOUT_S)
        producer.commit_transaction(_TIMEOUT_S)

    consumer.committed(consumer.assignment(), _TIMEOUT_S)  # The first such request creates the topic of offsets.
    meter.start()
    while not meter.is_done:
        producer.begin_transaction()
        commit_at = time.monotonic() + _COMMIT_INTERVAL_S
        while not meter.is_done and time.monotonic() < commit_at:
            for record in consumer.consume(_AT_ONCE, _COMMIT_INTERVAL_S / 10):
                meter.note(value := record.value())
                producer.produce(task.address, value, record.key())
        commit()


@asynccontextmanager
async def _async_consumer(task: Task) -> AsyncIterator[Any]:
    from aiokafka import AIOKafkaConsumer, TopicPartition

    async with AIOKafkaConsumer(bootstrap_servers=task.servers, isolation_level="read_committed") as consumer:
        consumer.assign([TopicPartition(topic, 0) for topic in task.offsets])
        for topic, offset in task.offsets.items():
            consumer.seek(TopicPartition(topic, 0), offset)
        yield consumer


async def _iterate_async(task: Task, meter: Meter) -> None:
    async def handle(record: Any) -> None:
        meter.note(record.value)

    async with _async_consumer(task) as consumer:
        meter.start()
        async for record in consumer:
            await handle(record)
            if meter.is_done:
                break
        meter.finish()


async def _transfer_async(task: Task, meter: Meter) -> None:
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import create_async_engine

    statement, save_offset = text(UPDATE), text(SAVE_OFFSET)
    engine = create_async_engine(task.address)
    async with _async_consumer(task) as consumer, engine.connect() as connection:
        meter.start()
        while not meter.is_done:
            fetched = await consumer.getmany(timeout_ms=_POLL_S * 1_000, max_records=task.service.batch_size or 1)
            async with connection.begin():
                for partition, records in fetched.items():
                    for record in records:
                        for update in updates(meter.note(record.value)):
                            await connection.execute(statement, update)
                    await connection.execute(save_offset, {"topic": partition.topic, "offset": records[-1].offset + 1})
        meter.finish()
    await engine.dispose()
