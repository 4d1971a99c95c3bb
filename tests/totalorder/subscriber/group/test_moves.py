"""After a move back, the service or the group's consumers repeat each event once, whichever runs next."""

import sqlite3
from contextlib import closing
from itertools import repeat

import pytest
from consumer_groups.simulated import GROUP, PLACES
from live_delivery.domain import drain, values

from totalorder import BrokerUnavailable, Error, SqlitePositions
from totalorder.kafka.transport import Partition
from totalorder.reset import procedure
from totalorder.subscriber.options import Options


class Team:
    """Runs the service "s", the group's consumers and resets. The service has handled offsets 8 and 9."""

    def __init__(self, sim, database=None):
        self.sim, self.database, self.store = sim, database, database and SqlitePositions(database)
        sim.commit(a0=8, a1=8, b0=8, b1=8)
        self.events = []
        self.serve()

    def serve(self, **settings):
        with self.sim.service(positions=self.store, **settings) as service:
            events = drain(service, ack=self.store is None)
            if events and self.store:
                with closing(sqlite3.connect(self.database)) as connection, connection:
                    service.ack(events[-1], within=connection)
        self.events += events
        return sorted(values(events))

    def roll_back(self, places=PLACES):
        handled = []
        for topic, number in places:
            records = self.sim.kafka.ever(Partition(topic, number))
            handled += values(records[self.sim.offsets()[f"{topic}{number}"] :])
            self.sim.commit(**{f"{topic}{number}": len(records)})
        return handled

    def reset(self, target, *, force=False):
        options = Options(topics=None, start="saved", positions=self.store, **self.sim.settings("s", None))
        procedure.reset(self.sim.transport, options, target, force=force)


def named(offsets):
    return sorted(f"{topic}{number}@{offset}" for topic, number in PLACES for offset in offsets)


@pytest.mark.parametrize("has_store", [False, True], ids=["kafka", "store"])
@pytest.mark.parametrize("places", [PLACES, PLACES[:1]], ids=["all", "one"])
def test_a_rollback_after_a_reset_takes_effect_once(sim, tmp_path, has_store, places):
    team = Team(sim, tmp_path / "app.db" if has_store else None)
    team.reset(team.events[3].position)
    sim.fill(2)
    assert sorted(team.roll_back(places) + team.serve()) == named([9, 10, 11])


def test_so_does_one_after_a_reset_among_unstamped_events(sim):
    team = Team(sim)
    sim.running = False
    sim.fill(2)
    team.serve()
    sim.running = True
    team.reset(team.events[11].position)
    sim.fill(1)
    assert sorted(team.roll_back() + team.serve()) == named([11, 12])


def test_a_reset_repeats_the_rollback_before_it_but_not_the_one_after_it(sim):
    team = Team(sim)
    sim.fill(1)
    team.roll_back()
    team.reset("earliest")
    team.reset(team.events[3].position)
    assert sorted(team.roll_back(PLACES[:2]) + team.serve()) == named([9, 10])


def test_a_replay_starts_only_once_the_group_has_moved(sim):
    team = Team(sim)
    sim.groups.failure = BrokerUnavailable("no coordinator")
    with pytest.raises(BrokerUnavailable):
        sim.service(start=team.events[3].position)

    sim.groups.failure = None
    team.reset(team.events[3].position, force=True)
    assert set(sim.offsets().values()) == {9}


def test_a_reset_back_needs_the_consumers_stopped(sim, caplog):
    team = Team(sim)
    sim.groups.members = repeat(True)
    with pytest.raises(Error, match="'billing' has members"):
        team.reset("earliest")

    team.reset(team.events[3].position, force=True)
    assert "does not move consumer group 'billing'" in caplog.text
    sim.groups.members = iter(())
    assert team.serve() == named([9])


@pytest.mark.parametrize("problem", ["is in use", "refused"])
def test_a_group_that_the_reset_must_not_move_is_reported(sim, caplog, monkeypatch, problem):
    def refuse(_group):
        raise Error("Kafka refused a request")

    team = Team(sim)
    if problem == "refused":
        monkeypatch.setattr(sim.groups, "has_members", refuse)
    else:
        sim.commit(a0=9, a1=9, b0=9, b1=9)
        sim.service(id="other").close()
    commits = sim.groups.offsets(GROUP)

    team.reset(team.events[3].position)
    assert problem in caplog.text
    assert sim.groups.offsets(GROUP) == commits
    assert team.serve(group_id=None) == named([9])
