"""The gateway's state machine, alone and in a seeded simulation with several gateways and a model of Kafka."""

from collections import Counter
from dataclasses import dataclass, field
from itertools import product
from random import Random

import pytest

from totalorder.edge.core.events import Missed, Place, StoredEvent
from totalorder.edge.uplink import formats
from totalorder.edge.uplink.gateway import (
    COMMIT_INTERVAL_S,
    MAX_BATCH_BYTES,
    Checkpoint,
    Commit,
    Connect,
    Failure,
    Fence,
    Gateway,
    ReadCheckpoint,
)
from totalorder.errors import SettingsError, StateError


def event(time, source, sequence, value=b"", first=None):
    return StoredEvent(Place(time, source, sequence), "t", value, first or sequence)


def backlog_of(events):
    return lambda vector, limit: sorted(e for e in events if e.place.sequence > vector.get(e.place.source, 0))[:limit]


def active(stored=None, uplinked=None):
    gateway = Gateway()
    gateway.connected()
    gateway.fenced()
    gateway.checkpoint_read(stored, uplinked)
    return gateway


def plan(gateway, events, now=0):
    return gateway.next_action(now, elected=True, backlog=backlog_of(events))


def test_a_standby_does_not_fence():
    gateway = Gateway()
    assert not gateway.reachable
    assert gateway.next_action(0, elected=False, backlog=backlog_of([])) == Connect()
    gateway.connected()
    assert gateway.reachable
    assert gateway.next_action(0, elected=False, backlog=backlog_of([event(1, 1, 1)])) is None


def test_a_record_before_the_greatest_written_place_is_late():
    commit = plan(active(Checkpoint({1: 1}, Place(50, 1, 1))), [event(50, 1, 1), event(40, 2, 1), event(50, 2, 2)])
    assert [(record.event.place, record.late) for record in commit.records] == [((40, 2, 1), True), ((50, 2, 2), False)]
    assert commit.checkpoint == Checkpoint({1: 1, 2: 2}, Place(50, 2, 2))
    assert commit.changed == {2: 2}


def test_deleted_events_are_reported_and_large_events_are_not():
    commit = plan(active(), [event(1, 1, 5, first=1), event(2, 1, 9, first=8)])
    assert commit.missed == [Missed(source=1, first=6, last=7)]


def test_a_new_topic_continues_after_what_the_group_has_uplinked():
    commit = plan(active(None, {1: 2, 7: 4}), [event(1, 1, 1), event(2, 1, 2), event(3, 1, 3)])
    assert [record.event.place.sequence for record in commit.records] == [3]
    assert commit.changed == {1: 3, 7: 4}
    assert not commit.missed


def test_a_stored_checkpoint_wins_over_what_the_group_believes():
    commit = plan(active(Checkpoint({1: 1}, Place(1, 1, 1)), {1: 2}), [event(1, 1, 1), event(2, 1, 2)])
    assert [record.event.place.sequence for record in commit.records] == [2]


def test_a_backlog_is_written_without_pauses_and_a_trickle_with_them():
    gateway, events = active(), [event(n, 1, n, bytes(MAX_BATCH_BYTES // 2)) for n in (1, 2, 3)]
    for size in (2, 1):
        commit = plan(gateway, events)
        assert len(commit.records) == size
        gateway.committed(0, commit)
    events.append(event(4, 1, 4))
    assert plan(gateway, events) is None
    assert plan(gateway, events, COMMIT_INTERVAL_S) is not None


@pytest.mark.parametrize("failure", Failure)
def test_a_failure_starts_again_after_a_wait(failure):
    gateway = active()
    gateway.failed(0, failure, 0.0)
    assert gateway.reachable == (failure is Failure.FENCED)
    assert plan(gateway, [event(1, 1, 1)]) is None
    assert plan(gateway, [event(1, 1, 1)], now=60) == Connect()


def test_two_gateways_on_a_slow_link_make_progress():
    """Reading the checkpoint takes 10 s, which is longer than the first wait after being fenced."""
    random, gateways, events = Random(0), [Gateway(), Gateway()], [event(1, 1, 1)]
    owner, actions, busy_until = None, [None, None], [0, 5]
    for now, number in product(range(200), (0, 1)):
        gateway = gateways[number]
        if now < busy_until[number]:
            continue
        match actions[number]:
            case Connect():
                gateway.connected()
            case Fence():
                owner = number
                gateway.fenced()
            case ReadCheckpoint():
                gateway.checkpoint_read(None)
            case Commit() if owner == number:
                return
            case Commit():
                gateway.failed(now, Failure.FENCED, random.random())
        actions[number] = plan(gateway, events, now)
        busy_until[number] = now + (10 if actions[number] == ReadCheckpoint() else 1)
    pytest.fail("neither gateway committed")


def stored_records():
    return formats.encode_checkpoint("hall", plan(active(), [event(5, 1, 1), event(6, 255, 1)]))


def test_the_checkpoint_format_is_stable():
    summary = b'{"version": 1, "group": "hall", "last": "0000000000000000006-00000000000000ff-000000000001", "sum": 2}'
    assert stored_records() == [(b"0000000000000001", b"1"), (b"00000000000000ff", b"1"), (b"summary", summary)]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda records: records[1:], "incomplete"),
        (lambda records: records[:-1], "damaged"),
        (lambda records: [*records, (None, b"stray")], "damaged"),
        (lambda records: [*records, (b"summary", None)], "damaged"),
        (lambda records: [*records, (b"summary", b"[]")], "damaged"),
        (lambda records: [*records, (b"summary", b'{"version": 2}')], "Unknown gateway checkpoint version"),
    ],
)
def test_a_bad_checkpoint_is_refused(change, message):
    with pytest.raises(StateError, match=message):
        formats.decode_checkpoint("hall", "up", change(stored_records()))


def test_the_checkpoint_of_another_group_is_refused():
    with pytest.raises(SettingsError, match="belongs to another group"):
        formats.decode_checkpoint("yard", "up", stored_records())


@dataclass
class Member:
    gateway: Gateway = field(default_factory=Gateway)
    epoch: int = 0
    has: Counter = field(default_factory=Counter)
    elected: bool = False


class Run:
    """Three members believe at random that they are elected. They crash, and responses and commits are delayed."""

    def __init__(self, seed, *, fencing=True):
        self.random, self.fencing = Random(seed), fencing
        self.members, self.sources = [Member() for _ in range(3)], {1: [], 2: [], 3: []}
        self.epoch, self.log, self.checkpoint_log, self.in_flight, self.seen = 0, [], [], [], Counter()
        for step in range(500):
            self.disturb(step)
            self.step(self.random.choice(self.members), step, loss=0.1)
        for number, member in enumerate(self.members):
            member.elected, member.has = number == 0, Counter({key: len(has) for key, has in self.sources.items()})
        for step in range(600, 700):
            self.step(self.members[0], step, loss=0)

    def disturb(self, step):
        random, member, source = self.random, self.random.choice(self.members), self.random.randint(1, 3)
        if random.random() < 0.4:
            self.sources[source].append(event(step, source, len(self.sources[source]) + 1))
        member.has[source] = len(self.sources[source])
        if random.random() < 0.1:
            member.elected = random.random() < 0.7
        if random.random() < 0.02:
            member.gateway = Gateway()
        if self.in_flight and random.random() < 0.3:
            self.seen["delayed commit applied"] += self.apply(*self.in_flight.pop())

    def apply(self, epoch, commit):
        if self.fencing and epoch != self.epoch:
            return False
        self.log += commit.records
        self.checkpoint_log += formats.encode_checkpoint("hall", commit)
        return True

    def step(self, member, now, loss):
        gateway = member.gateway
        journal = [e for source, count in member.has.items() for e in self.sources[source][:count]]
        match gateway.next_action(now, elected=member.elected, backlog=backlog_of(journal)):
            case Connect():
                gateway.connected()
            case Fence():
                member.epoch = self.epoch = self.epoch + 1
                gateway.fenced()
            case ReadCheckpoint():
                gateway.checkpoint_read(formats.decode_checkpoint("hall", "up", self.checkpoint_log))
            case Commit() as commit if self.random.random() < loss:
                self.in_flight.append((member.epoch, commit))
                gateway.failed(now, Failure.OUTAGE, self.random.random())
            case Commit() as commit if self.apply(member.epoch, commit):
                gateway.committed(now, commit)
            case Commit():
                self.seen["fenced"] += 1
                gateway.failed(now, Failure.FENCED, self.random.random())

    def check(self):
        for source, events in self.sources.items():
            assert [record.event for record in self.log if record.event.place.source == source] == events
        greatest = ()
        for record in self.log:
            assert record.late == (record.event.place < greatest)
            greatest = max(greatest, record.event.place)
            self.seen["late"] += record.late


def test_each_event_is_written_once_whatever_the_gateways_believe():
    seen = Counter()
    for seed in range(60):
        run = Run(seed)
        run.check()
        seen += run.seen
    assert min(seen[name] for name in ("fenced", "late", "delayed commit applied")) > 20


def test_the_simulation_fails_without_fencing():
    with pytest.raises((AssertionError, StateError)):
        Run(0, fencing=False).check()
