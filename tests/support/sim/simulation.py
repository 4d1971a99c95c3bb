"""Simulates a whole domain from one seed: producers, the sequencer, subscriber processes, and faults in all of them.

The production code runs unchanged: engine, codec, state, cuts, recovery, delivery machine, session and Subscriber. Each
process is a greenlet that yields before and after each transport call, so others run during its start-up, `subscribe`,
`ack` and `close`. The seed selects the faults. Each is drawn independently, so `without` can disable one and keep the
rest. sim/checker.py checks the result.
"""

import math
import random
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import lru_cache
from unittest.mock import patch

from sim.compaction import Cleaner
from sim.followers import Followers
from sim.keys import CONTROL_KEYS, Keys
from sim.lifecycles import START_MS, Lives, Slot
from sim.live import LiveReaders
from sim.process import Late, Process
from sim.producers import Producers
from sim.recovery import recover
from sim.retention import Retention
from sim.samplers import Rivals
from sim.scheduler import Turns
from sim.sequencer import Domain, SimSequencer
from sim.stores import Stores
from sim.tenants import Tenants

from totalorder.kafka.transport import Partition
from totalorder.sequencer import kernel, slice_author, working_copy
from totalorder.sequencer.wire import stamps_codec
from totalorder.sequencer.wire.names import DomainTopics, stamps_partition
from totalorder.sequencer.wire.slices import log as slice_log
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.fetch import damage
from totalorder.subscriber.receipts import log as receipts
from totalorder.subscriber.session import session, startup
from totalorder.testing.kafka import SimKafka

FAULTS = {
    "races": 0.8,
    "two": 0.3,
    "changes": 0.6,
    "anew": 0.3,
    "drops": 0.4,
    "crashes": 0.7,
    "zombies": 0.4,
    "silence": 0.4,
    "timeouts": 0.2,
    "leases": 0.4,
    "stale": 0.4,
    "pauses": 0.5,
    "falls": 0.3,
    "kills": 0.7,
    "strays": 0.4,
    "recovers": 0.3,
    "tells": 0.5,
    "late": 0.4,
    "recuts": 0.5,
    "packs": 0.3,
    "bytes": 0.5,
    "tiny": 0.5,
    "many": 0.15,
    "wide": 0.2,
    "lopsided": 0.3,
    "starts": 0.3,
    "grows": 0.4,
    "deletes": 0.3,
    "gaps": 0.6,
    "open": 0.4,
    "compacts": 0.3,
    "trims": 0.4,
    "outruns": 0.5,
    "loses": 0.3,
    "stands": 0.2,
    "fails": 0.5,
    "junk": 0.4,
    "clocks": 0.7,
    "mixes": 0.5,
    "patterns": 0.3,
    "signed": 0.25,
    "stores": 0.25,
    "follows": 0.25,
    "splits": 0.2,
    "tenants": 0.25,
    "rekeys": 0.5,
    "rivals": 0.6,
    "supersedes": 0.2,
    "live": 0.4,
    "outages": 0.6,
    "scarce": 0.4,
    "narrow": 0.5,
    "divides": 0.5,
    "triggers": 0.6,
}
"""The faults, each with the share of runs in which it is enabled.

- `wide`: a few Kafka topics have eight partitions, and events are routed by key.
- `lopsided`: producers fill one partition of each topic, then another.
- `tells`: the job writes state snapshots.
- `stale`: renewals arrive late, including those of ended generations.
- `loses`: retention overtakes the job or the subscribers.
- `stands`: the job does not skip such a loss until the run heals.
- `fails`: a loss stops some subscriber processes, and the next process of the id skips it.
- `patterns`: some subscriptions use patterns, and more Kafka topics are added during the run.
- `signed`: requests must be signed, and some are forged.
- `stores`: some subscribers keep their positions in application databases.
- `follows`: Readers follow the log during the run.
- `splits`: the stamps topic gets more partitions.
- `tenants`: a tenant sends requests under its own ids with the nonces of others.
- `rekeys` (with `signed`): keys are rotated, and checkpoints are lost afterwards.
- `rivals`: standby samplers race the job for the slice log, with late, repeated, stale and invalid records.
- `divides`: the samplers divide large samples by time. Otherwise they write backlogs, as release 0.6.0 does.
- `triggers`: a trigger takes several cuts, so that crashes leave the partitions at different batches. With `strays`,
  such triggers are also abandoned after all their cuts are published.
- `supersedes`: compaction removes stamped events.
- `live`: most subscriber processes deliver live, and so do some Readers (sim/live.py).
- `outages` (with `live`): the job runs no batches for a while, so live processes start without it.
- `scarce`: subscribers and Readers may buffer only a few events' bytes in total, or less than one's.
- `narrow`: with topics by key or header, a subscriber soon suspends a partition that has none of its events.
- `outruns` (with `trims`): retention also deletes stamps that are still needed.
"""


class Simulation:
    """One simulation run. Inside a `with` block, `run` takes random steps and `heal` lets all work finish."""

    def __init__(self, seed: int, *, without: Iterable[str] = ()) -> None:
        self.seed = seed
        self.rng = rng = random.Random(seed)
        left_out = frozenset(without)
        self.faults = {
            name
            for name, share in FAULTS.items()
            if name not in left_out and random.Random(f"{seed} {name}").random() < share
        }
        # Deleting a topic loses its stamped but unread events, which stops a subscriber if m = 2.
        if self.has("two"):
            self.faults -= {"deletes", "loses"}
            self.faults.discard("stores")  # position stores need m = 1
        if self.has("two") or not self.has("trims"):
            self.faults.discard("outruns")
        # Patterns match Kafka topics, which are added one at a time during the run.
        if self.has("patterns"):
            self.faults -= {"wide", "grows"}
        # Once stamps have expired, recovery needs a snapshot.
        if self.has("trims") and not self.has("tells"):
            self.faults.discard("recovers")
        if not self.has("signed"):
            self.faults.discard("rekeys")
        self.kafka = SimKafka()
        self.now, self.moment = 0.0, 0
        self.domain = self._domain()
        self.names = DomainTopics(domain=self.domain.name)
        self.topics = [f"t{i}" for i in range(rng.randint(20, 60) if self.has("many") else rng.randint(2, 6))]
        by_topic = self.domain.topic_by == "topic"
        self.kafka_topics = list(self.topics) if by_topic else [f"k{i}" for i in range(rng.randint(1, 2))]
        for name in self.kafka_topics:
            self.kafka.create(name, 8 if self.has("wide") else rng.randint(1, 2 if self.has("many") else 3))
        self.producers = Producers(self)
        if self.has("starts"):
            self.producers.lose_beginnings()
        self.to_admit = [name for name in self.kafka_topics if self.comes_late()]
        """Kafka topics that are added to the job during the run."""
        first = [name for name in self.kafka_topics if name not in self.to_admit]
        self.sequencer = SimSequencer(self.kafka, self.domain, first, rng, meanwhile=self.while_looking)
        self.sequencer.recuts, self.sequencer.packs = self.has("recuts"), self.has("packs")
        self.sequencer.backlog_above = rng.choice([3, 8, 1_000])
        self.sequencer.divides = self.has("divides")
        self.rivals = Rivals(self.kafka, self.names.slices, rng, divide=self.has("divides"))
        self.sequencer.saves = self.has("bytes")
        self.sequencer.minds_losses, self.sequencer.records_losses = True, not self.has("stands")
        # If a topic is deleted before the next cut is made, nothing shows which cut that one continues.
        self.sequencer.late_cuts = not self.has("deletes")
        self.compacts_grants = self.has("compacts")
        """Whether grants are compacted immediately instead of after the compaction lag.

        If so, a process that crashed before it saw its grant may leave no trace of the grant or of a later
        unsubscription.
        """
        self.slots = [
            Slot(f"s{i}", self.some_topics())
            for i in range(rng.randint(1, 2) if self.has("trims") else rng.randint(2, 4))
        ]
        self.mixes = self.has("mixes")
        self.lease_s = rng.choice([6, 15]) if self.has("leases") else 0
        self.silent_until = 0.0
        self.late: list[Late] = []
        self.keys = Keys(self)
        self.tenants = Tenants(self)
        self.retention = Retention(self)
        self.cleaner = Cleaner(self)
        self.lives = Lives(self)
        self._is_job_down = False
        self.stores = Stores(self)
        self.followers = Followers(self)
        self.live_readers = LiveReaders(self)
        if self.has("stores"):
            for slot in self.slots:
                slot.stores = rng.random() < 0.7
        self.turns: Turns[Process] = Turns(rng)
        self._patches = ExitStack()

    def has(self, fault: str) -> bool:
        """Whether the fault is enabled in this run."""
        assert fault in FAULTS, fault
        return fault in self.faults

    @property
    def loses_events(self) -> bool:
        """Whether events may be deleted before every subscriber has them."""
        return self.has("deletes") or self.has("loses") or self.has("outruns")

    @property
    def by_nonce(self) -> dict[str, Process]:
        """All processes of the run, including ended ones."""
        return self.lives.by_nonce

    @property
    def healing(self) -> bool:
        """Whether fault injection has stopped."""
        return self.turns.are_over

    def _domain(self) -> Domain:
        rng = self.rng
        partitions = rng.randint(1, 4)
        self._most_cuts = 1 + rng.randint(1, partitions)
        names = ["topic"] if self.has("patterns") else ["topic", "key", "header:t"]
        return Domain(
            stamps_partitions=partitions,
            min_subscriptions=2 if self.has("two") else 1,
            topic_by="key" if self.has("wide") else rng.choice(names),
            keyframe_every=rng.choice([1, 3, 64]),
            max_part_bytes=rng.choice([1_500, 600_000]),
            keys=CONTROL_KEYS if self.has("signed") else (),
        )

    def comes_late(self) -> bool:
        """Whether a Kafka topic is admitted to the job in mid-run."""
        return (self.has("grows") and self.rng.random() < 0.3) or (self.has("patterns") and self.rng.random() < 0.6)

    def some_topics(self) -> list[str]:
        """Some of the pub/sub topics."""
        return self.rng.sample(self.topics, self.rng.randint(1, len(self.topics)))

    def __enter__(self) -> "Simulation":
        """Lower the limits that a small simulation would otherwise never reach."""
        # Many processes decode the same records, which takes a third of the time without a cache.
        self._patches.enter_context(
            patch.object(stamps_codec, "decode_part", lru_cache(maxsize=5_000)(stamps_codec.decode_part))
        )
        # The request after a pause would change the schedules of the regression seeds. sim/damage.py covers it.
        self._patches.enter_context(patch.object(damage, "PAUSE_S", math.inf))
        if self.has("tiny"):
            for module in (slice_author, slice_log):
                self._patches.enter_context(patch.object(module, "KEY_EVERY", 4))
            self._patches.enter_context(patch.object(startup, "_MAX_WAITING", self.rng.choice([1, 2, 5])))
            self._patches.enter_context(patch.object(receipts, "_MAX_RECEIPTS", self.rng.choice([2, 10])))
            self._patches.enter_context(patch.object(session, "_BACKLOG", 0))
            self._patches.enter_context(patch.object(working_copy, "RENEWALS_ALWAYS_HOT", 0))
            self._patches.enter_context(patch.object(kernel, "_SPARSEST", self.rng.choice([0, 2])))
        if self.has("narrow"):
            self._patches.enter_context(patch.object(startup, "_MAX_FOREIGN", 1 + self.seed % 2))
        if self.has("scarce"):
            rng = random.Random(f"{self.seed} budget")
            self._patches.enter_context(patch.object(budget, "BUFFER_BYTES", rng.choice([1, 500, 1_500, 5_000])))
            self._patches.enter_context(patch.object(budget, "BATCH_BYTES", rng.choice([1, 10, 1_000])))
        if self.has("stores"):
            self._patches.enter_context(self.stores)
        return self

    def __exit__(self, *error: object) -> None:
        for process in self.by_nonce.values():
            process.dead = True
        self._patches.close()

    # --- the schedule -------------------------------------------------------------------------------------------------

    @property
    def silent(self) -> bool:
        """Whether no broker answers."""
        return self.now < self.silent_until

    def pass_time(self, timeout_s: float) -> None:
        """Advance the clock for a caller that waits."""
        self.now += max(timeout_s, 0.001)
        if self.healing:
            self._set_time()
            self.sequencer.run()

    def let_others(self) -> None:
        """Let other processes run while one calls Kafka."""
        self.moment += 1
        self.turns.let_others()

    def run(self, steps: int) -> None:
        """Run random steps. Each advances either the environment or one process by one call."""
        rng, alive = self.rng, self.turns.alive
        for _ in range(steps):
            self.moment += 1
            if rng.random() < 0.2:
                self.moves()
            if rng.random() < 0.02 or (len(alive) < len(self.slots) and rng.random() < 0.15):
                self.lives.begin(rng.choice(self.slots))
            process = self.turns.go_on(0.15, lambda process: not (self.has("races") or process.idle))
            # A live process needs many calls to get ahead of the stamps.
            for _ in range(rng.choice([0, 3, 12]) if process is not None and process.is_live else 0):
                process = self.turns.go_on(0)
            # It needs even more to start without the job, and that must fit into an outage.
            for _ in range(10 if self._is_job_down and process is not None and process.is_live else 0):
                process = self.turns.go_on(0)
            if process is not None and self.has("crashes") and rng.random() < 0.003:
                self.lives.kill(process)

    # --- the environment ----------------------------------------------------------------------------------------------

    def moves(self) -> None:
        """Perform one random action outside the subscribers."""
        rng = self.rng
        self.now += rng.choice([0.001, 0.1, 1])
        if rng.random() < 0.4:
            self.publish()
        if rng.random() < 0.3:
            self.sequencer.look()
        if self.has("live"):
            self._let_live_lead()
        if not self._is_job_down and rng.random() < (0.25 if self.has("live") else 0.5):
            self.sequence()
        for name, share, happens in (
            ("zombies", 0.01, self._sleep),
            ("silence", 0.04, self._fall_silent),
            ("strays", 0.1, lambda: self.sequencer.stray(rng.choice([2, 6, 30]), cuts=self._cuts())),
            ("recovers", 0.02, self._recover),
            ("splits", 0.04, self._split),
            ("tells", 0.3, self.sequencer.snapshots.advance),
            ("late", 0.1, self.sequencer.write_late),
            ("junk", 0.05, self.producers.write_junk),
            ("open", 0.1, self.producers.begin_or_end_transaction),
            ("compacts", 0.1, self.retention.compact),
            ("trims", 0.3, self.retention.trim),
            ("outruns", 0.08, self.retention.outrun),
            ("loses", 0.03, self.retention.lose),
            ("grows", 0.1, self.producers.grow),
            ("patterns", 0.02, self.producers.admit),
            ("deletes", 0.03, self.producers.delete_or_create),
            ("stale", 0.1, self.lives.renew_late),
            ("signed", 0.1, self.keys.forge),
            ("tenants", 0.3, self.tenants.ask),
            ("rekeys", 0.1, self.keys.change),
            ("rekeys", 0.04, self._recover),
            ("rivals", 0.5, lambda: self.rivals.move(self.sequencer.time_ms)),
            ("follows", 0.7, self.followers.go_on),
            ("supersedes", 0.3, self.cleaner.clean),
        ):
            if self.has(name) and rng.random() < share:
                happens()
        if self.late and not self.silent and rng.random() < 0.1:
            one = rng.choice(self.late)
            self.write_late(lambda late: late is one)
        if rng.random() < 0.3:
            self.sequencer.retire()

    def _let_live_lead(self) -> None:
        """Sample more often than the job runs, so that live delivery gets ahead of the stamps."""
        if self.rng.random() < 0.5:
            self.sequencer.look()
        self.live_readers.go_on()
        if self.has("outages") and self.rng.random() < (0.04 if self._is_job_down else 0.08):
            self._is_job_down = not self._is_job_down and any(one.started_at for one in self.by_nonce.values())

    def write_late(self, which: Callable[[Late], bool]) -> None:
        """Write records whose sends had timed out."""
        for late in [late for late in self.late if which(late)]:
            self.late.remove(late)
            self.kafka.append(late.partition, key=late.key, value=late.value, headers=late.headers)

    def _sleep(self) -> None:
        """Advance the clock by minutes while processes are in the middle of their calls."""
        self.now += self.rng.choice([5, 20, 300])

    def _fall_silent(self) -> None:
        self.silent_until = self.now + self.rng.choice([3, 10, 30])

    def _recover(self) -> None:
        """Lose the checkpoint and recover it."""
        recover(self.sequencer)

    def _split(self) -> None:
        if self.domain.stamps_partitions <= 4:
            recover(self.sequencer, split_by=self.rng.choice([2, 2, 3]))
            self.domain = self.sequencer.domain

    def while_looking(self) -> None:
        """Let others act while an offset sample is in progress."""
        if self.rng.random() < 0.05 and not self.healing:
            self.producers.publish()

    def publish(self) -> None:
        """Publish some events."""
        for _ in range(self.rng.randint(1, 4)):
            self.producers.publish()

    def _set_time(self) -> None:
        fallen_ms = self.rng.randint(0, 20_000) if self.has("falls") and self.rng.random() < 0.3 else 0
        self.sequencer.time_ms = START_MS + round(self.now * 1000) - fallen_ms

    def _cuts(self) -> int:
        """Return the most cuts that the next trigger takes."""
        return self.rng.choice([1, self._most_cuts, self._most_cuts]) if self.has("triggers") else 1

    def sequence(self) -> None:
        """Run the job, which may crash one or more times after part of its output."""
        rng = self.rng
        self._set_time()
        cuts = self._cuts()
        if self.has("kills") and rng.random() < 0.25:
            limit = rng.randint(1, 15 // cuts)
            self.sequencer.run(limit=limit, cuts=cuts, crash_after=rng.randint(0, 12 + 3 * (cuts - 1)))
        else:
            self.sequencer.run(limit=rng.choice([2, 6, 30]), cuts=cuts)
        if rng.random() < 0.1:
            self.sequencer.topic_order = tuple(rng.sample(self.kafka_topics, rng.randint(0, len(self.kafka_topics))))
        if rng.random() < 0.05:
            self.sequencer.restart()

    # --- the end ------------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Stop injecting faults, stamp all published events, and let every id deliver all its pending events."""
        self.silent_until = 0.0
        for partition in list(self.kafka.held):
            self.kafka.release(partition, lambda _: False)
        self.write_late(lambda _: self.rng.random() < 0.5)
        self.late.clear()
        self.turns.are_over = True
        self.sequencer.records_losses = True
        self.sequencer.event_topics += self.to_admit
        self.to_admit = []
        self.sequencer.retire()
        self._set_time()
        while self.sequencer.run():
            pass
        for process in list(self.turns.alive):
            self._let_go(process)
        for slot in self.slots:
            self.lives.settle(slot)
        for process in [slot.processes[-1] for slot in self.slots]:
            self.lives.close(process)
        if self.has("follows"):
            self.followers.settle()

    def _let_go(self, process: Process) -> None:
        """Let the process finish its call, since a kill would hide a hang. Only the newest process continues."""
        if not process.idle:
            self.lives.finish(process)
        newest = next(slot for slot in self.slots if slot.id == process.id).processes[-1]
        if not (process is newest and process.idle and process.started_at) or process.drained:
            self.lives.kill(process)

    def positions_of(self, id: str) -> Partition:  # noqa: A002
        """Return the partition that holds an id's positions."""
        return Partition(self.names.positions, stamps_partition(id, self.kafka.topics[self.names.positions]))
