"""One run: faults for a while, then none until the replicas have caught up. Each seed draws some kinds of faults."""

import heapq
import itertools
import random
from unittest import mock

from agreement.checker import BOUND_S, Checker
from agreement.model import BUG, CHANGED, OK, POISON, VIOLATION, Event, Release, Replica
from agreement.worker import Worker
from totalorder.service.history import agreement, records
from totalorder.service.history.records import Trust, Verdict

FAULTS_S, RECOVERY_S = 20.0, 200.0
_HARMLESS = "deploy", "kill", "pause", "outage", "restore", BUG, POISON, VIOLATION
_HARMFUL = [], [], ["change"], ["change"], ["local"], ["update"], ["impure"], ["missed"], ["change", "local", "update"]


class Simulation:
    def __init__(self, seed):
        self.random = draw = random.Random(seed)
        share = draw.choice([0.1, 0.3, 0.7])
        self.faults = [each for each in _HARMLESS if draw.random() < share] + draw.choice(_HARMFUL) or ["deploy"]
        self.batch_size = draw.choice([2, 100, 100])
        self.max_events = draw.choice([40, agreement.MAX_EVENTS, agreement.MAX_EVENTS])
        self.slow_share = draw.choice([0.0, 0.2]) if self.batch_size > 2 else 0.0
        self.logs = [[] for _ in range(draw.choice([1, 1, 2, 3]))]
        self.mirror_s = draw.uniform(0.02, 0.4) if len(self.logs) > 1 else 0.0
        self.replicas = [Replica(name, draw.randrange(len(self.logs))) for name in "abcde"[: draw.randint(1, 5)]]

        self.now = 0.0
        self.events = []
        self.releases = [Release("r0", 0)]
        self.checker = Checker(self)
        self._queue = []
        self._numbers = itertools.count()
        self._backups = []
        self._has_recovered = False
        self.damaged = draw.choice(self.replicas)

    def __str__(self):
        return f"{len(self.replicas)} replicas in {len(self.logs)} sites with {self.faults}, at {self.now:.2f} s"

    @property
    def live(self):
        return [replica for replica in self.replicas if not replica.is_retired]

    def run(self):
        """Raises AssertionError if the checker objects."""
        with mock.patch.object(agreement, "MAX_EVENTS", self.max_events):
            for replica in self.replicas:
                self._start(replica, self.releases[0])
            for thread in self._produce(), self._disturb(), self._operate(), self.checker.watch():
                self.spawn(thread)
            self._run_until(lambda: False, FAULTS_S + 2)

            self.spawn(self._repair())
            self._run_until(self.checker.has_recovered, RECOVERY_S)
            self._has_recovered = self.checker.has_recovered()
            assert self._has_recovered, "the replicas do not go on"
            self._run_until(lambda: False, BOUND_S + 1 if self.checker.differences() else 0)
            if disputed := [each for each in self.live if any(it.agreement.is_disputed() for it in each.workers)]:
                self._trust(self.random.choice(disputed))

    def spawn(self, thread, worker=None, wait_s=0.0):
        heapq.heappush(self._queue, (self.now + wait_s, next(self._numbers), thread, worker))

    def _later(self, wait_s, action, *arguments):
        self.spawn((action(*arguments) and None for _ in range(1)), wait_s=wait_s)

    def _run_until(self, is_done, limit_s):
        deadline = self.now + limit_s
        while self.now < deadline and not is_done():
            for _ in range(20):
                self.now, _, thread, worker = heapq.heappop(self._queue)
                if worker is not None and worker.is_dead:
                    continue
                is_paused = worker is not None and self.now < worker.paused_until
                wait_s = worker.paused_until - self.now + self.random.random() / 20 if is_paused else next(thread, None)
                if wait_s is not None:
                    self.spawn(thread, worker, wait_s)

    def publish(self, site, entry):
        value = records.encode(entry)
        for index, log in enumerate(self.logs):
            if index == site:
                log.append(records.decode(value, None))
            else:
                self._later(self.mirror_s, log.append, records.decode(value, f"site {site}"))

    def _produce(self):
        draw = self.random
        kinds = [OK] * 25 + [CHANGED] * 10 + [each for each in self.faults if each in (BUG, POISON, VIOLATION)]
        while self.now < FAULTS_S:
            kind, only_on = draw.choice(kinds), ""
            if "local" in self.faults and draw.random() < 0.06:
                kind, only_on = draw.choice([BUG, POISON, VIOLATION]), draw.choice(self.live).name
            self.events.append(Event(draw.getrandbits(62), self.now, kind, only_on))
            yield draw.expovariate(draw.choice([1.2, 6, 30]))

    def _operate(self):
        """Do what `totalorder service fail` does. Trust a replica if only a retired one may be right."""
        while True:
            yield 2.5
            replica = self.random.choice(self.live)
            status = replica.active and replica.active.agreement.statuses.get(replica.name)
            if status and status.state == "held" and status.doubt and status.doubt.label == POISON:
                self.publish(replica.site, Verdict(failure=status.doubt))
            if self.now > FAULTS_S + 20 and not self._has_recovered and self.checker.may_need_trust():
                self._publish_trust(self.live[0])

    def _trust(self, replica):
        """It may meet further disputes as it catches up. Those that differ from it must then stop."""
        deadline = self.now + RECOVERY_S
        while not self.checker.goes_on(replica):
            assert self.now < deadline, f"the trusted replica {replica.name} does not go on"
            self._publish_trust(replica)
            self._run_until(lambda: False, 3)
        self._run_until(lambda: False, BOUND_S + 1)

    def _publish_trust(self, replica):
        self.publish(self.random.randrange(len(self.logs)), Trust(replica=replica.name))

    # --- faults -------------------------------------------------------------------------------------------------------

    def _disturb(self):
        draw = self.random
        while (yield draw.uniform(0.5, 4)) or self.now < FAULTS_S:
            self._backups.append(self._copy_of(draw.choice(self.live)))
            match draw.choice(self.faults):
                case "deploy" | "change" | "missed" as kind:
                    self.spawn(self._deploy(kind))
                case "kill" | "pause" | "outage" as kind if workers := draw.choice(self.live).workers:
                    self._interrupt(draw.choice(workers), kind)
                case "restore":
                    self._restore(draw.choice(self.live), self._backups.pop(draw.randrange(len(self._backups))))
                case "update":
                    self.damaged.damage = draw.getrandbits(30)
                case "impure":
                    self.damaged.is_impure = not self.damaged.is_impure

    def after_commit(self, worker):
        """Faults are most harmful before the sums are published."""
        kind = self.random.choice(self.faults)
        if kind in ("kill", "pause") and self.now < FAULTS_S and self.random.random() < 0.08:
            self._interrupt(worker, kind)

    def _deploy(self, kind):
        """Replace the workers of one replica, or of each in turn. A later deploy or rollback ends this one."""
        draw, last = self.random, self.releases[-1]
        number = len(self.releases)
        release = Release(last.checksum if kind == "missed" else f"r{number}", last.rules + number * (kind != "deploy"))
        self.releases.append(draw.choice(self.releases) if draw.random() < 0.3 else release)
        for replica in draw.sample(self.live, draw.choice([1, len(self.live), len(self.live)])):
            if len(self.releases) > number + 1 or self.now > FAULTS_S:
                return
            for worker in replica.workers:
                self._later(draw.uniform(0, 1.5), setattr, worker, "is_stopping", True)
            start_s = draw.uniform(0, draw.choice([1, 1, 6]))
            for _ in range(draw.choice([1, 1, 2])):
                self._later(start_s, self._start, replica, self.releases[-1])
            yield draw.uniform(0.2, 3)

    def _start(self, replica, release):
        if not replica.is_retired:
            replica.workers.append(Worker(self, replica, release))

    def _interrupt(self, worker, kind):
        wait_s = self.random.uniform(0.1, self.random.choice([4, 14]))
        self.checker.note_interrupted(worker)
        if kind == "outage":
            worker.offline_until = self.now + wait_s
        elif kind == "pause":
            worker.paused_until = max(worker.paused_until, self.now + wait_s)
            self._later(self.random.uniform(1, 4), self._fence, worker)
        else:
            self.kill(worker)
            self._later(wait_s, self._start, worker.replica, self.random.choice([worker.release, self.releases[-1]]))

    def _fence(self, worker):
        if worker.replica.active is worker and not worker.is_healthy:
            worker.replica.active = None

    def kill(self, worker):
        worker.is_dead = True
        worker.replica.workers.remove(worker)
        self._later(self.random.uniform(0.1, 2), self._fence, worker)

    def _copy_of(self, replica):
        name = f"n{next(self._numbers)}"
        return Replica(name, replica.site, list(replica.results), len(replica.results), replica.view, replica.damage)

    def _restore(self, replica, backup):
        """A restored database needs a new name. The old name stays in the history."""
        replica.is_retired = True
        for worker in list(replica.workers):
            self.checker.note_interrupted(worker)
            self.kill(worker)
        self.replicas.append(backup)
        self._start(backup, self.releases[-1])

    def _repair(self):
        """End the deploys. A replica that has missed events of other rules runs the release that has applied them."""
        while True:
            for replica in self.live:
                replica.is_impure = False
                release = self._needed_by(replica) if "change" in self.faults else self.releases[-1]
                if not any(each.release == release and not each.is_stopping for each in replica.workers):
                    self._start(replica, release)
                for worker in replica.workers:
                    worker.is_stopping |= worker.release != release
            yield 6

    def _needed_by(self, replica):
        equal = [other for other in self.replicas if replica.first_difference(other) is None]
        results = max((other.results for other in equal), key=len)
        changed = (each for each in range(len(replica.results), len(results)) if self.events[each].kind == CHANGED)
        return next((results[each].release for each in changed), self.releases[-1])
