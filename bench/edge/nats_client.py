"""A process that does a member's work through NATS: it publishes to one JetStream stream and reads all of it."""

import asyncio
import time
from pathlib import Path
from typing import Any

from totalorder.bench.harness.nats_server import REQUEST_TIMEOUT_S, connect, subject
from totalorder.bench.harness.usage import tcp_bytes
from totalorder.edge.demo.history import Entry, HistoryWriter
from totalorder.edge.demo.member import commands, label_of, report, value_of


def _place(sequence: int) -> str:
    """Returns a stream sequence number in the form of a place, so that the same check applies."""
    return f"{sequence:019d}-stream-{sequence}"


async def _watch() -> None:
    while True:
        report(bytes=sum(tcp_bytes()))
        await asyncio.sleep(1)


async def _main() -> None:
    lines = commands()
    spec = await anext(lines)
    history = HistoryWriter(Path(spec["history"]))

    async def deliver(message: Any) -> None:
        history.delivered(Entry(label_of(message.data), _place(message.metadata.sequence.stream), time.monotonic()))

    connection = await connect(spec["url"])
    stream = connection.jetstream(timeout=REQUEST_TIMEOUT_S)
    await stream.subscribe(subject("demo"), cb=deliver, ordered_consumer=True)
    watcher = asyncio.create_task(_watch())
    async for command in lines:
        began = time.monotonic()
        ack = await stream.publish(subject("demo"), value_of(command["publish"], command["size"]))
        history.published(Entry(command["publish"], _place(ack.seq), began))
    watcher.cancel()
    await connection.close()


if __name__ == "__main__":
    asyncio.run(_main())
