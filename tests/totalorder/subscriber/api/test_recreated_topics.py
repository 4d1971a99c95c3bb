"""Topics that are deleted and recreated while a subscriber runs, on the in-memory Kafka."""

from typing import Any

import pytest
from sim.receipts import receipts_of
from sim.small_domain import Simulation, await_ready, take

from totalorder.errors import EventsLost
from totalorder.kafka.transport import Partition
from totalorder.subscriber import Event, Lost, Subscriber


def everything(subscriber: Subscriber[Any]) -> list[Any]:
    """Take and acknowledge all available events."""
    events = []
    while (event := subscriber.poll(20)) is not None:
        subscriber.ack(event)
        events.append(event)
    return events


def recreate(sim: Simulation, topic: str, *, retire: bool = True) -> str:
    """Recreate the topic, let the sequencer notice, and return the new id."""
    sim.kafka.delete(topic)
    sim.kafka.create(topic, 2)
    if retire:
        sim.sequencer.retire()
        sim.tick(0)
    return sim.kafka.ids[topic]


def small_sim() -> Simulation:
    """Return a simulation whose sequencer tracks topics by id."""
    sim = Simulation()
    sim.sequencer.retire()
    return sim


def test_subscriber_continues_with_the_recreated_topic() -> None:
    sim = small_sim()
    subscriber = sim.subscriber("ab")
    for topic in "aab":
        sim.publish(topic)
    events = everything(subscriber)
    topic_id = recreate(sim, "a")
    for topic in "aba":
        sim.publish(topic)
    events += everything(subscriber)
    of_a = [event for event in events if event.topic == "a"]
    assert [event.n for event in of_a] == [1, 2, 3, 4]
    assert [event.topic_id == topic_id for event in of_a] == [False, False, True, True]
    assert [event.g for event in events] == sorted(event.g for event in events)
    assert {source.topic_id for source in subscriber._session.machine.position().sources if source.topic == "a"} == {
        topic_id
    }


def test_receipts_distinguish_topics_of_the_same_name() -> None:
    sim = small_sim()
    subscriber = sim.subscriber("a")
    sim.publish("a")
    events = everything(subscriber)
    recreate(sim, "a")
    sim.publish("a")
    sim.publish("a")
    events += everything(subscriber)
    subscriber.close()
    receipts = receipts_of(sim.kafka, "s")
    assert all(receipt.is_of(event) for receipt, event in zip(receipts, events, strict=True))
    assert len({receipt.source.topic_id for receipt in receipts}) == 2


@pytest.mark.parametrize("offline", [True, False])
def test_unread_stamped_events_of_a_deleted_topic_stop_a_subscriber(offline: bool) -> None:
    sim = small_sim()
    subscriber = sim.subscriber("ab", max_buffered=1)
    former = sim.kafka.ids["a"]
    for topic in "a" * 40 + "bb":  # more than the read-ahead
        sim.publish(topic)
    take(subscriber, 1)
    while sim.sequencer.run():
        pass
    if offline:
        subscriber.close()
    recreate(sim, "a")
    sim.publish("a")
    if offline:
        subscriber = sim.subscriber("ab")
    with pytest.raises(EventsLost, match=f"Kafka topic a with id {former} was deleted or recreated") as raised:
        everything(subscriber)
    assert "--on-lost skip" in raised.value.remedy


def test_skip_marks_the_loss_and_delivery_continues() -> None:
    sim = small_sim()
    first = sim.subscriber("ab")
    other = sim.subscriber("ab", id="other")
    for _ in range(4):
        sim.publish("a")
        sim.publish("b")
    seen = everything(other)
    take(first, 2)
    first.close()
    topic_id = recreate(sim, "a")
    sim.publish("a")
    seen += everything(other)
    events = everything(sim.subscriber("ab", on_lost="skip"))
    assert [event.g for event in events] == [event.g for event in seen if event.g >= events[0].g]
    assert len(events) == len(seen) - 2
    assert {event.topic_id == topic_id for event in events if isinstance(event, Lost)} == {False}
    assert [type(event) for event in events if event.topic == "a"] == [Lost] * 3 + [Event]
    assert {event.tag for event in events if event.topic == "b"} == {None}


def test_later_process_learns_of_topics_retired_while_no_process_ran() -> None:
    """The Retired response is older than the latest responses and is not addressed to this id."""
    sim = small_sim()
    first = sim.subscriber("ab")
    sim.publish("a")
    everything(first)
    first.close()
    former = sim.kafka.ids["a"]
    recreate(sim, "a")
    sim.subscriber("b", id="other").close()
    sim.publish("a")
    second = sim.subscriber("ab")
    assert len(everything(second)) == 1
    sources = second._session.machine.position().sources
    assert former not in {source.topic_id for source in sources}
    assert former not in {source.topic_id for source in second._session._fetcher.event_partitions}


def test_events_that_the_job_never_saw_do_not_block_delivery() -> None:
    """The events were fetched, but their topic was deleted before the job stamped them."""
    sim = small_sim()
    subscriber = sim.subscriber("ab", max_buffered=2)
    for topic in "aab":
        sim.publish(topic)
    everything(subscriber)
    sim.running = False
    for _ in range(6):
        sim.publish("a")
    for _ in range(20):
        subscriber._session.pump(0)
    assert subscriber.metrics().buffered_events > 0
    sim.running = True
    recreate(sim, "a")
    sim.publish("a")
    sim.publish("b")
    events = everything(subscriber)
    assert [event.topic for event in sorted(events, key=lambda event: event.topic)] == ["a", "b"]
    assert {event.topic_id for event in events if event.topic == "a"} == {sim.kafka.ids["a"]}
    assert subscriber.metrics().buffered_events == 0


def test_deleted_topic_without_pending_events_is_not_a_loss() -> None:
    sim = small_sim()
    subscriber = sim.subscriber("ab")
    sim.publish("a")
    everything(subscriber)
    sim.kafka.delete("a")
    sim.publish("b")
    sim.publish("b")
    assert len(everything(subscriber)) == 2
    assert not [source for source in subscriber._session._fetcher.event_partitions if source.topic == "a"]


def test_ready_events_are_delivered_after_their_topic_is_deleted() -> None:
    sim = small_sim()
    subscriber = sim.subscriber("a")
    for _ in range(3):
        sim.publish("a")
    await_ready(subscriber, 3)
    recreate(sim, "a")
    assert [event.tag for event in take(subscriber, 3)] == [None] * 3


def test_topic_recreated_before_the_job_notices_is_a_loss() -> None:
    """The stamps name the old topic. Records of the new one at the same offsets must never be used for them."""
    sim = small_sim()
    subscriber = sim.subscriber("a")
    sim.publish("a")
    sim.publish("a")
    while sim.sequencer.run():
        pass
    former = sim.kafka.ids["a"]
    recreate(sim, "a", retire=False)
    for number in (0, 1):
        sim.kafka.append(Partition("a", number), value=b"a1")
    with pytest.raises(EventsLost, match=f"with id {former} was deleted"):
        everything(subscriber)
