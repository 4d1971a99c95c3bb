"""A small domain on in-memory Kafka, for tests of the Subscriber's visible behaviour."""

import random
from collections.abc import Iterable, Sequence
from typing import Any

from sim.sequencer import Domain, SimSequencer

from totalorder.kafka.transport import Partition
from totalorder.subscriber import AsyncSubscriber, Event, Subscriber
from totalorder.testing.kafka import SimKafka, SimTransport


class Simulation:
    """A domain with topics a, b, c of two partitions each, a sequencer that runs at each poll, and a clock."""

    def __init__(self, **domain: object) -> None:
        self.kafka = SimKafka()
        self.now = 0.0
        self.suspended = 0.0
        """Time spent suspended, which only the wall clock counts."""
        for topic in "abc":
            self.kafka.create(topic, 2)
        self.rng = random.Random(1)
        self.sequencer = SimSequencer(self.kafka, Domain(**domain), list("abc"), self.rng)  # type: ignore[arg-type]
        self.running = True
        self.count = 0

    def tick(self, timeout_s: float) -> None:
        self.now += max(timeout_s, 0.001)
        self.sequencer.time_ms += max(1, round(timeout_s * 1000))
        if self.running:
            self.sequencer.run()

    def publish(self, topic: str, value: str | None = None) -> None:
        self.count += 1
        partition = Partition(topic, self.count % 2)
        text = value if value is not None else f"{topic}{self.count}"
        self.kafka.append(partition, value=text.encode(), timestamp_ms=self.count)

    def crash_in_trigger(self, cuts: int, *, limit: int, stamps: Sequence[int], grants: int = 0) -> None:
        """Start a trigger or its replay, write so many records to each stamps partition and to grants, and crash."""
        job = self.sequencer
        job.run(limit=limit, cuts=cuts, crash_after=0)
        counts = {Partition(job.names.stamps, number): count for number, count in enumerate(stamps)}
        for stream in job.writes(job.results(job.planned)):
            for at, key, value, headers in stream[: counts.get(stream[0][0], grants)]:
                self.kafka.append(at, key=key, value=value, headers=headers, timestamp_ms=job.planned[0].time_ms)
        job.restart()

    def transport(self) -> SimTransport:
        return SimTransport(self.kafka, self.rng, self.tick)

    def subscriber(
        self,
        topics: Iterable[str],
        id: str = "s",  # noqa: A002
        transport: SimTransport | None = None,
        **settings: object,
    ) -> Subscriber[Any]:
        return Subscriber(list(topics), **self.settings(id, transport), **settings)  # type: ignore[arg-type]

    def async_subscriber(
        self,
        topics: Iterable[str],
        id: str = "s",  # noqa: A002
        transport: SimTransport | None = None,
        **settings: object,
    ) -> AsyncSubscriber[Any]:
        return AsyncSubscriber(list(topics), **self.settings(id, transport), **settings)  # type: ignore[arg-type]

    def settings(self, id: str, transport: SimTransport | None) -> dict[str, Any]:  # noqa: A002
        return {
            "id": id,
            "domain": "d",
            "transport": transport or self.transport(),
            "clock": lambda: self.now,
            "wall_clock": lambda: 1_000 + self.now + self.suspended,
        }


def await_ready(subscriber: Subscriber, count: int) -> None:
    """Read until `count` events are ready for delivery."""
    while len(subscriber._session.ready) < count:
        subscriber._session.pump(0)


def take(subscriber: Subscriber, count: int) -> list[Event]:
    """Return and acknowledge the next `count` events."""
    events = []
    for _ in range(count):
        event = subscriber.poll(60)
        assert event is not None
        subscriber.ack(event)
        events.append(event)
    return events
