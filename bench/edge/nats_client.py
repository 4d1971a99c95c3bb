"""A process that does a member's work through NATS: it publishes to one JetStream stream and reads all of it."""

import asyncio
import contextlib
import os
import socket
import struct
import time
from pathlib import Path
from typing import Any

from totalorder.bench.harness.nats_server import REQUEST_TIMEOUT_S, connect, subject
from totalorder.edge.demo.history import Entry, HistoryWriter
from totalorder.edge.demo.member import commands, label_of, report, value_of

_TCP_INFO = struct.Struct("120xQQ")
"""The fields tcpi_bytes_acked and tcpi_bytes_received of Linux's struct tcp_info."""


def _tcp_bytes() -> int:
    """Returns the bytes sent and received on this process's connections. The client counts only payloads."""
    total = 0
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):  # `fromfd` leaks a copy of anything else.
                with socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as copy:
                    info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
                    total += sum(_TCP_INFO.unpack(info))
    return total


def _place(sequence: int) -> str:
    """Returns a stream sequence number in the form of a place, so that the same check applies."""
    return f"{sequence:019d}-stream-{sequence}"


async def _watch() -> None:
    while True:
        report(bytes=_tcp_bytes())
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
