"""The processes of the soak test. Each reports its counts and latencies to `run` through a `Link`."""

import statistics
import sys
import threading
import time
import zlib
from collections import Counter
from itertools import cycle
from typing import Any

from totalorder.bench.soak.usage import own_allocations
from totalorder.local.link import Link
from totalorder.subscriber import Event, Subscriber

_REOPEN_S = 60
_LEASE_S = 600
"""Short enough for renewals during the run, and long enough for a slow first batch."""


class _Tally:
    """Checks that no event is missing or repeated. A thread reports the count, the order and the latencies."""

    def __init__(self, link: Link) -> None:
        self._link, self._topics = link, link.spec["topics"]
        self._lock = threading.Lock()
        self._offsets: Counter[tuple[str, int]] = Counter()
        self._digests = [0] * len(self._topics)
        """Checksums of the order of the first topic, of the first two, and so on."""
        self._latencies: list[float] = []
        threading.Thread(target=self._report, name="tally", daemon=True).start()

    def add(self, event: Event) -> None:
        partition = event.topic, event.partition
        if event.offset != self._offsets[partition]:
            sys.exit(f"Wrong delivery: offset {event.offset} of {partition} instead of {self._offsets[partition]}")

        with self._lock:
            self._offsets[partition] += 1
            for index in range(self._topics.index(event.topic), len(self._topics)):
                self._digests[index] = zlib.crc32(event.key or b"", self._digests[index])
            self._latencies.append(time.time() - event.timestamp_ms / 1000)

    def _report(self) -> None:
        while True:
            time.sleep(self._link.spec["window_s"])
            with self._lock:
                self._link.report(delivered=self._offsets.total(), digests=self._digests)
                latencies, self._latencies = self._latencies, []
            if len(latencies) > 1:
                cuts = statistics.quantiles(latencies, n=100, method="inclusive")
                self._link.report(median_s=cuts[49], p99_s=cuts[98])


class StampCheck:
    """Checks that `g` rises, and that the events of each topic have consecutive values of `n`."""

    def __init__(self) -> None:
        self._g = 0
        self._numbers: Counter[str] = Counter()

    def add(self, event: Event) -> None:
        """Ends the process if the event cannot be the next one."""
        self._numbers[event.topic] += 1
        if event.g <= self._g or event.n != self._numbers[event.topic]:
            sys.exit(f"Wrong delivery: event {event.n} of {event.topic} at g {event.g} follows g {self._g}")
        self._g = event.g


def _open(link: Link, **arguments: Any) -> Subscriber[Event]:
    return Subscriber(link.spec["topics"], **link.spec["arguments"], **arguments, lease_s=_LEASE_S, start_timeout_s=300)


def _service(link: Link) -> None:
    """The README's subscriber."""
    with _open(link) as subscriber:
        link.report(ready=True)
        subscriber.run(_Tally(link).add)


def _reopened(link: Link) -> None:
    """Reads batches, exports metrics, and keeps replacing its Subscriber, with each client in turn."""
    from prometheus_client import CollectorRegistry, generate_latest

    from totalorder.monitoring.subscribers import SubscriberCollector

    tally, collector, registry = _Tally(link), SubscriberCollector(), CollectorRegistry()
    registry.register(collector)
    for client in cycle(("confluent", "kafka-python")):
        with _open(link, client=client) as subscriber:
            collector.add(subscriber)
            link.report(ready=True)
            until = time.monotonic() + _REOPEN_S
            while time.monotonic() < until:
                if batch := subscriber.poll_batch(timeout_s=0.5):
                    for event in batch:
                        tally.add(event)
                    subscriber.ack(batch)
            generate_latest(registry)
        if client == "kafka-python":  # Always measure at the same point of the cycle.
            link.report(**own_allocations())


def _relay_client(link: Link) -> None:
    """Reads by stamps. A Subscriber that did so would keep the automatic trigger at its fast pace."""
    from totalorder.relay import RelayReader

    tally, stamps = _Tally(link), StampCheck()
    reader: Any = RelayReader(link.spec["topics"], relays=[link.spec["relay"]], outage_timeout_s=300)
    with reader:
        link.report(ready=True)
        while True:
            for event in reader.poll_batch(timeout_s=0.5):
                stamps.add(event)
                tally.add(event)


if __name__ == "__main__":
    {"service": _service, "reopened": _reopened, "relay-client": _relay_client}[sys.argv[1]](Link())
