"""A group and a service replace each other at random. The checker knows only Kafka's records and who handled which."""

import random
import sqlite3
from collections import Counter
from contextlib import closing

import pytest
from consumer_groups.simulated import PLACES
from live_delivery.domain import values

from totalorder import SqlitePositions
from totalorder.kafka.transport import Partition
from totalorder.testing.kafka import SimCrash


class Switches:
    def __init__(self, sim, seed, database, *, live, kills):
        self.sim, self.rng, self.database, self.live, self.kills = sim, random.Random(seed), database, live, kills
        self.by_group, self.runs = [], []
        self.has_position = False

    @property
    def by_service(self):
        return [value for run in self.runs for value in run]

    def publish(self):
        for _ in range(self.rng.randrange(6)):
            place = self.rng.choice([*PLACES, ("c", 0)])
            self.sim.add(*place)
            if self.rng.random() < 0.2:
                self.sim.kafka.skip(Partition(*place), self.rng.randint(1, 2))
        self.sim.tick(0.1)

    def uncommitted(self, topic, number):
        offset = self.sim.offsets().get(f"{topic}{number}", 0)
        return [record for record in self.sim.kafka.ever(Partition(topic, number)) if record.offset >= offset]

    def run_group(self):
        self.publish()
        for topic, number in PLACES:
            if records := self.uncommitted(topic, number)[: self.rng.randrange(9)]:
                self.by_group += values(records)
                self.sim.commit(**{f"{topic}{number}": records[-1].offset + 1})

    def check_commits(self):
        everything = {value for place in PLACES for value in values(self.sim.kafka.ever(Partition(*place)))}
        committed = everything - {value for place in PLACES for value in values(self.uncommitted(*place))}
        assert committed <= {*self.by_group, *self.by_service}, "a commit has passed an unfinished event"

    def handle_some(self, service):
        item = service.poll_batch(self.rng.randint(1, 5), 3) if self.rng.random() < 0.5 else service.poll(3)
        if not item:
            return False
        self.sim.commit_round()
        self.check_commits()

        self.runs[-1] += values([item] if isinstance(item, tuple) else item)
        assert not set(self.runs[-1]) & set(self.by_group), "the service has repeated the group's work"
        if self.database is None:
            service.ack(item)
        else:
            with closing(sqlite3.connect(self.database)) as connection, connection:
                service.ack(item, within=connection)
        return True

    def run_service(self, *, is_last=False):
        transport, rng = self.sim.transport(), self.rng
        if self.kills and not is_last and rng.random() < 0.6:
            transport.crash_in = rng.randint(1, 80)
        self.sim.running = is_last or not (self.live and self.has_position) or rng.random() < 0.6
        store = self.database and SqlitePositions(self.database)
        self.runs.append([])
        try:
            service = self.sim.service(live=self.live, initial="earliest", positions=store, transport=transport)
            for _ in range(rng.randrange(14)):
                self.has_position |= not self.handle_some(service)
                if rng.random() < 0.4:
                    self.publish()
            while is_last and self.handle_some(service):
                pass
            service.close()
        except SimCrash:
            self.sim.kill()
        self.check_commits()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("kills", [False, True], ids=["graceful", "kills"])
@pytest.mark.parametrize("has_store", [False, True], ids=["kafka", "store"])
@pytest.mark.parametrize("live", [True, False], ids=["live", "stamps"])
def test_no_event_is_missed_and_only_a_kill_repeats_one(sim, tmp_path, live, has_store, kills, seed):
    switches = Switches(sim, seed, tmp_path / "app.db" if has_store else None, live=live, kills=kills)
    switches.run_group()
    for _ in range(12):
        switches.rng.choice([switches.run_group, switches.run_service, switches.run_service])()
    switches.run_service(is_last=True)

    order = sim.stamped_values()
    counts = Counter(switches.by_group + switches.by_service)
    assert counts.keys() == set(order)
    assert kills or counts == Counter(order)
    assert not has_store or len(switches.by_service) == len(set(switches.by_service))
    assert all(run == sorted(run, key=order.index) for run in switches.runs)
    assert [sim.offsets()[f"{topic}{at}"] for topic, at in PLACES] == [sim.kafka.end(Partition(*at)) for at in PLACES]
    assert seed or sim.violations() == {}
