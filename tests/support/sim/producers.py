"""Simulated producers and administrators: everything that writes to Kafka except the job and the subscribers."""

from typing import TYPE_CHECKING

from sim.lifecycles import START_MS

from totalorder.kafka.transport import Partition

if TYPE_CHECKING:
    from sim.simulation import Simulation

DECADES_MS = 10**12
_JUNK = [
    b"junk",
    b"",
    b"{}",
    b"[1]",
    b"\xff\xfe",
    b'{"v":2,"kind":"renew","id":"s0","generation":1,"nonce":"x"}',
    b'{"v":1,"kind":"renew","id":"s0","generation":1,"nonce":"x"}',
    b'{"v":1,"kind":"unsubscribe","id":"s1","generation":1,"nonce":"x"}',
    b'{"v":1,"kind":"unknown","id":"s0"}',
    b'{"v":1,"kind":"claim","incarnation":1,"owner":"simulated"}',
    b'{"v":1,"kind":"claim","incarnation":1,"owner":"simulated","more":1}',
]


class Producers:
    """The producers of a run. Those of one Kafka topic share a clock, which may be skewed."""

    def __init__(self, sim: "Simulation") -> None:
        self._sim, self._rng = sim, sim.rng
        off_ms = [0, 2_000, -2_000, -DECADES_MS] if sim.has("clocks") else [0]
        self._clocks_ms = {name: self._rng.choice(off_ms) for name in sim.kafka_topics}
        self._count = self._filled = 0

    def publish(self) -> None:
        """Publish one event, with or without a pub/sub topic."""
        rng, sim = self._rng, self._sim
        self._count += 1
        topic = rng.choice(sim.topics)
        kafka_topic = topic if sim.domain.topic_by == "topic" else rng.choice(sim.kafka_topics)
        if kafka_topic not in sim.kafka.topics:
            return
        at = Partition(kafka_topic, self._partition_of(sim.kafka.topics[kafka_topic]))
        name: bytes | None = topic.encode()
        if rng.random() < 0.1:
            name = rng.choice([None, b"", b"\xff", b"nobody"])
        now_ms = START_MS + round(sim.now * 1000) + self._clocks_ms[kafka_topic]
        times = [now_ms, now_ms - rng.randint(0, 3000), 0, now_ms + DECADES_MS] if sim.has("clocks") else [now_ms]
        sim.kafka.append(
            at,
            key=name if sim.domain.topic_by == "key" else None,
            value=None if rng.random() < 0.1 else f"{self._count}".encode(),
            headers=[("t", b"first"), ("t", name), ("u", b"last")] if sim.domain.topic_by == "header:t" else [],
            timestamp_ms=rng.choice(times),
        )
        if sim.has("gaps") and rng.random() < 0.1:
            sim.kafka.skip(at, rng.randint(1, 3))

    def _partition_of(self, partitions: int) -> int:
        """Pick a random partition. `lopsided` runs stay on one for a while, then move to a new or long-idle one."""
        if not self._sim.has("lopsided"):
            return self._rng.randrange(partitions)
        if self._rng.random() < 0.1:
            self._filled += 1
        return self._filled % partitions

    def begin_or_end_transaction(self) -> None:
        """Begin or end a transaction. Its records become visible at the end, unless they are aborted."""
        kafka = self._sim.kafka
        if kafka.held and self._rng.random() < 0.6:
            kafka.release(self._rng.choice(list(kafka.held)), lambda _: self._rng.random() < 0.3)
        else:
            topic = self._rng.choice(self._sim.kafka_topics)
            if topic in kafka.topics:
                kafka.hold(Partition(topic, self._rng.randrange(kafka.topics[topic])))

    def write_junk(self) -> None:
        """Write a copy of an earlier request, or an invalid record, to the control topic."""
        control = Partition(self._sim.names.control, 0)
        log = self._sim.kafka.logs.get(control, [])
        again = self._rng.choice(log).value if log and self._rng.random() < 0.5 else None
        self._sim.kafka.append(control, value=again if again is not None else self._rng.choice(_JUNK))

    def lose_beginnings(self) -> None:
        """Delete the first records of some partitions, as if retention ran before the job started."""
        kafka = self._sim.kafka
        for topic in self._sim.kafka_topics:
            for number in range(kafka.topics[topic]):
                at = Partition(topic, number)
                if self._rng.random() < 0.5:
                    kafka.skip(at, self._rng.randint(1, 9))
                    kafka.trim(at, kafka.end(at))

    def grow(self) -> None:
        """Add a Kafka topic to the job, or a partition to a topic."""
        sim = self._sim
        if sim.to_admit:
            self.admit()
        elif self._rng.random() < 0.2:
            grown = self._rng.choice(sim.kafka_topics)
            sim.kafka.create(grown, sim.kafka.topics.get(grown, 0) + 1)

    def admit(self) -> None:
        """Add a Kafka topic to the job, if any is left."""
        if self._sim.to_admit:
            self._sim.sequencer.event_topics.append(self._sim.to_admit.pop())

    def delete_or_create(self) -> None:
        """Delete or recreate a topic. The job may notice at once, or only after reading from the new topic."""
        kafka, topic = self._sim.kafka, self._rng.choice(self._sim.kafka_topics)
        if topic in kafka.topics:
            kafka.delete(topic)
        if self._rng.random() < 0.7:
            kafka.create(topic, self._rng.randint(1, 3))
            for _ in range(self._rng.randint(0, 4)):
                self.publish()
