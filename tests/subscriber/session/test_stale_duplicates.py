"""Stale duplicates of responses, which a replaced job writes after newer ones."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from sim.kafka import SimCrash, SimTransport
from sim.small_domain import World

from totalorder.errors import BrokerUnavailable, Contradiction, SubscriptionEnded
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.control import Skipped, decode_answer
from totalorder.subscriber import Lost, Reader, Subscriber

GRANTS = Partition("d.grants", 0)


class Sleeping(SimTransport):
    """Suspends the process after its next request while `meanwhile` runs."""

    meanwhile: Callable[[], None] | None = None

    def send(self, partition: Partition, key: bytes | None, value: bytes | None, **rest: Any) -> int:
        offset = super().send(partition, key, value, **rest)
        if partition.topic == "d.control" and (meanwhile := self.meanwhile):
            self.meanwhile = None
            meanwhile()
        return offset


def sleeping(world: World, most: int = 1) -> Sleeping:
    return Sleeping(world.kafka, world.rng, world.tick, most=most, fair=True)


def left_late(world: World, record: Record, others: int = 0) -> None:
    """Leave only a duplicate of this response, after the responses to a given number of other ids."""
    for number in range(others):
        world.subscriber("c", id=f"other{number}", lease_s=0).close()
    world.kafka.append(GRANTS, key=record.key, value=record.value)
    world.kafka.compact(GRANTS)


def lose(world: World, topic: str) -> Record:
    """Delete an event before it is stamped, and return the response that reports the loss."""
    world.sequencer.minds_losses = world.sequencer.records_losses = True
    at = Partition(topic, 0)
    world.kafka.trim(at, world.kafka.append(at, value=b"gone") + 1)
    while not world.sequencer.run():
        pass
    return next(one for one in world.kafka.logs[GRANTS] if isinstance(decode_answer(one.value or b""), Skipped))


def take_all(subscriber: Subscriber[Any], found: list[str]) -> None:
    while (event := subscriber.poll(20)) is not None:
        subscriber.ack(event)
        found.append(named(event))


@pytest.mark.parametrize("save_interval_s", [0, 0.2])
def test_the_next_process_has_the_events_of_a_topic_that_a_late_grant_added(save_interval_s: float) -> None:
    """No event of the old set holds the position back."""
    world, found = World(), list[str]()
    transport = sleeping(world)
    first = world.subscriber("a", transport=transport, lease_s=0, save_interval_s=save_interval_s)

    def meanwhile() -> None:
        world.tick(0)
        own = world.kafka.logs[GRANTS][-1]
        world.publish("b")
        world.tick(0)
        left_late(world, own, others=6)

    transport.meanwhile = meanwhile
    first.subscribe(["a", "b"])
    first.close()
    take_all(world.subscriber("ab", lease_s=0), found)
    assert found == ["b1"]


@pytest.mark.parametrize("change", ["subscribe", "unsubscribe", "expire"])
def test_a_loss_that_comes_late_behind_a_change_of_the_subscription_is_told(change: str) -> None:
    world, found = World(), list[str]()
    transport = sleeping(world, most=100)
    first = world.subscriber("a", transport=transport, lease_s=600, on_lost="skip")
    loss = lose(world, "a")

    def meanwhile() -> None:
        world.tick(0)
        left_late(world, loss)

    with first, suppress(SubscriptionEnded):
        if change == "expire":
            world.sequencer.time_ms += 700_000
            world.publish("c")
            meanwhile()
        else:
            transport.meanwhile = meanwhile
            first.subscribe(["a", "b"]) if change == "subscribe" else first.unsubscribe()
        take_all(first, found)
    assert found == ["lost"]


def late_loss_between_events(world: World) -> None:
    world.publish("a")
    world.tick(0)
    loss = lose(world, "b")
    world.publish("a")
    left_late(world, loss, others=12)


def named(event: Any) -> str:
    return "lost" if isinstance(event, Lost) else str(event.value.decode())


def reader(world: World, transport: SimTransport, **settings: Any) -> Reader[Any]:
    return Reader(["a", "b"], domain="d", transport=transport, clock=lambda: world.now, on_lost="skip", **settings)


def test_a_reader_has_a_late_loss_in_its_place() -> None:
    world = World()
    one = reader(world, sleeping(world))
    late_loss_between_events(world)
    assert [named(one.poll(20)) for _ in range(3)] == ["a1", "lost", "a2"]


def test_a_reader_does_not_end_within_a_gap() -> None:
    world = World()
    world.publish("a")
    world.tick(0)
    one = reader(world, sleeping(world), until="now")
    left_late(world, lose(world, "c"), others=12)
    assert [named(event) for event in one] == ["a1"]


def test_a_drain_does_not_end_within_a_gap() -> None:
    world = World()
    one = world.subscriber("a", transport=sleeping(world), lease_s=0)
    world.publish("a")
    world.tick(0)
    one.stop(drain=True)
    assert not one._session.is_drained()
    left_late(world, lose(world, "c"), others=12)
    assert [named(event) for event in one] == ["a1"]


def test_a_gap_stays_open_while_nobody_tells_the_end_of_grants(monkeypatch: pytest.MonkeyPatch) -> None:
    world, found = World(), list[str]()
    transport = sleeping(world)
    one = world.subscriber("ab", transport=transport, lease_s=0, on_lost="skip")
    late_loss_between_events(world)

    def silent(*_: object, **__: object) -> None:
        raise BrokerUnavailable("no answer")

    with monkeypatch.context() as patch:
        patch.setattr(transport, "end_offsets", silent)
        assert one.poll(20) is None
        assert one.metrics().ready == 0
    take_all(one, found)
    assert found == ["a1", "lost", "a2"]


@pytest.mark.parametrize("who", ["reader", "subscriber"])
def test_who_is_held_by_a_gap_says_that_it_waits_for_grants(who: str, caplog: pytest.LogCaptureFixture) -> None:
    world = World()
    transport = sleeping(world)
    one = reader(world, transport) if who == "reader" else world.subscriber("a", transport=transport, lease_s=0)
    left_late(world, lose(world, "c"), others=12)
    assert one.poll(0) is None
    transport.pause(GRANTS)
    caplog.clear()
    assert one.poll(60) is None
    assert "d.grants" in caplog.text


def test_a_copy_of_a_change_that_comes_when_the_gap_is_closed_is_refused() -> None:
    """An older duplicate had replaced the change, so it was missing from the log for a while."""
    world = World()
    one = world.subscriber("a", lease_s=600)
    older = world.kafka.logs[GRANTS][-1]
    world.sequencer.time_ms += 700_000
    world.publish("a")
    world.tick(0)
    end = world.kafka.logs[GRANTS][-1]
    left_late(world, older, others=1)
    take_all(one, [])
    world.kafka.append(GRANTS, key=end.key, value=end.value)
    with pytest.raises(Contradiction, match="Response out of order"):
        one.poll(20)


def test_a_late_copy_during_a_start_does_not_hide_how_far_answers_go() -> None:
    """This case involves no compaction and no suspended process."""
    world, found = World(), list[str]()
    world.subscriber("c", id="former").close()
    former, transport = world.kafka.logs[GRANTS][-1], sleeping(world, most=100)

    def meanwhile() -> None:
        world.subscriber("c", id="other").close()
        world.kafka.append(GRANTS, key=former.key, value=former.value)

    transport.meanwhile = meanwhile
    subscriber = world.subscriber("a", transport=transport)
    world.publish("a")
    take_all(subscriber, found)
    assert found == ["a1"]


@pytest.mark.parametrize("most", [1, 100])
def test_a_late_loss_is_told_where_its_gap_was_closed_before_there_was_a_machine(most: int) -> None:
    world, found = World(), list[str]()
    world.subscriber("a", lease_s=0).close()

    class Late(Sleeping):
        def send(self, partition: Partition, key: bytes | None, value: bytes | None, **rest: Any) -> int:
            if partition.topic != "d.control" or self.sent:
                return super().send(partition, key, value, **rest)
            loss = lose(world, "a")
            offset = super().send(partition, key, value, **rest)
            world.tick(0)
            left_late(world, loss)
            return offset

    transport = Late(world.kafka, world.rng, world.tick, most=most, fair=True)
    take_all(world.subscriber("a", transport=transport, lease_s=0, on_lost="skip"), found)
    assert found == ["lost"]


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_start_does_not_end_within_a_gap(is_compacted: bool) -> None:
    """There is no duplicate or suspension: another id simply gets a response right after this one."""
    world = World()
    for _ in range(2):
        world.subscriber("a", lease_s=0).close()
    if is_compacted:
        world.kafka.compact(GRANTS)
    transport = sleeping(world)
    transport.meanwhile = lambda: world.subscriber("c", id="other").close()
    one = world.subscriber("b", transport=transport, lease_s=0)
    assert (one.topics, one.position.g) == (("b",), one.granted_g)


def test_a_rejection_does_not_hide_the_late_copy_of_a_grant_that_nobody_could_save() -> None:
    """Anyone who can write to the control topic can cause a rejection for the id, as can a process that lost a race."""
    world, found = World(), list[str]()
    transport = sleeping(world)

    def dies() -> None:
        raise SimCrash

    transport.meanwhile = dies
    with pytest.raises(SimCrash):
        world.subscriber("a", transport=transport, lease_s=0)
    world.tick(0)
    granted = world.kafka.logs[GRANTS][-1]
    world.kafka.append(Partition("d.control", 0), value=b'{"id":"s"}')
    world.publish("a")
    world.tick(0)
    left_late(world, granted)
    take_all(world.subscriber("a", lease_s=0), found)
    assert found == ["a1"]
