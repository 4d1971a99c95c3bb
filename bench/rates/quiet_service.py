"""The README's subscriber and a plain consumer. Each reports its cost and its events on request.

`services` runs this file as a script, so that the plain consumer does not import totalorder.
"""

import json
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

_SENT = struct.Struct("<d")
_SEGMENTS_OUT = struct.Struct("156xI")
"""The field tcpi_data_segs_out of Linux's struct tcp_info. On loopback, each request is one segment."""
_POLL_S = 0.5
_arrivals: list[tuple[float, float]] = []
"""The send time and the arrival time of each event."""


def _handle(event: Any) -> None:
    _arrivals.append((_SENT.unpack_from(event.value)[0], time.time()))


def _run(topics: Sequence[str], **options: Any) -> None:
    import totalorder as to

    with to.Subscriber(topics, live=True, initial="earliest", **options) as subscriber:
        _start_reporting()
        subscriber.run(_handle)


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
