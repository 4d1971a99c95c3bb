"""The benchmark's worker processes, which `trial` starts as `python -m totalorder.bench.peers.worker ROLE`.

Like the demo's workers, they exchange JSON lines with their parent on standard input and output.
"""

import socket
import sys
import time
from contextlib import closing
from typing import Any

import numpy as np

from totalorder.bench.peers.clients import PeerSubscriber
from totalorder.bench.peers.kafka import (
    KafkaPublisher,
    MergeSubscriber,
    OrderedSubscriber,
    PlainSubscriber,
    domain_of,
    kafka_topics,
)
from totalorder.bench.peers.load import CLOCKS_MS, Load, Made, parse_payload, payload, topic_name
from totalorder.bench.peers.nats import NatsPublisher, NatsSubscriber
from totalorder.local.link import Link

Publisher = KafkaPublisher | NatsPublisher
_POLL_S = 0.1


class CountingSocket(socket.socket):
    """A socket that counts received bytes, so that all clients are measured in the same way."""

    received = 0

    def recv(self, size: int, flags: int = 0) -> bytes:
        """Receives data and adds its length to the count."""
        data = super().recv(size, flags)
        CountingSocket.received += len(data)
        return data

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        """Receives data into a buffer and adds its length to the count."""
        count = super().recv_into(buffer, nbytes, flags)
        CountingSocket.received += count
        return count


def subscribe(link: Link) -> None:
    """Receives each scenario's events until the parent's next command, then saves the delivery log."""
    socket.socket = CountingSocket  # type: ignore[misc]
    subscriber = _subscriber(link.spec)
    subscriber.prepare()
    link.report(ready=True)
    order = link.await_order()
    received = CountingSocket.received
    subscriber.open()
    with closing(subscriber):
        while "scene" in order:
            order, received = _scene(link, subscriber, order, received)
        link.await_order()


def _scene(link: Link, subscriber: PeerSubscriber, order: dict[str, Any], received: int) -> tuple[dict[str, Any], int]:
    scene, dropped = order["scene"], subscriber.dropped
    rows: list[tuple[int, int, int]] = []
    while not (following := link.order()):
        for value in subscriber.poll(_POLL_S):
            rows.append((*parse_payload(value), time.time_ns() // 1_000))  # noqa: PERF401  (times each delivery)
        link.report_throttled(lambda: {scene: len(rows) + subscriber.dropped - dropped})
    np.save(order["path"], np.array(rows, dtype=np.int64).reshape(-1, 3))
    link.report(**{f"{scene}-received": CountingSocket.received - received})
    return following, CountingSocket.received


def _subscriber(spec: dict[str, Any]) -> PeerSubscriber:
    address, prefix, topics = spec["address"], spec["prefix"], [topic_name(each) for each in spec["topics"]]
    own = [prefix + topic for topic in topics]
    match spec["kind"]:
        case "single":
            return PlainSubscriber(address, kafka_topics(prefix, single=True), only=frozenset(topics))
        case "plain":
            return PlainSubscriber(address, own)
        case "merge":
            return MergeSubscriber(address, own, wait_ms=spec["wait_ms"])
        case "nats":
            return NatsSubscriber(address, topics)
        case _:
            return OrderedSubscriber(address, own, id=spec["id"], domain=domain_of(prefix), live=spec["live"])


def publish(link: Link) -> None:
    """Publishes this producer's share of each load that the parent requests."""
    spec = link.spec
    with closing(_publisher(spec)) as client:
        link.report(ready=True)
        while "load" in (order := link.await_order()):
            for made in Load(**order["load"]).share(spec["producer"]):
                _send(client, made, order["start"] + made.publish_s, CLOCKS_MS[spec["producer"]])
            client.flush()
            link.report(**{f"{order['scene']}-published": True})


def _publisher(spec: dict[str, Any]) -> Publisher:
    if spec["kind"] == "nats":
        return NatsPublisher(spec["address"])
    return KafkaPublisher(spec["address"], spec["prefix"], single=spec["kind"] == "single")


def _send(client: Publisher, made: Made, at_s: float, clock_ms: int) -> None:
    """Publishes an event when it is due, with its creation time by the producer's clock as the timestamp."""
    if (left_s := at_s - time.time()) > 0:
        client.pause(left_s)
    now_us = time.time_ns() // 1_000
    timestamp_ms = round(now_us / 1000 - made.stalled_s * 1000) + clock_ms
    client.send(made.topic, payload(made.event, now_us), timestamp_ms)


ROLES = {"subscribe": subscribe, "publish": publish}

if __name__ == "__main__":
    ROLES[sys.argv[1]](Link())
