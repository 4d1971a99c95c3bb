"""A compacted partition is read to its current end despite concurrent writes and compaction."""

import random
from collections.abc import Callable, Iterable
from typing import Any

import pytest
from hypothesis import given, strategies as st
from sim.small_domain import Simulation, await_ready, take

from totalorder.errors import BrokerUnavailable, Fenced
from totalorder.kafka.compacted import read_compacted_to_end
from totalorder.kafka.transport import Partition, Record
from totalorder.subscriber import Event, Lost, Reader
from totalorder.testing.kafka import SimKafka, SimTransport

AT = Partition("saved", 0)


class Busy(SimTransport):
    """Runs `meanwhile` before each request for a topic's end offset."""

    def __init__(self, sim: Simulation, topic: str, meanwhile: Callable[[], None]) -> None:
        super().__init__(sim.kafka, sim.rng, sim.tick)
        self.topic, self.meanwhile = topic, meanwhile

    def end_offsets(self, partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:
        partitions = list(partitions)
        if any(partition.topic == self.topic for partition in partitions):
            self.meanwhile()
        return super().end_offsets(partitions, once=once)


class Late(Busy):
    """Also delays each record for some time after it is written."""

    late_s = 3.0

    def __init__(self, sim: Simulation, topic: str, meanwhile: Callable[[], None]) -> None:
        super().__init__(sim, topic, meanwhile)
        self.sim, self.written = sim, list[float]()
        """When each record was written, or slightly later."""

    def _take(self, partition: Partition) -> list[Record]:
        if partition.topic != self.topic:
            return super()._take(partition)
        now, position = self.sim.now, self.positions[partition]
        self.written += [now] * (self.kafka.end(partition) - len(self.written))
        reached = max(position, sum(at <= now - self.late_s for at in self.written))
        self.positions[partition] = reached
        return [record._replace(topic_id="") for record in self.kafka.records(partition, position, reached - position)]


class Bounded(SimTransport):
    """Fails if end offsets are requested endlessly although nothing more arrives."""

    asked = 0

    def end_offsets(self, partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:
        self.asked += 1
        assert self.asked < 200, "the read must terminate"
        return super().end_offsets(partitions, once=once)


def read(kafka: SimKafka, between: Callable[[], None], rng: random.Random) -> dict[bytes | None, int]:
    """Return the newest offset read for each key. `between` runs before each poll."""
    transport, records = Bounded(kafka, rng, lambda _: between()), list[Record]()
    transport.read(AT, 0)
    for _ in read_compacted_to_end(transport, AT, records.__len__):
        records += transport.poll(0)
    return {record.key: record.offset for record in records}


def test_continuous_writes_do_not_prolong_the_read() -> None:
    kafka, polls = SimKafka(), 0
    kafka.create(AT.topic, 1)
    kafka.append(AT, key=b"mine")

    def between() -> None:
        nonlocal polls
        polls += 1
        assert polls < 100
        for _ in range(5):
            kafka.append(AT, key=b"theirs")
        kafka.compact(AT, before=3)

    assert read(kafka, between, random.Random(1))[b"mine"] == 0


def test_read_continues_past_the_original_end_for_compacted_records() -> None:
    """Each time the end is reached, compaction has replaced the earlier record with a newer one.

    Records of other keys beyond the end do not make up for it.
    """
    kafka, left = SimKafka(), 3
    kafka.create(AT.topic, 1)
    for key in (b"mine", b"theirs", b"mine"):
        kafka.append(AT, key=key)

    def between() -> None:
        nonlocal left
        if left:
            left -= 1
            for key in (b"theirs", b"mine"):
                kafka.append(AT, key=key)
            kafka.compact(AT)

    for seed in range(20):
        left = 3
        assert read(kafka, between, random.Random(seed))[b"mine"] == kafka.ends[AT] - 1


@given(st.integers(0, 2**32), st.integers(1, 40))
def test_the_newest_of_each_key_is_read(seed: int, writes: int) -> None:
    """Each key's initial record or a newer one is read. Any write may trigger compaction."""
    rng, kafka, left = random.Random(seed), SimKafka(), writes
    kafka.create(AT.topic, 1)

    def write() -> None:
        kafka.append(AT, key=b"%d" % rng.randrange(4))
        if rng.random() < 0.3:
            kafka.compact(AT)

    def between() -> None:
        nonlocal left
        if left and rng.random() < 0.7:
            left -= 1
            write()

    for _ in range(rng.randrange(12)):
        write()
    there = {record.key: record.offset for record in kafka.logs.get(AT, [])}
    newest = read(kafka, between, rng)
    assert all(newest.get(key, -1) >= offset for key, offset in there.items())


class Silent(SimTransport):
    """No broker returns end offsets. A single-attempt request fails, and any other would hang."""

    def end_offsets(self, partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:
        assert once, "this request would wait forever"
        raise BrokerUnavailable("no broker answers", remedy="")


def test_single_attempt_read_does_not_wait_for_a_broker() -> None:
    transport = Silent(SimKafka(), random.Random(1), lambda _: None)
    transport.read(AT, 0)
    with pytest.raises(BrokerUnavailable):
        list(read_compacted_to_end(transport, AT, lambda: 0, once=True))


@pytest.mark.parametrize("topic", ["d.positions", "d.grants"])
def test_subscriber_starts_and_runs_during_continuous_saves_and_grants(topic: str) -> None:
    sim = Simulation(stamps_partitions=1)
    sim.publish("a")
    other = sim.subscriber("a", id="other")

    def meanwhile() -> None:
        if topic == "d.grants":
            other._session.subscription.requests.renew(other._session.subscription.generation, 2.0)
            sim.tick(0)
        else:
            other._session.save(always=True)

    subscriber = sim.subscriber("a", transport=Busy(sim, topic, meanwhile), start_timeout_s=20)
    for _ in range(5):
        sim.publish("a")
    assert [event.topic for event in take(subscriber, 5)] == ["a"] * 5
    with Reader(["a"], domain="d", transport=Busy(sim, topic, meanwhile), start="earliest", until="now") as reader:
        assert len(list(reader)) == 6
    for one in (subscriber, other):
        one.close()


def test_start_may_exceed_its_timeout_while_reading_progresses() -> None:
    """A domain may have many subscriptions. Only a lack of progress is a timeout."""
    sim = Simulation(stamps_partitions=1)
    other = sim.subscriber("b", id="other")
    for _ in range(60):
        other._session.subscription.requests.renew(other._session.subscription.generation, 2.0)
        sim.tick(0.01)
    slow = sim.transport()
    slow.most = 1
    started, subscriber = sim.now, sim.subscriber("a", transport=slow, start_timeout_s=5)
    assert sim.now - started > 10
    subscriber.close()
    silent = Late(sim, "d.grants", lambda: None)
    silent.late_s = 1e6
    with pytest.raises(BrokerUnavailable, match=r"d\.grants could not be read to its end within 5 s"):
        sim.subscriber("a", id="silent", transport=silent, start_timeout_s=5)
    other.close()


@pytest.mark.parametrize("topic", ["d.grants", "d.stamps"])
def test_reader_start_times_out_only_without_progress(topic: str) -> None:
    sim = Simulation(stamps_partitions=1)
    sim.publish("a")
    other = sim.subscriber("a", id="other")
    for _ in range(60):
        other._session.subscription.requests.renew(other._session.subscription.generation, 2.0)
        sim.publish("b")
        sim.tick(0.01)
    other.close()
    settings: dict[str, Any] = {"domain": "d", "outage_timeout_s": 5, "clock": lambda: sim.now}
    slow, started = sim.transport(), sim.now
    slow.most = 1
    Reader(["a", "b"], transport=slow, **settings).close()
    assert sim.now - started > 10
    silent = Late(sim, topic, lambda: None)
    silent.late_s = 1e6
    with pytest.raises(BrokerUnavailable, match=rf"{topic} could not be read to its end within 5 s.*outage_timeout_s"):
        Reader(["a", "b"], transport=silent, **settings)


def test_subscriber_with_delayed_responses_starts_and_runs_during_continuous_grants() -> None:
    """An ownership check times out before the responses arrive, and there are more by the next check."""
    sim = Simulation(stamps_partitions=1)
    other = sim.subscriber("b", id="other")

    def meanwhile() -> None:
        other._session.subscription.requests.renew(other._session.subscription.generation, 2.0)
        sim.tick(0)

    subscriber = sim.subscriber("a", transport=Late(sim, "d.grants", meanwhile), start_timeout_s=20)
    for _ in range(5):
        sim.publish("a")
        assert [event.topic for event in take(subscriber, 1)] == ["a"]
    for one in (subscriber, other):
        one.close()


def test_resumed_ownership_check_does_not_cover_later_reservations() -> None:
    """A process that was granted the id between the start of the check and the reservation has not seen it."""
    sim = Simulation(stamps_partitions=1)
    other = sim.subscriber("b", id="other")

    def meanwhile() -> None:
        other._session.subscription.requests.renew(other._session.subscription.generation, 2.0)
        sim.tick(0)

    first = sim.subscriber("a", transport=Late(sim, "d.grants", meanwhile), save_interval_s=1e6)
    holding, grants = first._session._ownership, Partition("d.grants", 0)
    for _ in range(20):
        sim.publish("a")
    await_ready(first, 20)
    got: list[Event | Lost] = []

    def take_next() -> None:
        if (event := first._session.deliver_next()) is not None:  # `poll` would run more than one check
            got.append(event)

    while not (got and grants in holding._unfinished):
        take_next()
    second = sim.subscriber("a")
    first._session._pace.ahead = 20
    first._session.save(always=True)
    assert first._session._positions.reserved_g > holding._unfinished[grants][0]

    def take_all() -> None:
        while first._session.ready:
            take_next()

    with pytest.raises(Fenced):
        take_all()
    tags = {event.g: event.tag for event in take(second, 20)}
    assert {tags[event.g] for event in got} == {"redelivered"}
    assert None in tags.values()
    for one in (second, other):
        one.close()
