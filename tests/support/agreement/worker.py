"""A worker that drives its Agreement as `supervisor`, `applier`, `history_gate` and `log` do.

Each thread is a generator that yields how long it waits. A kill or a pause can take effect at each yield.
"""

import math

import numpy as np

from agreement.model import BUG, CHANGED, FAILED, OK, POISON, REJECTED, VIOLATION, Result
from totalorder.service.history.agreement import INTERVAL_S, Agreement
from totalorder.service.history.records import Failure, Origin, Topics, View
from totalorder.service.history.sums import Run
from totalorder.service.worker.applier import RELEASE_YIELD_S, YIELD_S
from totalorder.service.worker.history_gate import WAIT_S

TOPICS = Topics(handled=("events",))
ORIGIN = Origin(at_ms=0, by="a", start="first", rows=0, is_upgraded=False, topics=TOPICS)
LOCAL_CAUSE_S = 6.0


class Held(Exception):
    def __init__(self, state="held"):
        self.state = state


class Raised(Exception):
    """The handler or the database has raised an error at the event with this position."""


class Worker:
    def __init__(self, simulation, replica, release):
        self.simulation = simulation
        self.random = simulation.random
        self.replica = replica
        self.release = release
        view = View.model_validate_json(replica.view)
        self.agreement = Agreement(replica.name, release.checksum, TOPICS.handled, view, str)

        self.is_stopping = self.is_dead = False
        self.paused_until = self.offline_until = 0.0
        self.has_turn = False
        self.unpublished = set()
        """The positions of the events that it commits or has committed, and that the history lacks."""
        self._is_woken = self._is_ending = self._wants_skipped = False
        for thread in self._read(), self._write(), self._supervise():
            simulation.spawn(thread, self)

    @property
    def now(self):
        return self.simulation.now

    @property
    def is_healthy(self):
        return not self.is_dead and self.now >= max(self.paused_until, self.offline_until)

    def _read(self):
        agreement, log = self.agreement, self.simulation.logs[self.replica.site]
        position = agreement.resume("topic", len(log))
        while True:
            if self._wants_skipped:
                self._wants_skipped = False
                position = agreement.forget_runs()
            end, end_at = len(log), self.now
            yield self.random.uniform(0.01, 0.15)
            if self.now < self.offline_until:
                continue

            for entry in log[position : position + 100]:
                agreement.note(entry, position, self.now)
                position += 1
                self._is_woken = True
            if position >= end:
                agreement.leadership.read_at = end_at
            if agreement.skipped is not None:
                position = agreement.offset

    def _write(self):
        due_at = 0.0
        while True:
            yield self.random.uniform(0.01, 0.1)
            if not (self._is_woken or self._is_ending or self.now >= due_at):
                continue
            self._is_woken = False
            while status := self.agreement.next_status(self.now, is_last=self._is_ending):
                yield self.random.uniform(0.001, 0.02)
                while self.now < self.offline_until:
                    yield 0.1
                self.simulation.checker.note_published(self, status)
                self.simulation.publish(self.replica.site, status)
            self._is_ending = False
            due_at = self.now + INTERVAL_S

    def _await_end(self):
        began = self.now
        while self.agreement.leadership.read_at < began:
            yield 0.1

    def _supervise(self):
        replica = self.replica
        yield from self._await_end()
        while not self.is_stopping:
            if replica.active is not None:
                yield self.random.uniform(0.1, 0.4)
                continue
            replica.active = self
            yield from self._await_end()
            last = self._run_of(len(replica.results) - 1, replica.results[-1:], "") if replica.results else None
            self.agreement.begin(f"{self.random.getrandbits(32):x}", ORIGIN, TOPICS, last)
            self.has_turn = self._is_woken = True
            yield from self._apply()

            self.has_turn = False
            self._is_ending = True
            deadline = self.now + 2
            while self._is_ending and self.now < deadline:
                yield 0.05
            self._is_ending = False
            if replica.active is self:
                replica.active = None
            yield 0 if self.is_stopping else 2
        self.simulation.kill(self)

    def _apply(self):
        is_caught_up, save_at = False, 0.0
        while self.replica.active is self and not self.is_stopping:
            position = len(self.replica.results)
            if position < len(self.simulation.events):
                if not (yield from self._finish(position)):
                    return
            elif not is_caught_up:
                is_caught_up = self._is_woken = True
                self.agreement.note_caught_up()
            if self.now >= save_at:
                save_at = self.now + 5
                self.replica.view = self.agreement.view().model_dump_json()
            yield self.random.uniform(0.01, 0.15)

    def _finish(self, position):
        """Commit some events. Returns False if the turn must end."""
        began, holds, size, refusal = self.now, 0, self.simulation.batch_size, None
        while not self.is_stopping:
            try:
                try:
                    return (yield from self._transact(position, size, refusal))
                except Raised as raised:
                    size = max(raised.args[0] - position, 1)
                    if raised.args[0] == position:
                        refusal = yield from self._doubt(self.simulation.events[position])
            except Held as held:
                refusal = None
                holds += 1
                self.agreement.state = held.state
                self._is_woken = True
                retry_at = self.now + min(0.05 * 2**holds, 5)
                while self.now < retry_at and not self.is_stopping:
                    yield 0.1
                yield_s = RELEASE_YIELD_S if held.state == "waiting" else YIELD_S
                if self.now >= began + yield_s or self.replica.active is not self:
                    break
        return False

    def _doubt(self, event):
        """Return the cause of a refusal, or None if the event has a verdict."""
        self.agreement.note_doubt(Failure(event.key, event.key, event.kind), self.now)
        self._is_woken = True
        is_shared = False
        if event.kind != POISON:
            is_shared = yield from self._await(lambda: self.agreement.is_shared(self.now))
        if event.kind == VIOLATION:
            return "shared" if is_shared else "local"
        if is_shared:
            self.agreement.fail()
        if event.key not in self.agreement.verdicts():
            raise Held
        return None

    def _await(self, decide):
        deadline = self.now + WAIT_S
        while (decision := decide()) is None and self.agreement.loss is None:
            if self.now > deadline or self.is_stopping:
                break
            self._is_woken = True
            yield 0.05
        return decision

    def _transact(self, position, size, refusal):
        agreement = self.agreement
        events = self.simulation.events[position : position + (1 if refusal else size)]

        def admitted():
            count = agreement.admit([event.key for event in events], self.now)
            self._wants_skipped |= not count and agreement.skipped is not None
            return count or None

        if (count := (yield from self._await(admitted))) is None:
            raise self._unconfirmed()
        verdicts = agreement.verdicts()
        yield self._work_s()
        results = self._compute(position, events[:count], verdicts, refusal)
        run = self._run_of(position, results, self.release.checksum)

        def allowed():
            if (mismatch := agreement.verify(run, proposes=refusal != "local")) is None:
                return agreement.may_commit(run, self.now) or None
            raise Held("held" if refusal == "local" or mismatch.release in ("", run.release) else "waiting")

        if (yield from self._await(allowed)) is None:
            raise self._unconfirmed()
        self.unpublished.update(range(position, position + count))
        last = self.simulation.checker.last_recorded(self.replica.site, range(position, position + count))
        yield self._work_s()
        if self.replica.active is not self or len(self.replica.results) != position:
            agreement.note_rollback()
            return False

        self.replica.results += [each._replace(is_confirmed=at <= last) for at, each in enumerate(results, position)]
        self.simulation.checker.note_commit(self, position)
        self.simulation.after_commit(self)
        yield 0.001
        agreement.state = "serving"
        agreement.note_commit(run)
        self._is_woken |= agreement.is_urgent
        return True

    def _work_s(self):
        return self.random.uniform(0.001, 0.5 if self.random.random() < self.simulation.slow_share else 0.05)

    def _unconfirmed(self):
        is_leading = self.agreement.leadership.lead.release in ("", self.release.checksum)
        return Held("held" if is_leading or self.agreement.loss or not self.is_healthy else "waiting")

    def _compute(self, position, events, verdicts, refusal):
        replica = self.replica
        total = replica.results[position - 1].sum if position else 0
        results = []
        for event in events:
            is_here = not event.only_on or (event.only_on == replica.name and self.now < event.at_s + LOCAL_CAUSE_S)
            outcome = FAILED if event.key in verdicts else REJECTED if refusal else OK
            if outcome == OK and is_here and event.kind in (BUG, POISON, VIOLATION):
                raise Raised(position + len(results))

            rules = self.release.rules if event.kind == CHANGED else 0
            noise = self.random.getrandbits(30) if replica.is_impure else replica.damage
            total = (total + hash((event.key, rules, noise) if outcome == OK else (event.key,))) % 2**32
            results.append(Result(total, outcome, self.release))
        return results

    def _run_of(self, position, results, release):
        keys = [event.key for event in self.simulation.events[position : position + len(results)]]
        failed = [key for key, result in zip(keys, results, strict=True) if result.outcome == FAILED]
        return Run(
            keys=np.array(keys, np.uint64),
            sums=np.array([result.sum for result in results], np.uint32),
            at_ms=math.floor(self.now * 1000),
            release=release,
            failed=tuple(failed) if release else (),
        )
