"""Stale duplicates of responses, which a replaced job writes after newer ones."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from sim.small_domain import Simulation

from totalorder.errors import BrokerUnavailable, Contradiction, SubscriptionEnded
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.control import Skipped, decode_answer
from totalorder.subscriber import Lost, Reader, Subscriber
from totalorder.testing.kafka import SimCrash, SimTransport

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


def sleeping(sim: Simulation, most: int = 1) -> Sleeping:
    return Sleeping(sim.kafka, sim.rng, sim.tick, most=most, fair=True)


def left_late(sim: Simulation, record: Record, others: int = 0) -> None:
    """Leave only a duplicate of this response, after the responses to a given number of other ids."""
    for number in range(others):
        sim.subscriber("c", id=f"other{number}", lease_s=0).close()
    sim.kafka.append(GRANTS, key=record.key, value=record.value)
    sim.kafka.compact(GRANTS)


def lose(sim: Simulation, topic: str) -> Record:
    """Delete an event before it is stamped, and return the response that reports the loss."""
    sim.sequencer.minds_losses = sim.sequencer.records_losses = True
    at = Partition(topic, 0)
    sim.kafka.trim(at, sim.kafka.append(at, value=b"gone") + 1)
    while not sim.sequencer.run():
        pass
    return next(one for one in sim.kafka.logs[GRANTS] if isinstance(decode_answer(one.value or b""), Skipped))


def take_all(subscriber: Subscriber[Any], found: list[str]) -> None:
    while (event := subscriber.poll(20)) is not None:
        subscriber.ack(event)
        found.append(named(event))


@pytest.mark.parametrize("save_interval_s", [0, 0.2])
def test_the_next_process_has_the_events_of_a_topic_that_a_late_grant_added(save_interval_s: float) -> None:
    """No event of the old set holds the position back."""
    sim, found = Simulation(), list[str]()
    transport = sleeping(sim)
    first = sim.subscriber("a", transport=transport, lease_s=0, save_interval_s=save_interval_s)

    def meanwhile() -> None:
        sim.tick(0)
        own = sim.kafka.logs[GRANTS][-1]
        sim.publish("b")
        sim.tick(0)
        left_late(sim, own, others=6)

    transport.meanwhile = meanwhile
    first.subscribe(["a", "b"])
    first.close()
    take_all(sim.subscriber("ab", lease_s=0), found)
    assert found == ["b1"]


@pytest.mark.parametrize("change", ["subscribe", "unsubscribe", "expire"])
def test_late_loss_after_a_subscription_change_is_reported(change: str) -> None:
    sim, found = Simulation(), list[str]()
    transport = sleeping(sim, most=100)
    first = sim.subscriber("a", transport=transport, lease_s=600, on_lost="skip")
    loss = lose(sim, "a")

    def meanwhile() -> None:
        sim.tick(0)
        left_late(sim, loss)

    with first, suppress(SubscriptionEnded):
        if change == "expire":
            sim.sequencer.time_ms += 700_000
            sim.publish("c")
            meanwhile()
        else:
            transport.meanwhile = meanwhile
            first.subscribe(["a", "b"]) if change == "subscribe" else first.unsubscribe()
        take_all(first, found)
    assert found == ["lost"]


def late_loss_between_events(sim: Simulation) -> None:
    sim.publish("a")
    sim.tick(0)
    loss = lose(sim, "b")
    sim.publish("a")
    left_late(sim, loss, others=12)


def named(event: Any) -> str:
    return "lost" if isinstance(event, Lost) else str(event.value.decode())


def reader(sim: Simulation, transport: SimTransport, **settings: Any) -> Reader[Any]:
    return Reader(["a", "b"], domain="d", transport=transport, clock=lambda: sim.now, on_lost="skip", **settings)


def test_reader_reports_a_late_loss_in_order() -> None:
    sim = Simulation()
    one = reader(sim, sleeping(sim))
    late_loss_between_events(sim)
    assert [named(one.poll(20)) for _ in range(3)] == ["a1", "lost", "a2"]


def test_a_reader_does_not_end_within_a_gap() -> None:
    sim = Simulation()
    sim.publish("a")
    sim.tick(0)
    one = reader(sim, sleeping(sim), until="now")
    left_late(sim, lose(sim, "c"), others=12)
    assert [named(event) for event in one] == ["a1"]


def test_a_drain_does_not_end_within_a_gap() -> None:
    sim = Simulation()
    one = sim.subscriber("a", transport=sleeping(sim), lease_s=0)
    sim.publish("a")
    sim.tick(0)
    one.stop(drain=True)
    assert not one._session.is_drained()
    left_late(sim, lose(sim, "c"), others=12)
    assert [named(event) for event in one] == ["a1"]


def test_gap_stays_open_while_the_end_of_grants_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    sim, found = Simulation(), list[str]()
    transport = sleeping(sim)
    one = sim.subscriber("ab", transport=transport, lease_s=0, on_lost="skip")
    late_loss_between_events(sim)

    def silent(*_: object, **__: object) -> None:
        raise BrokerUnavailable("no answer")

    with monkeypatch.context() as patch:
        patch.setattr(transport, "end_offsets", silent)
        assert one.poll(20) is None
        assert one.metrics().ready == 0
    take_all(one, found)
    assert found == ["a1", "lost", "a2"]


@pytest.mark.parametrize("who", ["reader", "subscriber"])
def test_subscriber_blocked_by_a_gap_reports_waiting_for_grants(who: str, caplog: pytest.LogCaptureFixture) -> None:
    sim = Simulation()
    transport = sleeping(sim)
    one = reader(sim, transport) if who == "reader" else sim.subscriber("a", transport=transport, lease_s=0)
    left_late(sim, lose(sim, "c"), others=12)
    assert one.poll(0) is None
    transport.pause(GRANTS)
    caplog.clear()
    assert one.poll(60) is None
    assert "d.grants" in caplog.text


def test_duplicate_of_a_change_is_refused_after_the_gap_closes() -> None:
    """An older duplicate had replaced the change, so it was missing from the log for a while."""
    sim = Simulation()
    one = sim.subscriber("a", lease_s=600)
    older = sim.kafka.logs[GRANTS][-1]
    sim.sequencer.time_ms += 700_000
    sim.publish("a")
    sim.tick(0)
    end = sim.kafka.logs[GRANTS][-1]
    left_late(sim, older, others=1)
    take_all(one, [])
    sim.kafka.append(GRANTS, key=end.key, value=end.value)
    with pytest.raises(Contradiction, match="Response out of order"):
        one.poll(20)


def test_stale_duplicate_during_startup_does_not_hide_the_latest_response() -> None:
    """This case involves no compaction and no suspended process."""
    sim, found = Simulation(), list[str]()
    sim.subscriber("c", id="former").close()
    former, transport = sim.kafka.logs[GRANTS][-1], sleeping(sim, most=100)

    def meanwhile() -> None:
        sim.subscriber("c", id="other").close()
        sim.kafka.append(GRANTS, key=former.key, value=former.value)

    transport.meanwhile = meanwhile
    subscriber = sim.subscriber("a", transport=transport)
    sim.publish("a")
    take_all(subscriber, found)
    assert found == ["a1"]


@pytest.mark.parametrize("most", [1, 100])
def test_late_loss_is_reported_if_its_gap_closed_during_startup(most: int) -> None:
    sim, found = Simulation(), list[str]()
    sim.subscriber("a", lease_s=0).close()

    class Late(Sleeping):
        def send(self, partition: Partition, key: bytes | None, value: bytes | None, **rest: Any) -> int:
            if partition.topic != "d.control" or self.sent:
                return super().send(partition, key, value, **rest)
            loss = lose(sim, "a")
            offset = super().send(partition, key, value, **rest)
            sim.tick(0)
            left_late(sim, loss)
            return offset

    transport = Late(sim.kafka, sim.rng, sim.tick, most=most, fair=True)
    take_all(sim.subscriber("a", transport=transport, lease_s=0, on_lost="skip"), found)
    assert found == ["lost"]


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_start_does_not_end_within_a_gap(is_compacted: bool) -> None:
    """There is no duplicate or suspension: another id simply gets a response right after this one."""
    sim = Simulation()
    for _ in range(2):
        sim.subscriber("a", lease_s=0).close()
    if is_compacted:
        sim.kafka.compact(GRANTS)
    transport = sleeping(sim)
    transport.meanwhile = lambda: sim.subscriber("c", id="other").close()
    one = sim.subscriber("b", transport=transport, lease_s=0)
    assert (one.topics, one.position.g) == (("b",), one.granted_g)


def test_rejection_does_not_hide_the_stale_duplicate_of_an_unsaved_grant() -> None:
    """Anyone who can write to the control topic can cause a rejection for the id, as can a process that lost a race."""
    sim, found = Simulation(), list[str]()
    transport = sleeping(sim)

    def dies() -> None:
        raise SimCrash

    transport.meanwhile = dies
    with pytest.raises(SimCrash):
        sim.subscriber("a", transport=transport, lease_s=0)
    sim.tick(0)
    granted = sim.kafka.logs[GRANTS][-1]
    sim.kafka.append(Partition("d.control", 0), value=b'{"id":"s"}')
    sim.publish("a")
    sim.tick(0)
    left_late(sim, granted)
    take_all(sim.subscriber("a", lease_s=0), found)
    assert found == ["a1"]
