"""`poll_batch` delivers the same stream as `poll`, as columns."""

import random

import pyarrow as pa
import pytest
from sim.receipts import receipts_of
from sim.small_domain import Simulation, await_ready

from totalorder.errors import BrokerUnavailable, Error, SettingsError, SubscriptionEnded
from totalorder.kafka.transport import Partition
from totalorder.subscriber import Event, EventBatch, Lost, Subscriber


def published(sim: Simulation, count: int) -> None:
    for at in range(count):
        sim.publish("abc"[at % 3])


def everything(subscriber: Subscriber[Event | Lost], most: int = 1_000) -> list[Event | Lost]:
    """Take and acknowledge all available events in batches."""
    events: list[Event | Lost] = []
    while batch := subscriber.poll_batch(most, 20):
        events += batch
        subscriber.ack(batch)
    return events


@pytest.mark.parametrize("m", [1, 2])
@pytest.mark.parametrize("most", [1, 3, 1_000])
def test_batches_match_single_polls(m: int, most: int) -> None:
    sim = Simulation(min_subscriptions=m)
    one, other = sim.subscriber("abc"), sim.subscriber("abc", id="t")
    published(sim, 30)
    singles = [event for _ in range(30) if (event := one.poll(60)) is not None]
    batched = everything(other, most)
    assert sorted(singles) == sorted(batched) if m == 2 else singles == batched
    assert [event.sequence for event in batched] == list(range(1, 31))


def test_single_polls_and_batches_can_alternate() -> None:
    sim, rng = Simulation(), random.Random(1)
    subscriber = sim.subscriber("abc")
    published(sim, 60)
    events: list[Event] = []
    while len(events) < 60:
        if rng.random() < 0.5:
            events += subscriber.poll_batch(rng.randint(1, 7), 20)
        elif (event := subscriber.poll(20)) is not None:
            events.append(event)
    assert [event.g for event in events] == sorted(event.g for event in events)
    assert [event.value for event in events] == [f"{'abc'[at % 3]}{at + 1}".encode() for at in range(60)]
    subscriber.ack(events[-1])
    assert [receipt.is_of(event) for receipt, event in zip(receipts_of(sim.kafka, "s"), events, strict=True)] == [
        True
    ] * 60


def test_columns_are_those_of_the_events() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    published(sim, 20)
    await_ready(subscriber, 20)
    batch = subscriber.poll_batch(20)
    events = [event for event in batch if isinstance(event, Event)]
    assert len(batch) == len(events) == 20
    for name in ("topic", "key", "value"):
        assert getattr(batch, name) == [getattr(event, name) for event in events]
    for name in ("partition", "offset", "n", "g", "timestamp_ms"):
        assert getattr(batch, name).tolist() == [getattr(event, name) for event in events]


def test_an_arrow_table_has_the_columns() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    published(sim, 7)
    await_ready(subscriber, 7)
    batch = subscriber.poll_batch()
    table = batch.to_arrow()
    assert table.column_names == ["topic", "partition", "offset", "key", "value", "g", "n", "timestamp"]
    assert table["topic"].to_pylist() == batch.topic
    assert table["value"].to_pylist() == batch.value
    assert table["g"].to_pylist() == batch.g.tolist()
    assert table["timestamp"].cast(pa.int64()).to_pylist() == batch.timestamp_ms.tolist()


def test_timeout_returns_an_empty_batch() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    batch = subscriber.poll_batch(5, 1)
    assert not batch
    assert (len(batch), list(batch), batch.g.tolist(), batch.topic) == (0, [], [], [])
    assert batch.to_arrow().num_rows == 0
    subscriber.ack(batch)
    assert subscriber.position.g == subscriber.granted_g


def test_batch_does_not_exceed_the_requested_size() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    published(sim, 10)
    await_ready(subscriber, 10)
    assert [len(subscriber.poll_batch(4)) for _ in range(3)] == [4, 4, 2]
    with pytest.raises(SettingsError, match="max_events = 0 must be at least 1"):
        subscriber.poll_batch(0)


def test_a_batch_is_acknowledged_whole_or_through_one_of_its_events() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    published(sim, 10)
    await_ready(subscriber, 10)
    first, second = subscriber.poll_batch(5), subscriber.poll_batch(5)
    subscriber.ack(list(first)[2])
    assert subscriber.position.g == first.g[2]
    subscriber.ack(second)
    subscriber.ack(first)
    assert subscriber.position == second.position
    subscriber.close()
    assert everything(sim.subscriber("abc")) == []


def test_batch_of_another_subscriber_cannot_be_acknowledged() -> None:
    sim = Simulation()
    one, other = sim.subscriber("abc"), sim.subscriber("abc", id="t")
    published(sim, 3)
    await_ready(one, 3)
    batch = one.poll_batch()
    with pytest.raises(Error, match="which subscriber 't' has not delivered"):
        other.ack(batch)


def test_unacknowledged_events_are_redelivered_with_a_tag() -> None:
    """A batch ends at the delivery reservation, here the one written by the previous acknowledgement."""
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    published(sim, 9)
    await_ready(subscriber, 9)
    subscriber.ack(subscriber.poll_batch(3))
    delivered = list(subscriber.poll_batch(9))
    assert 1 <= len(delivered) < 6
    events = everything(sim.subscriber("abc"))
    assert [event.g for event in events[: len(delivered)]] == [event.g for event in delivered]
    assert [event.tag for event in events] == ["redelivered"] * len(delivered) + [None] * (6 - len(delivered))


def test_losses_come_first_in_their_batch() -> None:
    sim = Simulation()
    sim.subscriber("a").close()
    for _ in range(8):
        sim.publish("a")
    sim.tick(0)
    sim.kafka.trim(Partition("a", 0), 2)
    subscriber: Subscriber[Event | Lost] = sim.subscriber("a", on_lost="skip")
    batches: list[EventBatch[Event | Lost]] = []
    while batch := subscriber.poll_batch(10, 20):
        batches.append(batch)
    events = [event for batch in batches for event in batch]
    assert [event.g for event in events] == sorted(event.g for event in events)
    assert [event.sequence for event in events] == list(range(1, 9))
    assert sum(isinstance(event, Lost) for event in events) == 2 == sum(len(batch.lost) for batch in batches)
    subscriber.ack(batches[-1])
    subscriber.close()
    assert [receipt.is_of(event) for receipt, event in zip(receipts_of(sim.kafka, "s"), events, strict=True)] == [
        True
    ] * 8


def test_nothing_is_delivered_while_kafka_is_unreachable() -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("abc", transport=transport)
    published(sim, 5)
    await_ready(subscriber, 5)
    transport.refused = {"d.positions": BrokerUnavailable("gone")}
    assert not subscriber.poll_batch(5)
    transport.refused = {}
    assert len(subscriber.poll_batch(5)) == 5


def test_paused_or_ended_subscriber_returns_an_empty_batch() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    published(sim, 4)
    await_ready(subscriber, 4)
    subscriber.pause()
    assert not subscriber.poll_batch(5, 1)
    subscriber.resume()
    assert len(subscriber.poll_batch(5, 1)) == 4
    subscriber.unsubscribe()
    assert not subscriber.poll_batch(5, 1)
    subscriber.close()
    with pytest.raises(SubscriptionEnded):
        subscriber.poll_batch()


def test_fatal_error_is_raised_again_by_the_next_poll() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    sim.subscriber("abc")
    published(sim, 3)
    for _ in range(2):
        with pytest.raises(Error, match="took over"):
            everything(subscriber)


@pytest.mark.parametrize("column", ["offset", "n", "g"])
def test_columns_cannot_be_written_to(column: str) -> None:
    """The saved position is computed from the same arrays."""
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    published(sim, 6)
    await_ready(subscriber, 6)
    batch = subscriber.poll_batch(1_000, 20)
    with pytest.raises(ValueError, match="read-only"):
        getattr(batch, column)[:] += 1


def test_acknowledged_events_are_freed_without_a_saved_position(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("totalorder.subscriber.delivery.ack_tracker._MAX_UNSETTLED", 5)
    sim = Simulation()
    subscriber = sim.subscriber("a", save_interval_s=3_600)
    for _ in range(30):
        sim.publish("a")
        subscriber.ack(subscriber.poll_batch(1, 60))
    assert len(subscriber._session.machine._acked.rows) <= 6


def test_batch_that_is_ordered_in_chunks_is_delivered_completely(monkeypatch: pytest.MonkeyPatch) -> None:
    """The batch is history, where no entries can order the remaining rows."""
    monkeypatch.setattr("totalorder.subscriber.delivery.order._MAX_SIZE", 2)
    sim = Simulation(stamps_partitions=4)
    for topic in "ab" * 30:
        sim.publish(topic)
    sim.tick(0)
    subscriber = sim.subscriber("ab", start="earliest")
    assert [event.g for event in iter(lambda: subscriber.poll(20), None)] == list(range(1, 61))
