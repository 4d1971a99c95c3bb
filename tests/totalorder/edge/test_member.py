"""Single behaviours of the core, in a simulation without random faults."""

import dataclasses

import pytest
from edge_groups.checker import Delivered, Gap
from edge_groups.simulation import World

from totalorder.edge.core.membership import SILENT_ROUNDS


def quiet_world(members, **settings):
    world = World(0, faults=(), members=members, loss=0, hold=8, events=0)
    world.advance(40)
    for host in world.hosts:
        host.member.settings = dataclasses.replace(host.member.settings, **settings)
    return world


def delivered(host, kind=Delivered):
    return [record for record in host.history.records if isinstance(record, kind)]


def fill(world, host):
    for _ in range(500):
        if host.member.can_publish:
            host.member.publish("t", bytes(10_000), 0)
        world.advance(10)
        if host.member.full:
            return
    pytest.fail("the journal did not fill")


def test_a_crash_does_not_delay_the_others():
    world = quiet_world(8)
    for step in range(60):
        world.hosts[step % 7].publish()
        if step == 20:
            world.hosts[7].publish()
            world.advance(1)
            world.hosts[7].stop(crash=True)
        world.advance(1)
        assert len(delivered(world.hosts[0])) >= step - 11


def test_the_least_live_candidate_is_elected_and_a_dead_one_is_replaced():
    world = quiet_world(5)
    for host in world.hosts[1:4]:
        host.member.set_reachable(True)
    world.advance(60)
    assert [host.member.elected for host in world.hosts] == [False, True, False, False, False]
    world.hosts[1].stop(crash=True)
    world.advance(SILENT_ROUNDS + 45)
    assert [host.member.elected for host in world.hosts[2:]] == [True, False, False]
    world.hosts[2].member.set_reachable(False)
    world.advance(60)
    assert [host.member.elected for host in world.hosts[2:]] == [False, True, False]


def test_a_member_that_was_down_catches_up_in_order():
    world = quiet_world(3)
    world.hosts[2].stop(crash=False)
    for step in range(100):
        for _ in range(20):
            world.hosts[step % 2].publish()
        world.advance(1)
    world.hosts[2].start()
    for _ in range(150):
        world.hosts[0].publish()
        world.advance(1)
    world.advance(20)
    assert len(delivered(world.hosts[2])) == 2150
    assert not any(record.late for record in delivered(world.hosts[2]))


def test_a_journal_that_is_full_of_events_for_kafka_stops_publishing_and_drops_nothing():
    world = quiet_world(2, journal_bytes=300_000, retention_rounds=25)
    first, second = (host.member for host in world.hosts)
    first.state.uplink = True
    world.advance(20)
    fill(world, world.hosts[0])
    world.advance(400)
    assert not first.can_publish
    assert [member.log.sources[first.source].floor for member in (first, second)] == [0, 0]
    second.report_checkpoint({first.source: first.log.sources[first.source].top})
    world.advance(100)
    assert first.can_publish
    assert first.used_bytes < 50_000


def test_a_full_journal_shortens_the_retention():
    world = quiet_world(1, journal_bytes=300_000)
    member = world.hosts[0].member
    fill(world, world.hosts[0])
    world.advance(400)
    state = member.log.sources[member.source]
    assert member.can_publish
    assert 0 < state.floor < state.top


def test_a_member_that_never_acknowledges_stops_growing_and_then_catches_up():
    world = quiet_world(2)
    writer, reader = world.hosts
    reader.member.settings = dataclasses.replace(reader.member.settings, journal_bytes=200_000)
    reader.consume = lambda: None
    for _ in range(200):
        writer.member.publish("t", bytes(10_000), 0)
        world.advance(1)
        while not writer.member.can_publish:
            world.advance(1)
    world.advance(300)
    assert reader.member.used_bytes < 800_000
    del reader.consume
    for _ in range(200):
        world.advance(10)
        reader.member.ack(reader.read)
    assert len(delivered(reader)) == 200
    assert not delivered(reader, Gap)


def test_a_member_that_never_reached_its_group_keeps_its_events():
    world = World(0, faults=(), members=3, loss=0, events=0)
    world.retention = 25
    world.split([0, 0, 1])
    world.advance(10)
    for host in world.hosts:
        for _ in range(10):
            host.publish()
            world.advance(1)
    world.advance(100)
    assert [host.member.log.sources[host.member.source].floor > 0 for host in world.hosts] == [True, True, False]


@pytest.mark.parametrize("members", [2, 12])
def test_a_newcomer_outruns_steady_trimming(members):
    world = World(0, faults=(), members=members + 1, loss=0.1, hold=8, events=0)
    world.retention = 100
    *founders, newcomer = world.hosts
    world.agenda.clear()
    for host in founders:
        world.at(host.number * 2, host.start)  # Each then trims in another round.
    world.at(300, newcomer.start)
    for step in range(40, 500):
        world.at(step, founders[step % 2].publish)
    world.advance(300)
    assert founders[0].member.log.sources[founders[1].member.source].floor > 0
    world.advance(200)
    after_join = [record for record in delivered(founders[0]) if record.place[0] > 10**15 + 320 * 20_000]
    assert {record.place for record in after_join[:-10]} <= {record.place for record in delivered(newcomer)}
    assert len(after_join) > 150
    assert newcomer.earliest or not delivered(newcomer, Gap)
    assert newcomer.member.counts["late"] == 0
