"""The services, as the manual teaches them. They use only the public API."""

import asyncio
from contextlib import ExitStack
from typing import Any

import totalorder as to
from totalorder.bench.services.task import HEAD, Meter, Task
from totalorder.bench.services.transfers import UPDATE, updates

_START_S, _POLL_S, _AT_ONCE = 600.0, 0.5, 1_000


def serve(task: Task, meter: Meter) -> None:
    """Runs the task's service until the meter stops it."""
    with ExitStack() as stack:
        store, handler = _store_and_handler(stack, task, meter)
        options = {"id": task.id, "domain": task.domain, "bootstrap_servers": task.servers, "positions": store}
        options |= {"live": True, "initial": "now", "start_timeout_s": _START_S}
        if task.service.is_async:
            asyncio.run(_serve_async(task, meter, handler, options))
        else:
            _serve_blocking(task, meter, handler, options)


def _serve_blocking(task: Task, meter: Meter, handler: Any, options: dict[str, Any]) -> None:
    with to.Subscriber(task.topics, **options) as subscriber:
        meter.start(subscriber.stop)
        if task.service.way == "run":
            subscriber.run(handler, **_run_options(task))
        elif task.service.way == "iterator":
            for event in subscriber:
                handler(event)
                subscriber.ack(event)
        else:
            while not meter.is_done:
                if batch := subscriber.poll_batch(_AT_ONCE, _POLL_S):
                    for value in batch.value:
                        meter.note(value)
                    subscriber.ack(batch)
        meter.finish()


async def _serve_async(task: Task, meter: Meter, handler: Any, options: dict[str, Any]) -> None:
    async with to.AsyncSubscriber(task.topics, **options) as subscriber:
        meter.start(subscriber.stop)
        if task.service.way == "run":
            await subscriber.run(handler, **_run_options(task))
        elif task.service.way == "iterator":
            async for event in subscriber:
                await handler(event)
                await subscriber.ack(event)
        else:
            while not meter.is_done:
                if batch := await subscriber.poll_batch(_AT_ONCE, _POLL_S):
                    for value in batch.value:
                        meter.note(value)
                    await subscriber.ack(batch)
        meter.finish()


def _run_options(task: Task) -> dict[str, Any]:
    service, options = task.service, dict[str, Any]()
    if service.concurrency is not None:
        options |= {"concurrency": service.concurrency, "keys": _accounts}
    if service.batch_size is not None:
        options["batch_size"] = service.batch_size
    return options


def _accounts(event: Any) -> list[int]:
    return [update["id"] for update in updates(HEAD.unpack_from(event.value)[1])]


def _store_and_handler(stack: ExitStack, task: Task, meter: Meter) -> tuple[Any, Any]:
    """Each store adopts the id, which may have subscribed before its backlog was published."""
    note, address, statement = meter.note, task.address, UPDATE

    def handle(event: Any) -> None:
        note(event.value)

    async def handle_async(event: Any) -> None:
        note(event.value)

    def transfer(event: Any, connection: Any) -> None:
        for update in updates(note(event.value)):
            connection.execute(statement, update)

    async def transfer_async(event: Any, connection: Any) -> None:
        for update in updates(note(event.value)):
            await connection.execute(statement, update)

    def forward(event: Any, transaction: Any) -> None:
        note(event.value)
        transaction.produce(address, event.value, key=event.key)

    if task.service.store is None:
        return None, handle_async if task.service.is_async else handle
    if task.service.store == "sqlite":
        return to.SqlitePositions(address, adopt=True), transfer
    if task.service.store == "kafka":
        store = to.KafkaPositions(f"{address}.position", bootstrap_servers=task.servers, adopt=True)
        return stack.enter_context(store), forward

    from sqlalchemy import create_engine, text
    from sqlalchemy.ext.asyncio import create_async_engine

    statement = text(UPDATE)  # type: ignore[assignment]
    if task.service.is_async:
        return to.SqlAlchemyPositions(create_async_engine(address), adopt=True), transfer_async
    return to.SqlAlchemyPositions(create_engine(address), adopt=True), transfer
