"""Backups and restores of an in-memory domain, and seeded runs in which every kind of consumer meets them.

The verdict uses only the values in Kafka, which are unique, and what each consumer has applied.
"""

import copy
import random
import re
import sqlite3
from collections import Counter
from contextlib import closing

from live_delivery.domain import LiveSimulation
from sim.recovery import recover

from totalorder.errors import Contradiction, EventsLost, HistoryLost, SequencerUnavailable
from totalorder.subscriber import SqlitePositions, parse_position


class RestorableDomain(LiveSimulation):
    """A domain whose Kafka and checkpoint can go back. Its clocks and the values of its events do not."""

    def stamp(self, count, topics="ab"):
        """Publish events, stamp them in batches of up to five, and return their values."""
        values = []
        for number in range(count):
            self.publish(topic := topics[number % len(topics)])
            values.append(f"{topic}{self.count}")
            if number % 5 == 4 or number == count - 1:
                self.tick(0.1)
        return values

    def back_up(self):
        return self._copy((vars(self.kafka), vars(self.sequencer)))

    def restore(self, backup, *, recovers=False):
        """With `recovers`, the job's state is then rebuilt from Kafka, in a new incarnation."""
        (kafka, sequencer), time_ms = self._copy(backup), self.sequencer.time_ms
        vars(self.kafka).update(kafka)
        vars(self.sequencer).update(sequencer, time_ms=time_ms + 60_000)
        self.sequencer.restart()
        if recovers:
            assert recover(self.sequencer)

    def _copy(self, state):
        records = (record for log in self.kafka.history.values() for record in log)
        return copy.deepcopy(state, {id(kept): kept for kept in (self.kafka, self.sequencer, self.rng, *records)})

    def values_in_kafka(self):
        logs = (log for at, log in self.kafka.logs.items() if at.topic in ("a", "b"))
        return {record.value.decode() for log in logs for record in log}


class Consumer:
    """Applies topics a and b. `kind` says where its position is: in a "store", in "kafka" or in a "bookmark"."""

    def __init__(self, domain, folder, kind, *, live=False):
        self.domain, self.kind, self.live = domain, kind, live
        self.id = f"{kind}-live" if live else kind
        self.path = folder / f"{self.id}.db"
        self.applied = []
        self.stream = self.bookmark = None

    def open(self, start=None):
        settings = {"live": self.live, "live_transport": self.domain.transport()}
        if self.kind == "bookmark":
            stored = parse_position(self.bookmark) if self.bookmark else "earliest"
            self.stream = self.domain.reader(start=stored if start is None else start, **settings)
            self.bookmark = self.stream.position.bookmark
        else:
            store = SqlitePositions(self.path) if self.kind == "store" else None
            start = "saved" if start is None else start
            self.stream = self.domain.subscriber("ab", self.id, positions=store, start=start, lease_s=0, **settings)

    def apply(self, most=1_000):
        while most > 0 and (batch := self.stream.poll_batch(most, 1)):
            if self.kind == "store":
                with closing(sqlite3.connect(self.path)) as connection, connection:
                    self.stream.ack(batch, within=connection)
            elif self.kind == "kafka":
                self.stream.ack(batch)
            self.applied += [value.decode() for value in batch.value]
            self.bookmark, most = batch.position.bookmark, most - len(batch)

    def close(self):
        stream, self.stream = self.stream, None
        if stream is not None:
            stream.close()

    def run(self, start=None, most=1_000):
        """Start, apply what there is, and stop. Return the new values."""
        before = len(self.applied)
        self.open(start)
        try:
            self.apply(most)
        finally:
            self.close()
        return self.applied[before:]


class RestoreRun:
    """Consumers start, stop and crash while the job crashes, recovers and is restored. They follow each remedy."""

    def __init__(self, seed, folder):
        self.rng, self.domain = random.Random(seed), RestorableDomain()
        self.consumers = [
            Consumer(self.domain, folder, kind, live=self.rng.random() < 0.5) for kind in ("store", "kafka", "bookmark")
        ]
        self.exposed = set()
        """The consumers that have run since the backup."""
        self.suspect = set()
        """Those that had when it was restored. No other may be refused."""
        self.refusals = Counter()

    def run(self):
        domain = self.domain
        for consumer in self.consumers:
            consumer.run()
        for _ in range(2):
            self._steps(8)
            backup, self.exposed = domain.back_up(), set()
            self._steps(8)
            self.suspect |= self.exposed
            domain.restore(backup, recovers=self.rng.random() < 0.5)
            domain.stamp(self.rng.choice([0, 3, 60]))
            self._steps(4)
            self._settle()
        return self.refusals

    def _steps(self, count):
        rng, sequencer = self.rng, self.domain.sequencer
        for _ in range(count):
            self.domain.stamp(rng.randrange(8), "abc")
            match rng.randrange(6):
                case 0:
                    self.domain.publish("a")
                    sequencer.run(crash_after=rng.randrange(3))
                    sequencer.run()
                case 1:
                    sequencer.write_late()
                case 2:
                    recover(sequencer)

            consumer = rng.choice(self.consumers)
            self._advance(consumer, rng.choice([2, 1_000]))
            match rng.randrange(3):
                case 0:
                    consumer.close()
                case 1:
                    consumer.stream = None  # it is killed

    def _advance(self, consumer, most):
        self.exposed.add(consumer)
        try:
            if consumer.stream is None:
                self._open(consumer)
            consumer.apply(most)
        except (HistoryLost, Contradiction, EventsLost) as error:
            self._note_refusal(consumer, error, "running")
            consumer.close()

    def _open(self, consumer):
        try:
            consumer.open()
        except (HistoryLost, Contradiction, SequencerUnavailable) as error:  # the last two if only live events are lost
            self._note_refusal(consumer, error, "start")
            consumer.open(parse_position(re.search(r"--start (\S+)\)", error.remedy)[1]))
            self.suspect.discard(consumer)

    def _note_refusal(self, consumer, error, when):
        assert consumer in self.suspect, f"{consumer.id} had a valid position: {error}"
        assert "restored" in str(error), f"{consumer.id} was given another cause: {error}"
        self.refusals[when] += 1

    def _settle(self):
        self.domain.stamp(1)
        for consumer in self.consumers:
            for _ in range(3):  # a process from before the restore may be refused only at its second poll
                self._advance(consumer, 1_000)
            missing = self.domain.values_in_kafka() - set(consumer.applied)
            assert not missing, f"{consumer.id} has skipped {sorted(missing)}"
            if consumer.kind != "kafka" and not consumer.live:
                assert len(set(consumer.applied)) == len(consumer.applied), f"{consumer.id} has repeated events"
        self.suspect.clear()
