"""Judges a run by the databases' contents. Of an Agreement, it reads only whether the replica may serve."""

import itertools
import math

import numpy as np

from agreement.model import BUG, OK, POISON, VIOLATION

BOUND_S = 5.0
"""For how long two running replicas may serve different states."""
_WRONG_RESULTS = {"update", "impure", "missed"}
_INTERRUPTIONS = {"kill", "pause", "outage", "restore"}


class Checker:
    def __init__(self, simulation):
        self._simulation = simulation
        self._faults = set(simulation.faults)
        self._may_differ = bool(self._faults & _WRONG_RESULTS)
        self._lost = set()
        """The positions of events whose sums a worker had not published when it was interrupted."""
        self._failed_alone = set()
        self._committed_at = {}
        self._recorded_at = {}
        self._interrupted_at = 0.0
        self._down_at = {}
        self._behind_at = {}
        self._differing_since = {}

    def note_interrupted(self, worker):
        self._lost |= worker.unpublished
        self._down_at[worker.replica] = self._interrupted_at = self._simulation.now

    def note_published(self, worker, status):
        simulation = self._simulation
        keys = [] if status.run is None else np.frombuffer(status.run.keys, "<u8").tolist()
        positions = {index for index, event in enumerate(simulation.events) if event.key in keys}
        worker.unpublished -= positions
        for place in itertools.product(range(len(simulation.logs)), positions):
            delay_s = 0.0 if place[0] == worker.replica.site else simulation.mirror_s
            self._recorded_at[place] = min(self._recorded_at.get(place, math.inf), simulation.now + delay_s)

    def last_recorded(self, site, positions):
        now = self._simulation.now
        return max((each for each in positions if self._recorded_at.get((site, each), math.inf) <= now), default=-1)

    def note_commit(self, worker, position):
        """A difference needs a wrong result, or else an interruption at this very event."""
        replica = worker.replica
        self._committed_at[replica] = self._simulation.now
        if not worker.is_healthy:
            self.note_interrupted(worker)
        for index in range(position, len(replica.results)):
            self._check_outcome(worker, index)
            self._check_one_release(index)

        for other in self._simulation.replicas:
            if (index := replica.first_difference(other)) is not None and not self._may_differ:
                assert index in self._lost | self._failed_alone, f"{replica.name} commits a difference at {index}"
                self._may_differ = True

    def _check_one_release(self, index):
        """This also notices two leading releases whose results happen to be equal."""
        if not self._may_differ and not self._failed_alone and index not in self._lost:
            results = [each.results[index] for each in self._simulation.replicas if index < len(each.results)]
            releases = {each.release.checksum for each in results if not each.is_confirmed}
            assert len(releases) <= 1, f"two releases have committed event {index} without a comparison"

    def _check_outcome(self, worker, index):
        """An event fails with a local cause only if no other replica with this code could have objected."""
        simulation = self._simulation
        event, outcome = simulation.events[index], worker.replica.results[index].outcome
        if not event.only_on:
            assert (outcome != OK) == (event.kind in (BUG, POISON, VIOLATION)), f"event {index} is {outcome}"
        elif outcome != OK and index not in self._failed_alone:
            self._failed_alone.add(index)
            for other in simulation.live:
                last_absent = max(self._down_at.get(other, math.inf), self._behind_at.get(other, 0.0))
                is_absent = last_absent > event.at_s - BOUND_S or other.active is None or other.active.agreement.loss
                is_excused = is_absent or other is worker.replica or other.active.release != worker.release
                assert is_excused or event.kind == POISON, f"event {index} fails although {other.name} can apply it"

    def watch(self):
        simulation = self._simulation
        while True:
            for replica in simulation.live:
                if not (replica.active and replica.active.is_healthy and replica.active.has_turn):
                    self._down_at[replica] = simulation.now
                self._check_progress(replica)
                is_stopped = any(worker.agreement.loss for worker in replica.workers)
                assert not is_stopped or self._may_differ or self._failed_alone, f"{replica.name} stops falsely"

            since = self._differing_since
            self._differing_since = {pair: since.get(pair, simulation.now) for pair in self.differences()}
            for (first, second), began in self._differing_since.items():
                began = max(began, self._down_at.get(first, 0.0), self._down_at.get(second, 0.0))
                assert simulation.now < began + BOUND_S, f"{first.name} and {second.name} serve different states"
            yield 0.1

    def _check_progress(self, replica):
        simulation = self._simulation
        if len(replica.results) == len(simulation.events):
            return
        event = simulation.events[len(replica.results)]
        if simulation.now > event.at_s + 1:
            self._behind_at[replica] = simulation.now
        if self._faults <= {"deploy", BUG, VIOLATION, *_INTERRUPTIONS}:
            limit_s = 9.0 if self._faults & _INTERRUPTIONS else 2.0 if len(simulation.logs) == 1 else 5.0
            limit_s += 3.0 if event.kind in (BUG, VIOLATION) else 0.0
            moved_at = max(self._down_at.get(replica, 0.0), self._committed_at.get(replica, 0.0))
            began = max(event.at_s, moved_at, self._interrupted_at)
            assert simulation.now < began + limit_s, f"{replica.name} stalls at {len(replica.results)}"

    def differences(self):
        """Return the pairs of replicas that serve different states."""
        return [
            (first, second)
            for first, second in itertools.combinations(self._simulation.live, 2)
            if (index := first.first_difference(second)) is not None
            and self._serves(first, second, index)
            and self._serves(second, first, index)
        ]

    def _serves(self, replica, other, index):
        """If the other has no record of the event, a replica can only notice the difference at a later one."""
        is_held = replica.active and replica.active.agreement.state != "serving"
        if (index in self._lost and is_held) or len(replica.results) < other.restored_events:
            return False
        return any(worker.is_healthy and worker.agreement.loss is None for worker in replica.workers)

    def goes_on(self, replica):
        is_at_end = len(replica.results) == len(self._simulation.events)
        return is_at_end and replica.active is not None and replica.active.agreement.loss is None

    def may_need_trust(self):
        simulation = self._simulation
        has_retired = simulation.live != simulation.replicas
        return has_retired and bool(self._may_differ or self._failed_alone) and not self.has_recovered()

    def has_recovered(self):
        """Equal replicas all go on. So does a correct majority, and otherwise at least one replica."""
        live = self._simulation.live
        if not (self._may_differ or self._failed_alone):
            return all(map(self.goes_on, live))
        correct = [replica for replica in live if replica is not self._simulation.damaged]
        if len(correct) > 1 and self._faults <= {"update", "impure", "pause", "outage", POISON}:
            return all(map(self.goes_on, correct))
        return any(map(self.goes_on, live))
