"""The processes of the soak test. Each reports its counts and latencies to `run` through a `Link`."""

import statistics
import sys
import time
from collections.abc import Iterable
from itertools import cycle
from typing import Any

from totalorder.bench.soak.usage import own_allocations
from totalorder.local.link import Link
from totalorder.subscriber import Event, Subscriber

_PAUSE_S = 0.5
"""The pause after an empty poll. It keeps the load light."""
_LEASE_S = 600
"""Short enough for renewals during the run, and long enough for a slow first batch."""


class _Tally:
    """Counts events, checks that none is missing, repeated or out of order, and reports latencies by window."""

    def __init__(self, link: Link) -> None:
        self._link, self._window_s = link, link.spec["window_s"]
        self._numbers: dict[str, int] = {}
        self._g = self._count = 0
        self._latencies: list[float] = []
        self._window_end = time.monotonic() + self._window_s

    def add(self, events: Iterable[Event]) -> None:
        for event in events:
            if event.g <= self._g or event.n != self._numbers.get(event.topic, 0) + 1:
                sys.exit(f"Wrong delivery: event {event.n} of {event.topic} at g {event.g} follows g {self._g}")
            self._g, self._numbers[event.topic] = event.g, event.n
            self._count += 1
            self._latencies.append(time.time() - event.timestamp_ms / 1000)
        if time.monotonic() >= self._window_end and len(self._latencies) > 1:
            cuts = statistics.quantiles(self._latencies, n=100, method="inclusive")
            self._link.report(median_s=cuts[49], p99_s=cuts[98])
            self._latencies, self._window_end = [], time.monotonic() + self._window_s
        self._link.report_throttled(lambda: {"delivered": self._count})


def _subscriber(link: Link) -> None:
    """Delivers events. With `reopen_s`, it replaces its Subscriber at that interval, with each client in turn."""
    from prometheus_client import CollectorRegistry, generate_latest

    from totalorder.monitoring.subscribers import SubscriberCollector

    spec, tally, collector, registry = link.spec, _Tally(link), SubscriberCollector(), CollectorRegistry()
    registry.register(collector)
    for client in cycle(("confluent", "kafka-python")):
        subscriber: Subscriber[Event] = Subscriber(
            **spec["arguments"] | {"client": client}, lease_s=_LEASE_S, save_interval_s=2, start_timeout_s=300
        )
        with subscriber:
            collector.add(subscriber)
            link.report(ready=True)
            until = time.monotonic() + (spec["reopen_s"] or float("inf"))
            while time.monotonic() < until:
                if batch := subscriber.poll_batch(timeout_s=0.1):
                    subscriber.ack(batch)
                    generate_latest(registry)
                tally.add(batch)
                time.sleep(0 if batch else _PAUSE_S)
        if client == "kafka-python":  # Always measure at the same point of the cycle.
            link.report(**own_allocations())


def _relay_client(link: Link) -> None:
    from totalorder.relay import RelayReader

    tally = _Tally(link)
    reader: Any = RelayReader(link.spec["topics"], relays=[link.spec["relay"]], outage_timeout_s=300)
    with reader:
        link.report(ready=True)
        while True:
            tally.add(reader.poll_batch(timeout_s=0.5))


if __name__ == "__main__":
    {"subscriber": _subscriber, "relay-client": _relay_client}[sys.argv[1]](Link())
