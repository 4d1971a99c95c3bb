"""A seeded simulation of racing processes of one id while the job comes and goes.

Processes are live or not, of this release or an earlier one, and may stall or die at any Kafka call. The job may stop
in the middle of a batch, and bursts and retirements may follow. A run ends with an outage in which one more process,
and a Reader, must resume and receive everything. sim/outage_checker.py judges the result.
"""

import random
import sqlite3
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType

from greenlet import GreenletExit, greenlet
from sim.samplers import sample_as_standby
from sim.scheduler import Turns
from sim.sequencer import Domain, SimSequencer

from totalorder import subscriber as current
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Retire, encode_request
from totalorder.testing.kafka import SimKafka, SimTransport

ID, TOPICS = "s", ["a", "b", "c"]
_LEASE_S = 100_000
_EXPECTED_ENDS = ("Fenced", "SubscriptionEnded", "Too many takeovers", "wrote its first position")


@dataclass(eq=False)
class Process:
    """One process and its history. Events are named by their values."""

    nonce: str
    release: ModuleType
    is_live: bool
    run: greenlet | None = None
    subscriber: object = None
    events: list = field(default_factory=list)
    acknowledged: int = 0
    """The number of `events` for which it has called `ack`."""
    is_early: bool = False
    """Whether it started before the job had written its grant."""


class _Transport(SimTransport):
    """Yields to other processes around each call that could race."""

    def __init__(self, sim):
        super().__init__(sim.kafka, sim.rng, sim.pass_time, most=sim.rng.choice([5, 50]), fair=sim.rng.random() < 0.7)
        self._sim, self._turns = sim, sim.turns

    def _between_others(self, call, *arguments, **named):
        self._turns.let_others()
        found = call(*arguments, **named)
        self._turns.let_others()
        return found

    def end_offsets(self, partitions, *, once=False):
        return self._between_others(super().end_offsets, partitions)

    def poll(self, timeout_s):
        self._turns.let_others()
        return super().poll(0.0 if self._sim.is_timed and self._has_unread() else timeout_s)

    def _has_unread(self) -> bool:
        """Kafka returns such records at once, but a simulated poll would take its whole timeout for a few of them."""
        return any(offset < self.kafka.end(at) for at, offset in self.positions.items() if at not in self.paused)

    def send(self, *arguments, **named):
        return self._between_others(super().send, *arguments, **named)


class OutageSimulation:
    """Call `race` and then `finish`. `earlier` is the subscriber package of an earlier release."""

    def __init__(self, seed: int, folder: Path, earlier: ModuleType | None = None) -> None:
        self.seed, self.rng = seed, random.Random(seed)
        rng, self.kafka = self.rng, SimKafka()
        self.domain = Domain(stamps_partitions=rng.randint(1, 3), topic_by=rng.choice(["topic", "topic", "key"]))
        for topic in TOPICS:
            self.kafka.create(topic, rng.randint(1, 2))
        self.sequencer = SimSequencer(self.kafka, self.domain, list(TOPICS), rng, backlog_above=10_000)
        self._neighbours = random.Random(f"{seed} neighbours")
        """Decides the faults of other topics, without changing the schedule of a seed that has none."""
        self._has_neighbours = self._neighbours.random() < 0.5
        if self._has_neighbours:
            self.sequencer.backlog_above, self.sequencer.divides = self._neighbours.choice([4, 12]), True
            self.sequencer.time_ms += 1_000  # Divisions treat later timestamps as equal.
        self.names = self.sequencer.names
        self.topics = sorted(rng.sample(TOPICS, rng.randint(1, 3)))
        has_pattern = self.domain.topic_by == "topic" and rng.random() < 0.25
        self._choice = {"pattern": "|".join(self.topics)} if has_pattern else {"topics": self.topics}
        self._has_standby, self._expires = rng.random() < 0.7, rng.random() < 0.2
        self._earlier, self.has_earlier = earlier or current, earlier is not None

        self.database = folder / f"{seed}.db" if rng.random() < 0.5 else None
        if self.database:
            with closing(sqlite3.connect(self.database)) as connection:
                connection.execute("CREATE TABLE effects (value)")
        self.now, self.is_job_up = 0.0, True
        self.is_timed = False
        """Whether processes must deliver within a time limit. Only a poll with nothing to read then takes long."""
        self.published: list[bytes] = []
        """The values of the subscribed topics."""
        self.processes: list[Process] = []
        self.readings: list[tuple[bytes, list[bytes]]] = []
        """For each Reader, the event at whose position it started, and what it received without the job."""
        self.turns: Turns[Process] = Turns(rng)

    # --- the environment ----------------------------------------------------------------------------------------------

    def pass_time(self, timeout_s: float) -> None:
        self.now += max(timeout_s, 0.01)
        if self.turns.are_over:
            self._sample()

    def _sample(self) -> None:
        self.sequencer.time_ms += 5
        if self.is_job_up:
            self.sequencer.run(limit=self.rng.choice([4, 20, 1_000]))
        elif self._has_standby:
            sample_as_standby(self.sequencer)
        else:
            self.sequencer.look()  # the job is starting

    def _publish(self) -> None:
        rng, topic = self.rng, self.rng.choice(TOPICS)
        kafka_topic = topic if self.domain.topic_by == "topic" else rng.choice(TOPICS)
        at, value = Partition(kafka_topic, rng.randrange(self.kafka.topics[kafka_topic])), b"%d" % self.kafka.moment
        self.kafka.append(at, key=topic.encode(), value=value, timestamp_ms=rng.randrange(1_000))
        if rng.random() < 0.1:
            self.kafka.skip(at)
        if topic in self.topics:
            self.published.append(value)

    def _disturb(self) -> None:
        """Publish more than a batch takes, or request the retirement of a topic that the id does not read."""
        rng, others = self._neighbours, sorted(set(TOPICS) - set(self.topics))
        if others and self.domain.topic_by == "topic" and rng.random() < 0.4:
            topic = rng.choice(others)
            request = Retire(id="operator", nonce="n", topic=topic, topic_id=self.kafka.ids[topic], seen={})
            self.kafka.append(Partition(self.names.control, 0), value=encode_request(request))
        else:
            for _ in range(2 * self.sequencer.backlog_above):
                self._publish()

    def _stop_job(self) -> None:
        self.is_job_up = False
        if self._has_neighbours:
            self._disturb()
        if self.rng.random() < 0.5:
            for _ in range(3):
                self._publish()
            self.sequencer.run(crash_after=self.rng.randint(0, 3))

    def _step_environment(self) -> None:
        rng = self.rng
        for _ in range(rng.choice([0, 0, 1, 3])):
            self._publish()
        if rng.random() < 0.6:
            self._sample()
        if self.is_job_up and rng.random() < 0.08:
            self._stop_job()
        elif not self.is_job_up and rng.random() < 0.02:
            self.is_job_up = True
            self.sequencer.time_ms += self._expires * _LEASE_S * 1_000
        if rng.random() < 0.02:
            for number in range(self.domain.stamps_partitions):
                self.kafka.compact(Partition(self.names.positions, number))

    # --- the schedule -------------------------------------------------------------------------------------------------

    def race(self, steps: int) -> None:
        """Create the id, and run random steps. Each advances the environment or one process by one call."""
        rng, turns = self.rng, self.turns
        turns.are_over = True
        self._open(self._new(current, is_live=True)).close()
        turns.are_over = False

        for _ in range(steps):
            if rng.random() < 0.06:
                self._step_environment()
            is_serving = any(process.subscriber for process in turns.alive)
            if len(turns.alive) < 4 and rng.random() < (0.2 if not turns.alive else 0.003 if is_serving else 0.005):
                process = self._new(rng.choice([current] * 3 + [self._earlier]), is_live=rng.random() < 0.85)
                turns.begin(process, lambda process=process: self._live(process))
            if (process := turns.go_on(0.05)) is not None and rng.random() < 0.002:
                turns.end(process)

    def finish(self) -> None:
        """Resume without the job, twice. Then let the job return, and close."""
        self.turns.are_over = self.is_timed = True
        if self._expires:  # an expired id needs the job
            self.is_job_up = True
            self._open(self._new(current, is_live=True)).close()
        if self.is_job_up:
            self._stop_job()

        first = self._serve_all()
        self._read_from(self.rng.choice(first.events))
        first.subscriber.close()
        count = len(self.published)
        last = self._serve_all()
        assert {event.value for event in last.events} == set(self.published[count:]), "a restart repeats events"

        self.is_job_up = True
        while self.sequencer.run():
            pass
        assert last.subscriber.poll(60) is None
        assert not last.subscriber.metrics().unconfirmed
        last.subscriber.close()

    def _serve_all(self) -> Process:
        """Start a process, which must receive a later event without a tag."""
        process = self._new(current, is_live=True)
        self._open(process)
        if self._has_neighbours:
            self._disturb()
        self._sample()
        count = len(self.published)
        while len(self.published) == count:
            self._publish()
        while not process.events or process.events[-1].value != self.published[-1]:
            assert self._receive(process, 30), f"{process.nonce} stalls without the job"
            self._acknowledge(process, len(process.events))
        assert process.events[-1].tag is None
        return process

    def _read_from(self, event) -> None:
        if event.position.window is not None and self.sequencer.planned is None:
            with current.Reader(**self._settings(), start=event.position, live=True) as reader:
                self.readings.append((event.value, [each.value for each in iter(lambda: reader.poll(5), None)]))
            assert [event.value, *self.readings[-1][1]][-1] == self.published[-1], "a Reader stalls without the job"

    # --- a process ----------------------------------------------------------------------------------------------------

    def _new(self, release: ModuleType, *, is_live: bool) -> Process:
        mark = "live:" if is_live and release is current else "n"
        self.processes.append(Process(f"{mark}{len(self.processes)}", release, is_live))
        return self.processes[-1]

    def _settings(self) -> dict:
        return self._choice | {
            "domain": self.domain.name,
            "transport": _Transport(self),
            "live_transport": _Transport(self),
            "max_buffered": self.rng.choice([3, 100]),
            "clock": lambda: self.now,
            "wall_clock": lambda: 1_000 + self.now,
            "outage_timeout_s": 100 if self.turns.are_over else 1e6,
        }

    def _open(self, process: Process):
        process.subscriber = process.release.Subscriber(
            **self._settings(),
            id=ID,
            nonce=process.nonce,
            live=process.is_live,
            lease_s=_LEASE_S,
            positions=self.database and process.release.SqlitePositions(self.database),
            start_timeout_s=100 if self.turns.are_over else 1e6,
        )
        grants = self.kafka.ever(Partition(self.names.grants, 0))
        process.is_early = not any(f'"{process.nonce}"'.encode() in record.value for record in grants)
        return process.subscriber

    def _live(self, process: Process) -> None:
        rng = self.rng
        try:
            self._open(process)
            for _ in range(rng.randint(1, 120)):
                self._receive(process, rng.choice([0, 0.3]))
                if rng.random() < 0.6:
                    self._acknowledge(process, rng.randint(process.acknowledged, len(process.events)))
                self.turns.let_others()
            process.subscriber.close()
        except GreenletExit:
            pass
        except Exception as error:
            if not any(text in f"{type(error).__name__} {error}" for text in _EXPECTED_ENDS):
                raise

    def _receive(self, process: Process, timeout_s: float) -> bool:
        if self.rng.random() < 0.5:
            events = list(process.subscriber.poll_batch(self.rng.randint(1, 9), timeout_s))
        else:
            events = list(filter(None, [process.subscriber.poll(timeout_s)]))
        process.events += events
        return bool(events)

    def _acknowledge(self, process: Process, count: int) -> None:
        events, process.acknowledged = process.events[process.acknowledged : count], count
        if events and self.database is None:
            process.subscriber.ack(events[-1])
        elif events:
            with closing(sqlite3.connect(self.database)) as connection, connection:
                connection.execute("PRAGMA synchronous = OFF")
                connection.executemany("INSERT INTO effects VALUES (?)", [(event.value,) for event in events])
                process.subscriber.ack(events[-1], within=connection)
