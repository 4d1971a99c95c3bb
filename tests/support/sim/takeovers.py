"""A seeded simulation of overlapping processes of one subscriber id, each of which may stall at any Kafka call.

Every process is a greenlet that yields before and after each transport call, and the schedule picks the next to run.
Other processes therefore run during its start-up, `subscribe`, `ack`, `close` and `poll`. The checker uses nothing that
the product saved. It knows what was published, what the batches held, when each event was delivered, and which
acknowledgements had returned by then.
"""

import random
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from greenlet import GreenletExit, greenlet
from sim.process import polled
from sim.scheduler import Turns
from sim.sequencer import Domain, SimSequencer
from sim.truth import Truth

from totalorder.errors import Fenced, Rejected
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.control import decode_answer
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber import Event, Lost, Subscriber
from totalorder.testing.kafka import SimKafka, SimTransport

ID = "s"
TOPICS = ["a", "b", "c"]
Place = tuple[Source, int]


def place(event: Event | Lost) -> Place:
    source = Source(event.kafka_topic, event.topic_id, event.partition)
    return source, event.offset if isinstance(event, Event) else event.first_offset


@dataclass
class Delivery:
    """An event delivered to an application, and the moment of delivery."""

    at: int
    event: Event


@dataclass(eq=False)
class Contender:
    """One process and its history. Moments are counted in simulation steps."""

    nonce: str
    run: greenlet | None = None
    subscriber: Subscriber | None = None
    asked_at: int = 0
    """When it sent the latest request that was granted."""
    started: bool = False
    deliveries: list[Delivery] = field(default_factory=list)
    acked: list[tuple[int, int]] = field(default_factory=list)
    """(moment, count): by that moment, `ack` had returned for this many `deliveries`."""
    seen_g: int = 0
    """The largest g that it held ready for its application."""


class YieldingTransport(SimTransport):
    """Yields to other processes before and after each network call."""

    def __init__(self, sim: "TakeoverSimulation", contender: Contender) -> None:
        super().__init__(sim.kafka, sim.rng, sim.pass_time, most=3)
        self.sim, self.contender = sim, contender

    def _others(self) -> None:
        if self.contender.subscriber is not None:
            ready = self.contender.subscriber._session.ready
            self.contender.seen_g = max(self.contender.seen_g, ready.max_g(len(ready)))
        self.sim.let_others()

    def end_offsets(self, partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:
        self._others()
        found = super().end_offsets(list(partitions))
        self._others()
        return found

    def poll(self, timeout_s: float) -> list[Record]:
        self._others()
        found = super().poll(timeout_s)
        self._others()
        return found

    def send(self, partition: Partition, key: bytes | None, value: bytes | None, **rest: Any) -> int:
        self._others()
        if partition.topic == "d.control" and not self.contender.started:
            self.contender.asked_at = self.sim.moment
        offset = super().send(partition, key, value, **rest)
        self._others()
        return offset


class TakeoverSimulation:
    """`run` lets processes of one id race. `heal` lets one last process receive all pending events."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.kafka = SimKafka()
        self.now, self.moment, self.count = 0.0, 0, 0
        partitions = rng.randint(1, 3)
        self.domain = Domain(
            stamps_partitions=partitions, keyframe_every=rng.choice([1, 4]), max_part_bytes=rng.choice([900, 600_000])
        )
        for topic in TOPICS:
            self.kafka.create(topic, rng.randint(1, 2))
        self.sequencer = SimSequencer(self.kafka, self.domain, list(TOPICS), rng)
        self.changes = rng.random() < 0.3
        self.compacts = not self.changes and rng.random() < 0.2
        """Whether grants are compacted at once."""
        self.sleeps = not self.changes and random.Random(f"{seed} sleeps").random() < 0.3
        self.asleep: Contender | None = None
        self.topics = rng.sample(TOPICS, rng.randint(1, 3))
        self.contenders: list[Contender] = []
        self.turns: Turns[Contender] = Turns(rng)

    @property
    def forgets(self) -> bool:
        """Whether compaction may have removed the grant of a process that crashed during start-up."""
        return self.compacts or self.sleeps

    # --- the schedule -------------------------------------------------------------------------------------------------

    def let_others(self) -> None:
        self.moment += 1
        self.turns.let_others()

    def pass_time(self, timeout_s: float) -> None:
        self.now += max(timeout_s, 0.001)
        if self.turns.are_over:
            self.sequencer.run()

    def run(self, steps: int) -> None:
        """Run random steps. Each advances either the environment or one process by one call."""
        alive = self.turns.alive
        for _ in range(steps):
            self.moment += 1
            if self.rng.random() < 0.15:
                self._step_environment()
            if len(alive) < 3 and self.rng.random() < (0.3 if not alive else 0.015):
                self._begin()
            contender = self.turns.go_on(0.07)
            if contender is not None and self.rng.random() < 0.004:
                self.turns.end(contender)

    def _step_environment(self) -> None:
        rng = self.rng
        if rng.random() < 0.5:
            self.publish(rng.choice(TOPICS))
        if rng.random() < 0.6:
            self.sequencer.time_ms = 1_000_000 + round(self.now * 1000)
            self.sequencer.run(limit=rng.choice([1, 3]), crash_after=rng.choice([None, None, None, rng.randint(0, 6)]))
        if rng.random() < 0.1:
            self.kafka.append(Partition("d.control", 0), value=b"junk")
        if self.compacts and rng.random() < 0.2:
            self.kafka.compact(Partition("d.grants", 0))
        if self.sleeps and rng.random() < 0.1:
            self._fall_asleep_or_wake()

    def _fall_asleep_or_wake(self) -> None:
        """Suspend a process for longer than the compaction lag of grants, or resume it.

        Meanwhile a replaced job writes an old grant again, and compaction keeps only that one. No process is suspended
        in the middle of a takeover.
        """
        alive, grants = self.turns.alive, Partition("d.grants", 0)
        if self.asleep is None and alive:
            self.asleep = self.rng.choice([contender for contender in alive if contender.started] or [None])
            if self.asleep is not None:
                alive.remove(self.asleep)
        elif self.asleep is not None and all(contender.started for contender in alive):
            self.now += 400
            old = self.rng.choice([each for each in self.kafka.ever(grants) if self._is_of(self.asleep, each)])
            self.kafka.append(grants, key=old.key, value=old.value)
            self.kafka.compact(grants)
            alive.append(self.asleep)
            self.asleep = None

    def _is_of(self, contender: Contender, record: Record) -> bool:
        return contender.nonce == decode_answer(record.value or b"").nonce

    def publish(self, topic: str) -> None:
        self.count += 1
        partition = Partition(topic, self.rng.randrange(self.kafka.topics[topic]))
        self.kafka.append(partition, value=f"{self.count}".encode(), timestamp_ms=self.count)

    # --- a process ----------------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        contender = Contender(nonce=f"n{len(self.contenders)}")
        self.contenders.append(contender)
        self.turns.begin(contender, lambda: self._live(contender))

    def _live(self, contender: Contender) -> None:
        try:
            self.make(contender)
            for _ in range(self.rng.randint(1, 40)):
                self._act(contender)
            if self.rng.random() < 0.7:
                assert contender.subscriber is not None
                contender.subscriber.close()
        except Fenced, Rejected, GreenletExit:
            pass

    def make(self, contender: Contender) -> None:
        topics = self.rng.sample(TOPICS, self.rng.randint(1, 3)) if self.changes else self.topics
        contender.subscriber = Subscriber(
            topics,
            id=ID,
            domain="d",
            lease_s=0,
            start_timeout_s=1e9,
            max_buffered=self.rng.choice([1, 3, 100]),
            receipts=self.rng.random() < 0.5,
            transport=YieldingTransport(self, contender),
            clock=lambda: self.now,
            wall_clock=lambda: 1_000 + self.now,
            nonce=contender.nonce,
        )
        contender.started = True

    def _act(self, contender: Contender) -> None:
        subscriber = contender.subscriber
        assert subscriber is not None
        draw = self.rng.random()
        if draw < 0.1 and self.changes:
            subscriber.subscribe(self.rng.sample(TOPICS, self.rng.randint(1, 3)))
        elif draw < 0.7:
            self.take(contender)
        elif contender.deliveries:
            self.acknowledge(contender, self.rng.randint(1, len(contender.deliveries)))

    def take(self, contender: Contender) -> bool:
        assert contender.subscriber is not None
        events = polled(contender.subscriber, self.rng)
        for event in events:
            contender.seen_g = max(contender.seen_g, event.g)
            contender.deliveries.append(Delivery(self.moment, event))
        return bool(events)

    def acknowledge(self, contender: Contender, count: int) -> None:
        assert contender.subscriber is not None
        contender.subscriber.ack(contender.deliveries[count - 1].event)
        contender.acked.append((self.moment, count))

    # --- the end ------------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Let one last process, running alone, receive all pending events."""
        self.turns.alive.clear()
        self.turns.are_over = True
        contender = Contender(nonce="last")
        self.contenders.append(contender)
        self.make(contender)
        quiet = 0
        while quiet < 60:
            quiet = 0 if self.take(contender) else quiet + 1
        if contender.deliveries:
            self.acknowledge(contender, len(contender.deliveries))

    def check(self) -> int:
        """Raise AssertionError if a guarantee was violated. Return the number of deliveries."""
        due = self._expected()
        index = {where: at for at, where in enumerate(due)}
        untagged: dict[Place, str] = {}
        delivered: set[Place] = set()
        for contender in self.contenders:
            places = [place(delivery.event) for delivery in contender.deliveries]
            delivered |= set(places)
            indices = [index[where] for where in places]
            first = min(indices, default=0)
            expected = sorted(indices) if self.forgets else list(range(first, first + len(indices)))
            assert indices == expected, f"{contender.nonce} is out of order or has a gap: {indices}"
            for delivery in contender.deliveries:
                where = place(delivery.event)
                if delivery.event.tag is None:
                    assert where not in untagged, f"{where} came untagged to {untagged[where]} and to {contender.nonce}"
                    untagged[where] = contender.nonce
            self._check_against_others(contender)
        missing = set(self._expected(started_only=True) if self.forgets else due) - delivered
        assert not missing, f"never delivered: {sorted(missing)}"
        return sum(len(contender.deliveries) for contender in self.contenders)

    def _check_against_others(self, contender: Contender) -> None:
        others = [other for other in self.contenders if other is not contender]
        done: set[Place] = set()
        for other in others:
            # A replaced process may keep acknowledging after its successors have read the positions.
            until = min(
                (later.asked_at for later in self.contenders if later.asked_at > other.asked_at), default=self.moment
            )
            counts = [count for moment, count in other.acked if moment < min(until, contender.asked_at)]
            done |= {place(delivery.event) for delivery in other.deliveries[: max(counts, default=0)]}
        held = max((other.seen_g for other in others), default=0)
        for delivery in contender.deliveries:
            where = place(delivery.event)
            assert where not in done, f"{where} came to {contender.nonce}, but was acknowledged before its request"
            assert delivery.event.tag is None or delivery.event.g <= held, f"{where} is tagged but no process had it"

    def _expected(self, *, started_only: bool = False) -> list[Place]:
        """Return the total order restricted to the granted topic sets. `started_only` ignores unstarted processes."""
        truth = Truth(self.sequencer.batches, self.domain, self.sequencer.names.control)
        started = {contender.nonce for contender in self.contenders if contender.started}
        links = [link for link in truth.chain(ID) if link.nonce in started or not started_only]
        return [item.place for item, _ in truth.expected_items(links)]
