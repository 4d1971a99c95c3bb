"""Deleted events: the subscriber either stops and names them, or skips exactly those events."""

from collections.abc import Callable

import pytest
from sim.receipts import receipts_of
from sim.small_domain import Simulation
from sim.takeovers import place

from totalorder.errors import EventsLost
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber import Event, Lost, Subscriber
from totalorder.testing.kafka import SimKafka, SimTransport

Take = Callable[[Subscriber[Event | Lost]], list[Event | Lost]]
"""Returns the result of one call."""


def everything(subscriber: Subscriber[Event | Lost]) -> list[Event | Lost]:
    """Take and acknowledge all available events."""
    events = []
    while (event := subscriber.poll(20)) is not None:
        subscriber.ack(event)
        events.append(event)
    return events


def losses(events: list[Event | Lost]) -> list[Lost]:
    return [event for event in events if isinstance(event, Lost)]


def backlog(gone: int = 5) -> tuple[Simulation, set[tuple[Source, int]]]:
    """Stamp 40 events of a and 20 of b while the subscriber is down, delete some of a[0], and return the rest."""
    sim = Simulation()
    sim.subscriber("ab").close()
    for _ in range(20):
        sim.publish("a")
        sim.publish("a")
        sim.publish("b")
        sim.tick(0)
    sim.kafka.trim(Partition("a", 0), gone)
    return sim, left(sim.kafka)


def left(kafka: SimKafka) -> set[tuple[Source, int]]:
    return {(r.at.source, r.offset) for at, log in kafka.logs.items() if at.topic in "ab" for r in log}


def at(sim: Simulation, topic: str, partition: int) -> Source:
    return Source(topic, sim.kafka.ids[topic], partition)


def test_lost_events_stop_a_subscriber_by_default() -> None:
    sim, _ = backlog()
    subscriber = sim.subscriber("ab")
    with pytest.raises(
        EventsLost, match=r"a\[0\]@0 of topic 'a' is stamped \(g \d+, n \d+\), but Kafka no longer has it"
    ):
        everything(subscriber)


def one(subscriber: Subscriber[Event | Lost]) -> list[Event | Lost]:
    event = subscriber.poll(20)
    return [] if event is None else [event]


def several(subscriber: Subscriber[Event | Lost]) -> list[Event | Lost]:
    return list(subscriber.poll_batch(7, 20))


def take_all(subscriber: Subscriber[Event | Lost], take: Take, delivered: list[Event | Lost]) -> None:
    for _ in range(100):
        delivered += take(subscriber)
        if delivered:
            subscriber.ack(delivered[-1])


@pytest.mark.slow
@pytest.mark.parametrize("take", [one, several])
@pytest.mark.parametrize("killed", [True, False])
@pytest.mark.parametrize("most", [1, 4, 100])
@pytest.mark.parametrize("offset", [0, 7, 18])
def test_loss_stops_a_subscriber_only_after_all_earlier_events(
    take: Take, killed: bool, most: int, offset: int
) -> None:
    """This holds for any batch size. A later process that skips starts with the loss, not tagged as redelivered."""
    sim, _ = backlog(gone=0)
    del sim.kafka.logs[Partition("a", 1)][offset]
    delivered: list[Event | Lost] = []
    subscriber = sim.subscriber("ab", transport=SimTransport(sim.kafka, sim.rng, sim.tick, most=most))
    with pytest.raises(EventsLost, match=rf"a\[1\]@{offset} of topic 'a' is stamped") as raised:
        take_all(subscriber, take, delivered)
    with pytest.raises(EventsLost) as again:
        take(subscriber)
    assert again.value is raised.value
    if not killed:
        subscriber.close()
    rest = everything(sim.subscriber("ab", on_lost="skip"))
    assert [event.g for event in delivered + rest] == sorted({event.g for event in delivered + rest})
    assert len(delivered + rest) == 60
    assert (type(rest[0]), place(rest[0])) == (Lost, (at(sim, "a", 1), offset))
    assert {event.tag for event in rest} == {None}


def test_deleted_transaction_marker_is_not_a_loss() -> None:
    """A transaction marker has its own offset, so a log can start after it although all events were read."""
    sim = Simulation()
    sim.publish("a")
    sim.publish("a")
    sim.tick(0)
    for number in range(2):
        sim.kafka.skip(Partition("a", number))
        sim.kafka.trim(Partition("a", number), sim.kafka.end(Partition("a", number)))
    subscriber = sim.subscriber("a")
    assert everything(subscriber) == []
    sim.publish("a")
    assert [event.n for event in everything(subscriber)] == [3]


def test_skipping_losses_delivers_all_other_events_in_order() -> None:
    sim, kept = backlog()
    events = everything(sim.subscriber("ab", on_lost="skip"))
    assert [event.g for event in events] == sorted(event.g for event in events)
    assert len(events) == 60
    assert [place(event) for event in losses(events)] == [(at(sim, "a", 0), offset) for offset in range(5)]
    assert {(event.topic, event.last_offset - event.first_offset, event.tag) for event in losses(events)} == {
        ("a", 0, None)
    }
    assert not any(hasattr(event, name) for event in losses(events) for name in ("value", "key", "headers"))
    assert {place(event) for event in events if isinstance(event, Event)} == kept
    assert [event.n for event in events if event.topic == "a"] == list(range(1, 41))


def test_lost_events_have_receipts() -> None:
    sim, _ = backlog()
    events = everything(sim.subscriber("ab", on_lost="skip"))
    reported = [(receipt.source, receipt.offset, receipt.lost) for receipt in receipts_of(sim.kafka, "s")]
    assert reported == [(*place(event), isinstance(event, Lost)) for event in events]


def test_loss_notice_is_acknowledged_like_any_event() -> None:
    sim, _ = backlog()
    first = sim.subscriber("ab", on_lost="skip")
    while (event := first.poll(20)) is not None:
        first.ack(event)
        if isinstance(event, Lost):
            break
    first.close()
    events = everything(sim.subscriber("ab", on_lost="skip"))
    assert [event.first_offset for event in losses(events)] == [1, 2, 3, 4]
    assert {event.tag for event in events} == {None}


def test_unacknowledged_loss_notice_is_redelivered_with_a_tag() -> None:
    sim, _ = backlog()
    first = sim.subscriber("ab", on_lost="skip", nonce="first")
    while not isinstance(first.poll(20), Lost):
        pass
    reported = losses(everything(sim.subscriber("ab", on_lost="skip")))
    assert len(reported) == 5
    assert reported[0].tag == "redelivered"


def test_receipts_mark_lost_events() -> None:
    sim, _ = backlog()
    events = everything(sim.subscriber("ab", on_lost="skip", nonce="n"))
    receipts = receipts_of(sim.kafka, "s")
    assert len(receipts) == len(events) == 60
    assert all(receipt.is_of(event) for receipt, event in zip(receipts, events, strict=True))
    assert sum(receipt.lost for receipt in receipts) == 5


def test_fully_deleted_partition_does_not_block_delivery() -> None:
    sim, _ = backlog()
    sim.kafka.trim(Partition("a", 0), sim.kafka.ends[Partition("a", 0)])
    events = everything(sim.subscriber("ab", on_lost="skip"))
    assert len(events) == 60
    assert len(losses(events)) == 20
    sim.publish("a")
    sim.publish("a")


def test_gap_within_a_partition_is_reported_in_order() -> None:
    sim, _ = backlog()
    log = sim.kafka.logs[Partition("a", 1)]
    del log[7:9]
    events = everything(sim.subscriber("ab", on_lost="skip"))
    source = at(sim, "a", 1)
    assert [place(e) for e in losses(events) if e.partition == 1] == [(source, 7), (source, 8)]


def test_with_m_2_nothing_is_skipped() -> None:
    """No entries order the topics that only this subscriber has, so the place of the loss is unknown."""
    sim = Simulation(min_subscriptions=2)
    sim.subscriber("ab").close()
    for _ in range(5):
        sim.publish("a")
        sim.publish("b")
        sim.tick(0)
    sim.kafka.trim(Partition("a", 0), sim.kafka.ends.get(Partition("a", 0), 0))
    sim.kafka.trim(Partition("a", 1), sim.kafka.ends.get(Partition("a", 1), 0))
    with pytest.raises(EventsLost):
        everything(sim.subscriber("ab", on_lost="skip"))


class AllAtOnce(SimTransport):
    """Reports all partitions with losses in one error, as the Kafka transport does."""

    def poll(self, timeout_s: float) -> list[Record]:
        try:
            return super().poll(timeout_s)
        except EventsLost as error:
            begins = {at: self.kafka.begin(at) for at in self.positions}
            gone = {at.source: begins[at] for at, here in self.positions.items() if here < begins[at]}
            raise EventsLost(error.what, gone=gone) from None


def test_loss_that_completes_a_topic_change_drops_later_losses_of_removed_topics() -> None:
    sim = Simulation()
    a, b = Partition("a", 0), Partition("b", 0)
    for at in (a, b):
        sim.kafka.append(at, value=b"before")
    sim.tick(0)
    subscriber = sim.subscriber("ab", on_lost="skip", transport=AllAtOnce(sim.kafka, sim.rng, sim.tick))
    sim.kafka.append(a, value=b"lost")
    sim.tick(0)
    subscriber.pause()
    subscriber._session._throttle()
    subscriber.subscribe(["c"])
    for at in (b, a) * 3:
        sim.kafka.append(at, value=b"behind")
    sim.tick(0)
    for _ in range(30):
        subscriber._session.pump(0)
    sim.kafka.trim(a, 5)
    sim.kafka.trim(b, 4)
    subscriber.resume()
    assert [(event.topic, type(event)) for event in everything(subscriber)] == [("a", Lost)]
