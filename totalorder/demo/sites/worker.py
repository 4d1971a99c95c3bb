"""The roles of the processes of a local federation; `totalorder.demo.worker` describes how they are run."""

import json
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from totalorder.demo.sites.deployment import TIMEOUT_S, topic_of
from totalorder.demo.sites.regions import ORDERED, export_id
from totalorder.kafka.kafka_python import clients
from totalorder.local.link import Link
from totalorder.sites.federation import Federation, Site
from totalorder.subscriber import Subscriber

_POLL_S = 0.1


def publish(demo: Link) -> None:
    """Publishes on schedule with ordinary producers. The key has the event's number and the time of sending."""
    events = json.loads(Path(demo.spec["events"]).read_text(encoding="utf-8"))
    with ExitStack() as stack:
        federation = Federation.load(demo.spec["federation"])
        sites = [federation.site(name) for name in {site for _, site, _ in events}]
        producers = {site.name: stack.enter_context(clients.producer(site.bootstrap_servers)) for site in sites}
        for site, producer in producers.items():
            producer.partitions_for(topic_of(site))
        start = time.monotonic()
        for number, (due_s, site, value) in enumerate(events, demo.spec["first"]):
            time.sleep(max(0.0, start + due_s - time.monotonic()))
            producers[site].send(topic_of(site), key=f"{number} {time.time_ns()}".encode(), value=value.encode())
        for producer in producers.values():
            producer.flush(TIMEOUT_S)
    demo.report(done=True)
    demo.await_order()


def read(demo: Link) -> None:
    """Reads some sites. `kind` is "federation", "domain" for a Subscriber without one, or "plain" for consumers.

    With "region", it is a local service of the first site, which reads that site's ordered topic.
    """
    sites = [Federation.load(demo.spec["federation"]).site(name) for name in demo.spec["sites"]]
    received: list[tuple[int, float]] = []
    total = 0
    for keys in _plain(sites) if demo.spec["kind"] == "plain" else _ordered(demo.spec, sites):
        now_ns = time.time_ns()
        received += [(int(number), (now_ns - int(sent_ns)) / 1e6) for number, sent_ns in map(bytes.split, keys)]
        total += len(keys)
        demo.report_throttled(lambda total=total: {"count": total})  # type: ignore[misc]
        order = demo.order()
        if order.get("report"):
            demo.report(received=received)
            received = []
        if order.get("stop"):
            return


def _ordered(spec: dict[str, Any], sites: list[Site]) -> Iterator[list[Any]]:
    if spec["kind"] == "domain":
        topics = [topic_of(sites[0].name)]
        where = {"domain": sites[0].domain, "bootstrap_servers": sites[0].bootstrap_servers}
    elif spec["kind"] == "region":
        topics, export = [ORDERED], export_id(sites[0].name)
        where = {"domain": sites[0].domain, "bootstrap_servers": sites[0].bootstrap_servers, "export": export}
    else:
        topics = [f"{site.name}/{topic_of(site.name)}" for site in sites]
        where = {"federation": spec["federation"], "home": spec["home"]}
    settings: dict[str, Any] = {"live": spec["live"], "save_interval_s": 1.0, "start_timeout_s": TIMEOUT_S, **where}
    with Subscriber(topics, id=spec["id"], client=spec.get("client", "kafka-python"), **settings) as subscriber:
        while True:
            batch = subscriber.poll_batch(1_000, _POLL_S)
            yield batch.key
            subscriber.ack(batch)


def _plain(sites: list[Site]) -> Iterator[list[Any]]:
    """Interleaves one ordinary consumer for each site, as their records arrive."""
    arrived: queue.SimpleQueue[list[bytes]] = queue.SimpleQueue()

    def consume(consumer: Any) -> None:
        while True:
            for records in consumer.poll(timeout_ms=1000).values():
                arrived.put([record.key for record in records])

    for site in sites:
        consumer = clients.consumer(site.bootstrap_servers)
        (partition,) = clients.assign(consumer, [(topic_of(site.name), 0)])
        consumer.seek(partition, consumer.end_offsets([partition])[partition])
        threading.Thread(target=consume, args=(consumer,), daemon=True).start()
    while True:
        try:
            yield arrived.get(timeout=_POLL_S)
        except queue.Empty:
            yield []


ROLES: dict[str, Callable[[Link], None]] = {"publish": publish, "read": read}

if __name__ == "__main__":
    ROLES[sys.argv[1]](Link())
