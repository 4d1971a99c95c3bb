"""A live service that reports its own CPU time and memory. `releases` runs this file with each release's library.

It may therefore use only the public API of every release that is compared, and nothing of the benchmarks.
"""

import json
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Any

from totalorder import Subscriber

_POLL_S = 0.05
_ONE_TOPIC = "_topic = 'a'"


def _poll_batches(subscriber: Subscriber[Any], events: int) -> None:
    while events > 0:
        subscriber.ack(batch := subscriber.poll_batch(timeout_s=_POLL_S))
        events -= len(batch.value)


def _iterate(subscriber: Subscriber[Any], events: int) -> None:
    for event in islice(subscriber, events):
        subscriber.ack(event)


def _filter(subscriber: Subscriber[Any], events: int) -> None:
    while (metrics := subscriber.metrics()).delivered + metrics.filtered < events:
        for _ in range(1_000):
            if (event := subscriber.poll(_POLL_S)) is None:
                break
            subscriber.ack(event)


def _run(subscriber: Subscriber[Any], events: int, **options: Any) -> None:
    numbers = count(1)
    subscriber.run(lambda _: next(numbers) == events and subscriber.stop(), signals=False, **options)  # type: ignore[func-returns-value]


WAYS: dict[str, tuple[Callable[[Subscriber[Any], int], None], dict[str, Any]]] = {
    "batches": (_poll_batches, {}),
    "iterator": (_iterate, {}),
    "run": (_run, {}),
    "concurrent": (partial(_run, concurrency=4, keys=lambda event: [event.key]), {}),
    "filtered": (_filter, {"where": _ONE_TOPIC}),
    "earliest": (_run, {"initial": "earliest"}),
}
"""How each way reads a number of events, and its further arguments for the Subscriber."""


def _report() -> None:
    peak_kb = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
    sys.stdout.write(json.dumps({"cpu_s": time.process_time(), "peak_mb": peak_kb * 1_024 / 1e6}) + "\n")
    sys.stdout.flush()


def main(way: str, events: int, **options: Any) -> None:
    """Reports after the start, after the events and at the end. Before the end, it waits for its input to close."""
    read, more = WAYS[way]
    with Subscriber(live=True, **options, **more) as subscriber:
        _report()
        read(subscriber, events)
        _report()

        sys.stdin.read()
        while subscriber.metrics().unconfirmed:
            subscriber.poll(_POLL_S)
    _report()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
