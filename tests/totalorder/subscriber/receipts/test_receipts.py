"""The receipts that a Subscriber sends, on the in-memory Kafka."""

import pytest
from sim.receipts import Receipt, receipts_of
from sim.small_domain import Simulation, await_ready, take

from totalorder.errors import BrokerUnavailable, Error, Fenced, SequencerUnavailable
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.position import decode_saved
from totalorder.subscriber import Event, Subscriber
from totalorder.subscriber.receipts import log as receipt_log

GONE = {"d.receipts": BrokerUnavailable("gone")}


def unacknowledged(subscriber: Subscriber, count: int) -> list[Event]:
    """Take the next events without acknowledging them."""
    events = [subscriber.poll(60) for _ in range(count)]
    return [event for event in events if event is not None]


def assert_receipts(receipts: list[Receipt], events: list[Event]) -> None:
    assert len(receipts) == len(events)
    for receipt, event in zip(receipts, events, strict=True):
        assert receipt.is_of(event)


def saved_g(sim: Simulation) -> int:
    """Return the g of the newest saved position of s."""
    logs = [sim.kafka.logs.get(Partition("d.positions", number), []) for number in range(2)]
    return max(decode_saved(record.value).position.g for log in logs for record in log if record.value is not None)


@pytest.mark.parametrize("m", [1, 2])
def test_each_acknowledged_delivery_has_a_receipt_before_its_position(m: int) -> None:
    sim = Simulation(min_subscriptions=m)
    transport = sim.transport()
    subscriber = sim.subscriber("ab", transport=transport, nonce="mine")
    for topic in "abca":
        sim.publish(topic)
    events = []
    for _ in range(3):
        transport.sent.clear()
        events += take(subscriber, 1)
        assert transport.sent[-2:] == ["d.receipts", "d.positions"]
    receipts = receipts_of(sim.kafka, "s")
    assert_receipts(receipts, events)
    assert {(receipt.nonce, receipt.generation) for receipt in receipts} == {("mine", 1)}


def test_receipt_has_the_delivery_time() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    sim.publish("a")
    sim.publish("a")
    times = []
    for _ in range(2):
        sim.now += 7
        take(subscriber, 1)
        times.append(int((1_000 + sim.now) * 1000))
    assert [receipt.delivered_ms for receipt in receipts_of(sim.kafka, "s")] == times


def test_receipt_waits_for_the_acknowledgement_and_is_then_sent_within_a_second() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a", save_interval_s=1000)
    sim.publish("a")
    events = unacknowledged(subscriber, 1)
    assert subscriber.poll(5) is None
    subscriber.ack(events[0])
    assert subscriber.poll(0) is None
    assert receipts_of(sim.kafka, "s") == []
    sim.now += 1
    assert subscriber.poll(0) is None
    assert_receipts(receipts_of(sim.kafka, "s"), events)
    assert saved_g(sim) < events[0].g


def test_unsent_receipts_are_bounded_while_events_are_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receipt_log, "_MAX_RECEIPTS", 5)
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport, save_interval_s=1000)
    for _ in range(11):
        sim.publish("a")
    await_ready(subscriber, 11)
    transport.sent.clear()
    events = take(subscriber, 11)
    assert [topic for topic in transport.sent if topic != "d.positions"] == ["d.receipts"] * 2
    assert_receipts(receipts_of(sim.kafka, "s"), events[:10])


def test_reservation_saves_no_position_beyond_the_sent_receipts() -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport, save_interval_s=1000)
    transport.refused = {"d.receipts": BrokerUnavailable("gone")}
    sim.publish("a")
    events = take(subscriber, 1)
    sim.publish("a")
    assert subscriber.poll(60) is not None
    assert saved_g(sim) < events[0].g


def test_ended_subscription_still_sends_pending_receipts() -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport, save_interval_s=1000)
    for _ in range(3):
        sim.publish("a")
    await_ready(subscriber, 3)
    subscriber.unsubscribe(drain=True)
    events = take(subscriber, 3)
    assert subscriber.poll(0) is None
    assert subscriber.finished
    transport.sent.clear()
    sim.now += 2
    assert subscriber.poll(0) is None
    assert transport.sent == ["d.receipts"]
    assert_receipts(receipts_of(sim.kafka, "s"), events)


# --- failures ---------------------------------------------------------------------------------------------------------


def test_a_position_waits_for_receipts_that_could_not_be_sent() -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport, save_interval_s=2)
    sim.publish("a")
    events = take(subscriber, 1)
    before = saved_g(sim)
    transport.refused = GONE
    transport.sent.clear()
    sim.now += 3
    assert subscriber.poll(0) is None
    assert transport.sent == []
    transport.refused = {}
    sim.now += 3
    assert subscriber.poll(0) is None
    assert transport.sent == ["d.receipts", "d.positions"]
    assert saved_g(sim) == events[0].g > before


def test_ack_fails_if_its_receipt_fails_and_close_retries_both() -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport)
    sim.publish("a")
    events = unacknowledged(subscriber, 1)
    transport.refused = GONE
    with pytest.raises(BrokerUnavailable):
        subscriber.ack(events[0])
    assert saved_g(sim) < events[0].g
    transport.refused = {}
    subscriber.close()
    assert_receipts(receipts_of(sim.kafka, "s"), events)
    assert saved_g(sim) == events[0].g


def test_broker_outage_is_raised_before_too_many_receipts_are_pending(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(receipt_log, "_MAX_RECEIPTS", 10)
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport, save_interval_s=1000)
    transport.refused = GONE
    for _ in range(12):
        sim.publish("a")
    events = take(subscriber, 10)
    with pytest.raises(BrokerUnavailable):
        subscriber.poll(60)
    transport.refused = {}
    subscriber.close()
    assert_receipts(receipts_of(sim.kafka, "s"), events)


def test_a_failed_attempt_is_not_repeated_at_each_event() -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport, save_interval_s=1000)
    for _ in range(5):
        sim.publish("a")
    take(subscriber, 1)
    await_ready(subscriber, 4)
    transport.refused = GONE
    sim.now += 1
    take(subscriber, 1)
    transport.refused = {}
    take(subscriber, 3)
    assert receipts_of(sim.kafka, "s") == []
    sim.now += 1
    subscriber.poll(0)
    assert len(receipts_of(sim.kafka, "s")) == 5


def test_fenced_process_still_sends_its_receipts() -> None:
    sim = Simulation()
    transport = sim.transport()
    old = sim.subscriber("a", transport=transport, nonce="old")
    sim.publish("a")
    events = unacknowledged(old, 1)
    new = sim.subscriber("a", nonce="anew")
    transport.refused = GONE
    with pytest.raises(Fenced):
        old.poll(60)
    transport.refused = {}
    old.close()
    events += take(new, 1)
    receipts = receipts_of(sim.kafka, "s")
    assert [(r.nonce, r.generation, r.redelivered) for r in receipts] == [("anew", 2, True), ("old", 1, False)]
    assert_receipts(receipts, events[::-1])


def test_refused_receipts_do_not_hide_an_earlier_error() -> None:
    sim = Simulation()

    def failing_close(mine: Exception | None) -> None:
        transport = sim.transport()
        with sim.subscriber("a", transport=transport) as subscriber:
            sim.publish("a")
            assert len(unacknowledged(subscriber, 1)) == 1
            transport.refused = {"d.receipts": Error("no permission")}
            if mine is not None:
                raise mine

    with pytest.raises(RuntimeError, match="mine"):
        failing_close(RuntimeError("mine"))
    with pytest.raises(Error, match="no permission"):
        failing_close(None)


# --- restarts and changes ---------------------------------------------------------------------------------------------


def test_redeliveries_after_a_crash_get_flagged_receipts() -> None:
    sim = Simulation()
    first = sim.subscriber("a", nonce="n1")
    for _ in range(3):
        sim.publish("a")
    events = take(first, 1)
    sim.now += 1  # such a slow application reserves one event at a time
    lost = unacknowledged(first, 1)  # the process is killed before it sends the receipt
    second = sim.subscriber("a", nonce="n2")
    events += take(second, 2)
    receipts = receipts_of(sim.kafka, "s")
    assert_receipts(receipts, events)
    assert [(r.nonce, r.generation, r.sequence, r.redelivered) for r in receipts] == [
        ("n1", 1, 1, False),
        ("n2", 2, 1, True),
        ("n2", 2, 2, False),
    ]
    assert receipts[1].g == lost[0].g


def test_topic_change_increments_the_generation_and_continues_the_sequence() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", nonce="n1")
    sim.publish("a")
    events = take(subscriber, 1)
    sim.publish("b")
    subscriber.subscribe(["b", "c"])
    sim.publish("c")
    events += take(subscriber, 2)
    receipts = receipts_of(sim.kafka, "s")
    assert_receipts(receipts, events)
    assert [(r.nonce, r.generation, r.sequence) for r in receipts] == [("n1", 1, 1), ("n1", 2, 2), ("n1", 2, 3)]


def test_undelivered_events_of_a_dropped_subscription_have_no_receipts() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    for _ in range(3):
        sim.publish("a")
    events = unacknowledged(subscriber, 1)
    subscriber.unsubscribe(drain=False)
    subscriber.close()
    assert_receipts(receipts_of(sim.kafka, "s"), events)


# --- receipts disabled ------------------------------------------------------------------------------------------------


def test_without_receipts_nothing_is_sent_and_no_topic_is_needed() -> None:
    sim = Simulation()
    del sim.kafka.topics["d.receipts"]
    subscriber = sim.subscriber("a", receipts=False)
    sim.publish("a")
    take(subscriber, 1)
    sim.now += 100
    subscriber.poll(1)
    subscriber.close()
    assert not [at for at in sim.kafka.logs if at.topic == "d.receipts"]


def test_sequencer_without_receipts_is_reported_with_a_remedy() -> None:
    sim = Simulation()
    del sim.kafka.topics["d.receipts"]
    with pytest.raises(SequencerUnavailable, match=r"no topic d\.receipts.*receipts=False \(--no-receipts\)"):
        sim.subscriber("a")
    assert 60 <= sim.now < 70


def test_late_receipts_topic_is_awaited() -> None:
    sim = Simulation()
    del sim.kafka.topics["d.receipts"]
    tick = sim.tick

    def create_in_time(timeout_s: float) -> None:
        tick(timeout_s)
        if sim.now > 5:
            sim.kafka.create("d.receipts", 2)

    transport = sim.transport()
    transport.on_poll = create_in_time
    subscriber = sim.subscriber("a", transport=transport)
    sim.publish("a")
    events = take(subscriber, 1)
    assert_receipts(receipts_of(sim.kafka, "s"), events)
