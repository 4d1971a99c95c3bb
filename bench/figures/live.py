"""Measures the real job's latency and throughput on a local broker, for the paper's figures 9, 10, 13 and 14."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from totalorder.bench.figures.load import publish_keys, receive_stamps
from totalorder.bench.harness.batches import BatchTimes
from totalorder.bench.harness.cluster import Cluster, subscribe
from totalorder.bench.harness.latency import Receiver, percentiles_ms
from totalorder.bench.harness.lifecycle import Resource
from totalorder.bench.harness.outcome import progress
from totalorder.bench.harness.stamps import Arrival, Assemblers
from totalorder.bench.harness.topics import TOPICS, log_bytes
from totalorder.bench.harness.worker import Task
from totalorder.bench.workload import Floats, Workload, topic_name
from totalorder.errors import Error
from totalorder.kafka.kafka_python import clients as kafka_clients

_TIMEOUT_S = 120.0


@dataclass(frozen=True, kw_only=True)
class LoadPoint:
    """One phase: `rate` events per second, with a total of `subscriptions` (subscriber, topic) pairs."""

    shape: float
    subscriptions: int
    rate: int


@dataclass(frozen=True, kw_only=True)
class Seen:
    """The results of one phase.

    Latency is the time from publishing an event until a consumer has its stamp. Throughput is measured from the first
    publication to the last stamp. Bytes are log sizes per event.
    """

    events: int
    mean_ms: float
    p50_ms: float
    p99_ms: float
    stamps_per_s: float
    event_bytes: float
    stamp_bytes: float

    @property
    def stamps_share(self) -> float:
        """The stamps' fraction of all outgoing bytes when events and stamps are each read once."""
        return self.stamp_bytes / (self.event_bytes + self.stamp_bytes)


@dataclass(frozen=True, kw_only=True)
class Domains:
    """The parameters shared by all measured domains. Each shape and number of subscriptions gets its own domain."""

    subscribers: int
    warm_up_s: float
    phase_s: float
    topics: int = 1_000


def measured(domains: Domains, loads: Sequence[LoadPoint]) -> dict[LoadPoint, Seen]:
    """Runs all loads in one Spark session, grouped by domain."""
    progress("Starting a broker and Spark")
    found: dict[LoadPoint, Seen] = {}
    with Cluster(TOPICS, topic_by="key") as cluster, kafka_clients.admin(cluster.servers) as admin:
        published = SendTimes()
        for shape, subscriptions in dict.fromkeys((load.shape, load.subscriptions) for load in loads):
            own = [load for load in loads if (load.shape, load.subscriptions) == (shape, subscriptions)]
            with _Domain(cluster, admin, domains, own[0], published) as domain:
                for load in own:
                    domain.publish(load.rate, domains.phase_s)
                seen = domain.seen()
            for load, each in zip(own, seen, strict=True):
                progress(f"shape {shape}, {subscriptions:,} subscriptions, {load.rate:,}/s: mean {each.mean_ms:.0f} ms")
                found[load] = each
    return found


class SendTimes:
    """Records each event's send time by Kafka topic and offset."""

    def __init__(self) -> None:
        self._sent: dict[str, Floats] = dict.fromkeys(TOPICS, np.zeros(0))

    def add(self, topics: Sequence[str], sent: Floats) -> dict[str, range]:
        """Records events in send order and returns their offsets by topic."""
        names, found = np.array(topics), {}
        for topic, before in self._sent.items():
            self._sent[topic] = np.concatenate([before, sent[names == topic]])
            found[topic] = range(len(before), len(self._sent[topic]))
        return found

    def times_of(self, offsets: Mapping[str, range]) -> Floats:
        """Returns the send times of these events, grouped by Kafka topic."""
        return np.concatenate([self._sent[topic][own.start : own.stop] for topic, own in offsets.items()])


class _Phase(NamedTuple):
    offsets: Mapping[str, range]
    event_bytes: int
    stamp_bytes: int


class _Domain(Resource):
    """A domain with its subscriptions, a warmed-up job and a process that receives its stamps."""

    def __init__(self, cluster: Cluster, admin: Any, domains: Domains, load: LoadPoint, published: SendTimes) -> None:
        self._cluster, self._admin, self._domains, self._published = cluster, admin, domains, published
        self._workload = Workload(topics=domains.topics, shape=load.shape)
        self._subscriptions = self._workload.subscriptions(
            domains.subscribers, load.subscriptions // domains.subscribers
        )
        name = f"figures-{load.shape}-{load.subscriptions}"
        self._settings = cluster.settings(name, starting_offsets="latest")
        self._warm_up_rate = load.rate
        self._read = 0
        self._phases: list[_Phase] = []

    def _open(self, stack: ExitStack) -> None:
        rows = self._subscriptions.tolist()
        subscribe(self._settings, [[topic_name(topic) for topic in row] for row in rows])
        self._times = BatchTimes(stack.enter_context(self._cluster.sequencing(self._settings)))
        self._until_read(len(rows))
        self._receiver = stack.enter_context(Receiver(receive_stamps, self._cluster.servers, self._settings.domain))
        self.publish(self._warm_up_rate, self._domains.warm_up_s)
        self._phases.clear()

    def publish(self, rate: int, seconds: float) -> None:
        """Publishes events for `seconds` and waits until they are stamped."""
        count = round(rate * seconds)
        drawn = self._workload.events(count)
        # Each Kafka topic has one partition. A key always goes to the same one, as with any producer.
        topics = [TOPICS[topic % len(TOPICS)] for topic in drawn.tolist()]
        keys = [topic_name(topic) for topic in drawn.tolist()]
        before = self._log_bytes()
        with Task(publish_keys, self._cluster.servers, topics, keys, rate) as publisher:
            sent = publisher.receive(f"Publishing {rate} events/s", 3 * seconds + _TIMEOUT_S, check=self._times.check)
        offsets = self._published.add(topics, sent)
        self._until_read(count)
        events, stamps = (after - was for after, was in zip(self._log_bytes(), before, strict=True))
        self._phases.append(_Phase(offsets, events, stamps))

    def seen(self) -> list[Seen]:
        """Returns the results of each phase after the warm-up."""
        self._receiver.pipe.send("enough")
        stamps = stamp_times(self._receiver.receive("Receiving stamps", _TIMEOUT_S), self._settings.domain)
        return [
            summary(
                self._published.times_of(phase.offsets),
                times_of(phase.offsets, stamps),
                phase.event_bytes,
                phase.stamp_bytes,
            )
            for phase in self._phases
        ]

    def _until_read(self, rows: int) -> None:
        self._read += rows
        self._times.until_read(self._read, _TIMEOUT_S)

    def _log_bytes(self) -> tuple[int, int]:
        """Returns the log sizes of the events and of the stamps."""
        return log_bytes(self._admin, *TOPICS), log_bytes(self._admin, self._settings.own_topics.stamps)


def stamp_times(arrivals: Sequence[Arrival], domain: str) -> dict[tuple[str, int], float]:
    """Maps each event's (Kafka topic, offset) to the arrival time of the record that completed its stamp."""
    found: dict[tuple[str, int], float] = {}
    for at, batch in Assemblers(domain).add(arrivals):
        names = [source.topic for source in batch.sources]
        for source, offset in zip(batch.rows.source.tolist(), batch.rows.offset.tolist(), strict=True):
            found[names[source], offset] = at
    return found


def times_of(offsets: Mapping[str, range], stamps: Mapping[tuple[str, int], float]) -> Floats:
    """Returns the arrival times of these events' stamps, grouped by Kafka topic. Raises Error if one is missing."""
    try:
        return np.array([stamps[topic, offset] for topic, own in offsets.items() for offset in own])
    except KeyError as missing:
        raise Error(
            f"No stamp arrived for the event at {missing}", remedy="Please report this with the output above"
        ) from None


def summary(sent: Floats, stamped: Floats, event_bytes: int, stamp_bytes: int) -> Seen:
    """Computes the results of one phase from the events' send times and their stamps' arrival times."""
    p50_ms, p99_ms = percentiles_ms(stamped - sent)
    return Seen(
        events=len(sent),
        mean_ms=float((stamped - sent).mean()) * 1_000,
        p50_ms=p50_ms,
        p99_ms=p99_ms,
        stamps_per_s=float(len(sent) / (stamped.max() - sent.min())),
        event_bytes=event_bytes / len(sent),
        stamp_bytes=stamp_bytes / len(sent),
    )
