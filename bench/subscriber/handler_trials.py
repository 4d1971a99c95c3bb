"""One call of `run` on a backlog, with default settings unless the kind of trial needs others."""

import asyncio
import gc
import time
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple

from totalorder.subscriber import AsyncSubscriber, Event, Subscriber

_HANDLER_S = 0.01


class Trial(NamedTuple):
    """`kind` is "threads", "asyncio", "store" or "empty". The first tenth of the events is not timed."""

    kind: str
    concurrency: int | None
    events: int


def measure(trial: Trial, topics: Sequence[str], given: Mapping[str, Any], url: str) -> float:
    """Returns the events per second, or the CPU microseconds per event of all threads for an empty handler."""
    settings, numbers, first = dict(given), count(1), 1 + trial.events // 10
    options: dict[str, Any] = {"concurrency": trial.concurrency, "keys": _keys} if trial.concurrency else {}
    clock, times = time.process_time if trial.kind == "empty" else time.monotonic, list[float]()
    subscriber: Any

    def note(_: Event) -> None:
        if (number := next(numbers)) == first or number == trial.events:
            times.append(clock())
            if number == trial.events:
                subscriber.stop()

    def handle(event: Event, *_: object) -> None:
        time.sleep(_HANDLER_S)
        note(event)

    async def handle_async(event: Event) -> None:
        await asyncio.sleep(_HANDLER_S)
        note(event)

    async def run_async() -> None:
        async with subscriber:
            await subscriber.run(handle_async, **options)

    if trial.kind == "store":
        from sqlalchemy import create_engine

        from totalorder.subscriber.positions.sqlalchemy import SqlAlchemyPositions

        engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"), pool_size=17)
        settings["positions"] = SqlAlchemyPositions(engine, adopt=True)  # The trials share the database.
    elif trial.concurrency is None:
        settings["save_interval_s"] = 1.0  # A concurrent run does not save every acknowledgement either.
    gc.freeze()  # Excludes imported objects from collections, as the other benchmarks' receivers do.
    if trial.kind == "asyncio":
        subscriber = AsyncSubscriber(topics, **settings)
        asyncio.run(run_async())
    else:
        with Subscriber(topics, **settings) as subscriber:
            subscriber.run(note if trial.kind == "empty" else handle, **options)
    each_s = (times[1] - times[0]) / (trial.events - first)
    return each_s * 1e6 if trial.kind == "empty" else 1 / each_s


def _keys(event: Event) -> list[bytes]:
    return (event.key or b"").split(b",")
