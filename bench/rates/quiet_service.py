"""The README's subscriber, its variants and a plain consumer. Each reports its cost and its events when asked.

`services` runs this file with each release's library. It may therefore use only the public API of every release that is
compared, and nothing of the benchmarks.
"""

import asyncio
import json
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

_SENT = struct.Struct("<d")
_SEGMENTS_OUT = struct.Struct("156xI")
"""The field tcpi_data_segs_out of Linux's struct tcp_info. On loopback, each request is one segment."""
_POLL_S = 0.5
_arrivals: list[tuple[float, float]] = []
"""The send time and the arrival time of each event."""


def _handle(event: Any) -> None:
    _arrivals.append((_SENT.unpack_from(event.value)[0], time.time()))


def _run(topics: Sequence[str], concurrency: int | None = None, **options: Any) -> None:
    import totalorder as to

    with to.Subscriber(topics, live=True, initial="earliest", **options) as subscriber:
        _start_reporting()
        subscriber.run(_handle, concurrency=concurrency, keys=(lambda event: [event.key]) if concurrency else None)


def _run_async(topics: Sequence[str], **options: Any) -> None:
    import totalorder as to

    async def handle(event: Any) -> None:
        _handle(event)

    async def serve() -> None:
        async with to.AsyncSubscriber(topics, live=True, initial="earliest", **options) as subscriber:
            _start_reporting()
            await subscriber.run(handle)

    asyncio.run(serve())


def _read(topics: Sequence[str], **options: Any) -> None:
    import totalorder as to

    del options["id"], options["start_timeout_s"]
    with to.Reader(topics, live=True, start="earliest", **options) as reader:
        _start_reporting()
        for event in reader:
            _handle(event)


def _consume(topics: Sequence[str], bootstrap_servers: str, **_: Any) -> None:
    from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

    consumer = Consumer({"bootstrap.servers": bootstrap_servers, "group.id": "bench", "enable.auto.commit": "false"})
    described = consumer.list_topics().topics
    consumer.assign([TopicPartition(one, at, OFFSET_BEGINNING) for one in topics for at in described[one].partitions])
    _start_reporting()
    while True:
        if (record := consumer.poll(_POLL_S)) is not None and record.error() is None:
            _arrivals.append((_SENT.unpack_from(record.value() or b"")[0], time.time()))


KINDS: dict[str, Callable[..., None]] = {
    "run": _run,
    "asyncio": _run_async,
    "concurrent": partial(_run, concurrency=8),
    "standby": partial(_run, standby=True),
    "group": partial(_run, group_id="service"),
    "reader": _read,
    "plain": _consume,
}


def _requests() -> int:
    """Returns the number of requests that were sent on the open connections."""
    count = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError, struct.error):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):  # `fromfd` leaks a copy of anything else.
                with socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as copy:
                    info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SEGMENTS_OUT.size)
                    count += _SEGMENTS_OUT.unpack(info)[0]
    return count


def _start_reporting() -> None:
    threading.Thread(target=_report, daemon=True).start()


def _report() -> None:
    """Responds to each line of input, with the events since the last. The CPU time leaves out this thread's."""
    reported = 0
    for _ in sys.stdin:
        rows = _arrivals[reported:]
        reported += len(rows)
        figures = {"at_s": time.time(), "cpu_s": time.process_time() - time.thread_time(), "requests": _requests()}
        sys.stdout.write(json.dumps(figures | {"arrivals": rows}) + "\n")
        sys.stdout.flush()
    os._exit(0)  # The benchmark has ended.


if __name__ == "__main__":
    task = json.loads(sys.argv[1])
    KINDS[task.pop("kind")](**task)
