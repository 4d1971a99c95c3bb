"""Overlapping processes of one id: what one does while another is stalled in a Kafka call."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest
from sim.small_domain import Simulation, await_ready, take

from totalorder.errors import BrokerUnavailable, Fenced, SequencerUnavailable, SubscriptionEnded, WireError
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Ended, Unsubscribe, decode_answer, encode_request
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.subscriber import Event, Subscriber
from totalorder.testing.kafka import SimCrash, SimTransport


class Stalling(SimTransport):
    """Stalls the process before its first record to `topic` while `meanwhile` runs."""

    def __init__(self, sim: Simulation, topic: str, meanwhile: Callable[[], None], *, after: bool = False) -> None:
        super().__init__(sim.kafka, sim.rng, sim.tick)
        self.topic, self.after = topic, after
        self.meanwhile: Callable[[], None] | None = meanwhile

    def send(self, partition: Partition, key: bytes | None, value: bytes | None, **rest: Any) -> int:
        meanwhile = self.meanwhile if partition.topic == self.topic else None
        if meanwhile is not None:
            self.meanwhile = None
            if not self.after:
                meanwhile()
        offset = super().send(partition, key, value, **rest)
        if meanwhile is not None and self.after:
            meanwhile()
        return offset


def publish(sim: Simulation, count: int) -> None:
    for _ in range(count):
        sim.publish("a")


def summary(events: list[Event]) -> list[tuple[str, str | None]]:
    return [((event.value or b"").decode(), event.tag) for event in events]


def everything(subscriber: Subscriber) -> list[tuple[str, str | None]]:
    """Take and acknowledge all available events."""
    events = []
    while (event := subscriber.poll(20)) is not None:
        subscriber.ack(event)
        events.append(event)
    return summary(events)


def last_answer(sim: Simulation) -> object:
    answers = [decode_answer(record.value or b"") for record in sim.kafka.logs[Partition("d.grants", 0)]]
    return [answer for answer in answers if answer.id == "s"][-1]


# --- no untagged redelivery -------------------------------------------------------------------------------------------


def test_process_that_stalls_before_its_first_save_stops_after_a_takeover() -> None:
    sim = Simulation()
    found = []

    def another_begins() -> None:
        publish(sim, 3)
        found.append(everything(sim.subscriber("a")))

    with pytest.raises(Fenced, match="took over subscriber id 's'"):
        sim.subscriber("a", transport=Stalling(sim, "d.positions", another_begins))
    assert found == [[("a1", None), ("a2", None), ("a3", None)]]


def test_events_acknowledged_while_a_process_stalls_before_its_request_are_not_redelivered() -> None:
    sim = Simulation()
    first = sim.subscriber("a")
    publish(sim, 2)
    take(first, 1)
    first.close()

    def another_lives_and_ends() -> None:
        with sim.subscriber("a") as third:
            publish(sim, 2)
            assert everything(third) == [("a2", None), ("a3", None), ("a4", None)]

    second = sim.subscriber("a", transport=Stalling(sim, "d.control", another_lives_and_ends))
    publish(sim, 1)
    assert everything(second) == [("a5", None)]


def test_stalled_process_detects_a_successor_that_already_ended() -> None:
    sim = Simulation()

    def another_lives_and_ends() -> None:
        sim.tick(0)  # the first process gets its grant
        publish(sim, 2)
        with sim.subscriber("a") as later:
            assert everything(later) == [("a1", None), ("a2", None)]

    with pytest.raises(Fenced, match="generation 2"):
        sim.subscriber("a", transport=Stalling(sim, "d.control", another_lives_and_ends, after=True))


def test_reservation_written_after_a_takeover_is_not_used() -> None:
    """The process stalls before writing its reservation, so one that takes over meanwhile cannot see it."""
    sim = Simulation()
    found = []

    def another_begins() -> None:
        found.append(everything(sim.subscriber("a")))

    transport = Stalling(sim, "d.positions", another_begins)
    transport.meanwhile = None
    first = sim.subscriber("a", transport=transport)
    transport.meanwhile = another_begins
    publish(sim, 2)
    with pytest.raises(Fenced):
        first.poll(60)
    assert found == [[("a1", None), ("a2", None)]]


def test_reservation_applies_to_all_later_processes() -> None:
    """The second process dies before delivering anything. The third tags the events that the first delivered."""
    sim = Simulation()
    first = sim.subscriber("a")
    publish(sim, 3)
    await_ready(first, 3)
    assert first.poll(60) is not None
    sim.subscriber("a")
    assert everything(sim.subscriber("a")) == [("a1", "redelivered"), ("a2", None), ("a3", None)]


def test_reservation_of_a_replaced_process_counts_too() -> None:
    """This includes a process that has not noticed the takeover, and still saves and reserves events."""
    sim = Simulation()
    first = sim.subscriber("a")
    publish(sim, 3)
    await_ready(first, 3)
    one = first.poll(60)
    assert one is not None
    sim.subscriber("a")
    first.ack(one)
    assert everything(sim.subscriber("a")) == [("a1", "redelivered"), ("a2", "redelivered"), ("a3", None)]


def test_reservation_covers_a_tenth_of_a_second_of_deliveries() -> None:
    """The number of ready events must not matter, because every reserved event is tagged after a crash."""
    sim = Simulation()
    transport = sim.transport()
    first = sim.subscriber("a", transport=transport, save_interval_s=1_000)
    publish(sim, 200)
    await_ready(first, 200)
    transport.sent.clear()
    for _ in range(150):
        sim.now += 0.01
        assert first.poll(0) is not None
    assert 10 <= transport.sent.count("d.positions") <= 30
    flagged = [value for value, tag in everything(sim.subscriber("a")) if tag]
    assert 150 <= len(flagged) <= 165


def test_waiting_application_gets_a_batch_with_one_reservation() -> None:
    """Batch sizes may vary: only the application's own processing time counts."""
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport, save_interval_s=1_000)
    for count in (30, 30, 30, 30, 30, 30, 3, 30, 3, 30, 60):
        for _ in range(20):
            assert subscriber.poll(0.01) is None
        publish(sim, count)
        await_ready(subscriber, count)
        transport.sent.clear()
        for _ in range(count):
            sim.now += 0.0001
            assert subscriber.poll(0) is not None
    assert transport.sent.count("d.positions") == 1


@pytest.mark.slow
def test_only_possibly_delivered_events_are_flagged() -> None:
    sim = Simulation()
    first = sim.subscriber("a", save_interval_s=1_000)
    for _ in range(10):
        publish(sim, 1)
        event = first.poll(60)
        assert event is not None
        if event.n < 10:
            first.ack(event)
            first.save()
    publish(sim, 1_000)
    found = everything(sim.subscriber("a"))
    assert found[:2] == [("a10", "redelivered"), ("a11", None)]
    assert {tag for _, tag in found[1:]} == {None}
    assert len(found) == 1_001


def test_save_keeps_the_reservation_of_unacknowledged_events() -> None:
    sim = Simulation()
    first = sim.subscriber("a")
    publish(sim, 2)
    one, two = first.poll(60), first.poll(60)
    assert one is not None
    assert two is not None
    first.ack(one)
    assert everything(sim.subscriber("a")) == [("a2", "redelivered")]


def test_only_delivered_events_are_flagged_after_a_close() -> None:
    """While the clock is frozen, each reservation covers twice as many events as the last: 1, 2, 4."""
    sim = Simulation()
    with sim.subscriber("a", save_interval_s=1_000) as first:
        publish(sim, 7)
        await_ready(first, 7)
        for _ in range(4):
            assert first.poll(60) is not None
    flags = ["redelivered"] * 4 + [None] * 3
    assert everything(sim.subscriber("a")) == [(f"a{number}", tag) for number, tag in enumerate(flags, 1)]


def test_replaced_process_saves_nothing_on_close() -> None:
    """Its last reservation exceeds its deliveries, but only the new owner may change that now."""
    sim = Simulation()
    transport = sim.transport()
    first = sim.subscriber("a", transport=transport, save_interval_s=1_000)
    publish(sim, 4)
    await_ready(first, 4)
    take(first, 2)
    sim.subscriber("a")
    with pytest.raises(Fenced):
        take(first, 2)
    transport.sent.clear()
    first.close()
    assert transport.closed
    assert "d.positions" not in transport.sent


@pytest.mark.parametrize("how", ["drained", "expired"])
def test_ended_subscriber_delivers_nothing_after_a_takeover(how: str) -> None:
    sim = Simulation()
    first = sim.subscriber("a", lease_s=15)
    publish(sim, 4)
    sim.tick(0)
    if how == "drained":
        first.pause()  # so that it reserves no event
        first.unsubscribe(drain=True)
        first.resume()
    else:
        sim.sequencer.time_ms += 100_000
        sim.publish("b")
        sim.tick(0)
        sim.running = False
    while first._session.subscription.finished is None:
        first._session.pump(0.05)
    sim.running = True
    assert len(first._session.ready) == 4
    second = sim.subscriber("a", lease_s=15)
    assert everything(second) == [(f"a{number}", None) for number in range(1, 5)]
    with pytest.raises(Fenced):
        first.poll(1)


# --- subscriptions that nobody holds ----------------------------------------------------------------------------------


@pytest.mark.parametrize("drain", [True, False])
def test_after_unsubscribing_a_subscriber_does_not_subscribe_again(drain: bool) -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    subscriber.unsubscribe(drain=drain)
    assert list(subscriber) == []
    with pytest.raises(SubscriptionEnded, match="'s' in domain 'd' was unsubscribed by this process"):
        subscriber.subscribe(["b"])
    sim.tick(0)
    assert isinstance(last_answer(sim), Ended)


def test_unsubscribing_twice_is_unsubscribing_once() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    publish(sim, 3)
    await_ready(subscriber, 3)
    subscriber.unsubscribe(drain=True)
    assert subscriber.poll(60) is not None
    subscriber.unsubscribe(drain=False)
    assert list(subscriber) == []


def test_request_after_an_external_unsubscribe_leaves_no_subscription() -> None:
    sim = Simulation()

    def somebody_ends_it() -> None:
        request = Unsubscribe(id="s", generation=2, nonce="operator")
        sim.kafka.append(Partition("d.control", 0), value=encode_request(request))

    transport = Stalling(sim, "d.control", somebody_ends_it)
    transport.meanwhile = None
    subscriber = sim.subscriber("a", transport=transport)
    transport.meanwhile = somebody_ends_it
    with pytest.raises(SubscriptionEnded, match="'s' in domain 'd' was unsubscribed at g 2"):
        subscriber.subscribe(["b"])
    sim.tick(0)
    assert isinstance(last_answer(sim), Ended)


def test_timed_out_request_is_revoked() -> None:
    sim = Simulation()
    sim.running = False
    with pytest.raises(SequencerUnavailable):
        sim.subscriber("a")
    sim.running = True
    sim.tick(0)
    answer = last_answer(sim)
    assert isinstance(answer, Ended)
    assert answer.reason == "unsubscribed"


def test_a_restart_that_timed_out_leaves_the_subscription_as_it_was() -> None:
    sim = Simulation()
    first = sim.subscriber("a")
    publish(sim, 2)
    take(first, 1)
    first.close()
    sim.running = False
    with pytest.raises(SequencerUnavailable):
        sim.subscriber("a")
    sim.running = True
    publish(sim, 1)
    sim.tick(0)
    assert everything(sim.subscriber("a")) == [("a2", None), ("a3", None)]


class Failing(Stalling):
    """Fails request number `at` with `error`, either after writing it or without writing it."""

    def __init__(
        self,
        sim: Simulation,
        error: type[BaseException],
        meanwhile: Callable[[], None],
        *,
        at: int,
        written: bool = True,
    ) -> None:
        super().__init__(sim, "d.control", meanwhile)
        self.error, self.at, self.written, self.asked = error, at, written, 0

    def send(self, partition: Partition, key: bytes | None, value: bytes | None, **rest: Any) -> int:
        self.asked += partition.topic == "d.control"
        fails = partition.topic == "d.control" and self.asked == self.at
        if fails and not self.written:
            raise self.error("before a request was written")
        offset = super().send(partition, key, value, **rest)
        if fails:
            raise self.error("after a request")
        return offset


@pytest.mark.parametrize("error", [KeyboardInterrupt, BrokerUnavailable, SystemExit])
def test_request_whose_send_failed_is_revoked(error: type[BaseException]) -> None:
    sim = Simulation()
    with pytest.raises(error):
        sim.subscriber("a", transport=Failing(sim, error, lambda: None, at=1))
    for _ in range(3):
        sim.tick(0)
    assert isinstance(last_answer(sim), Ended)


@pytest.mark.parametrize("written", [True, False])
def test_revocation_never_ends_the_subscription_of_another_process(written: bool) -> None:
    """Another process got the requested generation, and the next request fails."""
    sim = Simulation()
    others = []

    def another_begins() -> None:
        others.append(sim.subscriber("a"))
        publish(sim, 2)
        take(others[0], 1)

    with pytest.raises(BrokerUnavailable):
        sim.subscriber("a", transport=Failing(sim, BrokerUnavailable, another_begins, at=2, written=written))
    for _ in range(3):
        sim.tick(0)
    publish(sim, 3)
    assert not isinstance(last_answer(sim), Ended)
    assert [value for value, _ in everything(sim.subscriber("a"))] == ["a2", "a3", "a4", "a5"]


def test_loser_of_a_race_for_a_new_id_does_not_revoke_the_winner() -> None:
    """Both request the first generation while the job is down, and the second one gives up."""
    sim = Simulation()

    def another_gives_up() -> None:
        sim.running = False
        with pytest.raises(SequencerUnavailable):
            sim.subscriber("a", start_timeout_s=5)
        sim.running = True

    first = sim.subscriber("a", transport=Stalling(sim, "d.control", another_gives_up, after=True))
    publish(sim, 1)
    assert everything(first) == [("a1", None)]


def test_change_overtaken_by_lease_expiry_revokes_nothing() -> None:
    """The lease expiry is read when `subscribe` is called, and takes effect before the response arrives."""
    sim = Simulation()
    transport = sim.transport()
    first = sim.subscriber("a", lease_s=15, transport=transport)
    publish(sim, 2)
    take(first, 1)
    first.pause()
    first._session._throttle()
    publish(sim, 2)
    sim.tick(0)
    sim.sequencer.time_ms += 100_000
    sim.publish("b")
    sim.tick(0)
    while not first._session.machine._sets.switches:
        first._session.pump(0)
    first.resume()

    def answer_late(timeout_s: float) -> None:
        sim.running = first._session.subscription.finished is not None
        sim.tick(timeout_s)

    transport.on_poll = answer_late
    with pytest.raises(SubscriptionEnded, match="expired"):
        first.subscribe(["a", "b"])
    sim.running = True
    for _ in range(3):
        sim.tick(0)
    publish(sim, 2)
    values = [value for value, _ in everything(sim.subscriber("a", lease_s=15))]
    assert values[-2:] == ["a6", "a7"]
    assert not isinstance(last_answer(sim), Ended)


def test_stale_duplicate_of_an_end_discards_no_events() -> None:
    sim = Simulation()
    answers = Partition("d.grants", 0)
    first = sim.subscriber("a")
    first.unsubscribe(drain=False)
    first.close()

    def dies() -> None:
        raise SimCrash

    with pytest.raises(SimCrash):
        sim.subscriber("a", transport=Stalling(sim, "d.positions", dies))
    publish(sim, 2)
    sim.tick(0)
    end = next(r for r in sim.kafka.logs[answers] if isinstance(decode_answer(r.value or b""), Ended))
    sim.kafka.append(answers, key=end.key, value=end.value)
    for number in range(2):  # as if the first process's position had been compacted away
        sim.kafka.logs.pop(Partition("d.positions", number), None)
    assert everything(sim.subscriber("a")) == [("a1", None), ("a2", None)]


def test_events_of_an_unsaved_grant_stay_pending_after_lease_expiry() -> None:
    sim = Simulation()

    def dies() -> None:
        raise SimCrash

    with pytest.raises(SimCrash):
        sim.subscriber("a", transport=Stalling(sim, "d.positions", dies), lease_s=15)
    publish(sim, 2)
    sim.tick(0)
    sim.sequencer.time_ms += 100_000
    publish(sim, 1)
    sim.tick(0)
    assert isinstance(last_answer(sim), Ended)
    assert everything(sim.subscriber("a")) == [("a1", None), ("a2", None), ("a3", None)]


def test_last_response_before_startup_counts_whatever_its_id() -> None:
    """Stamps name the last response that they depend on, and that one is read before the machine exists."""
    sim = Simulation()

    def another_asks() -> None:
        sim.kafka.append(Partition("d.control", 0), value=b"a record that is refused behind the grant")

    transport = Stalling(sim, "d.control", another_asks, after=True)
    transport.fair, transport.most = True, 50
    subscriber = sim.subscriber("a", transport=transport)
    publish(sim, 2)
    assert everything(subscriber) == [("a1", None), ("a2", None)]


# --- responses removed by compaction ----------------------------------------------------------------------------------


def compacted(sim: Simulation) -> None:
    sim.kafka.compact(Partition("d.grants", 0))


def test_grant_is_requested_again_if_only_its_expiry_remains() -> None:
    sim = Simulation()

    def granted_and_expired() -> None:
        sim.tick(0)
        sim.sequencer.time_ms += 100_000
        publish(sim, 1)
        sim.tick(0)
        compacted(sim)

    transport = Stalling(sim, "d.control", granted_and_expired, after=True)
    subscriber = sim.subscriber("a", transport=transport, lease_s=10)
    publish(sim, 1)
    assert everything(subscriber) == [("a2", None)]


def test_process_is_fenced_if_only_the_grant_of_its_successor_remains() -> None:
    sim = Simulation()

    def granted_and_taken_over() -> None:
        sim.tick(0)
        sim.subscriber("a")
        sim.kafka.append(Partition("d.control", 0), value=b"a record whose answer shows that ours has passed")
        sim.tick(0)
        compacted(sim)

    with pytest.raises(Fenced, match="generation 2"):
        sim.subscriber("a", transport=Stalling(sim, "d.control", granted_and_taken_over, after=True))


def test_stale_grant_left_by_compaction_does_not_hide_a_newer_one() -> None:
    """A replaced job wrote the duplicate. Compaction keeps the last record and drops the newer grant."""
    sim = Simulation()
    sim.subscriber("a")
    old = sim.kafka.logs[Partition("d.grants", 0)][-1]
    publish(sim, 1)
    second = sim.subscriber("ab")
    assert summary(take(second, 1)) == [("a1", None)]
    second.close()
    sim.kafka.append(Partition("d.grants", 0), key=old.key, value=old.value)
    compacted(sim)
    assert last_answer(sim) == decode_answer(old.value or b"")
    publish(sim, 2)
    third = sim.subscriber("ab")
    assert third.metrics().generation == 3
    assert everything(third) == [("a2", None), ("a3", None)]


def test_stale_duplicate_of_a_grant_is_not_taken_as_the_latest() -> None:
    """A replaced job writes such duplicates."""
    sim = Simulation()
    first = sim.subscriber("a")
    old = sim.kafka.logs[Partition("d.grants", 0)][-1]
    publish(sim, 1)
    first.subscribe(["a", "b"])
    granted = first.granted_g
    sim.kafka.append(Partition("d.grants", 0), key=old.key, value=old.value)
    publish(sim, 1)
    assert everything(first) == [("a1", None), ("a2", None)]
    assert first.granted_g == granted


@pytest.mark.parametrize("reason", ["expired", "unsubscribed"])
def test_takeover_is_detected_from_the_end_of_the_successor(reason: str) -> None:
    """Nothing else is left of the other process. Both delivered the same events, and only one tagged them."""
    sim = Simulation()
    first = sim.subscriber("a", lease_s=15)
    publish(sim, 2)
    await_ready(first, 2)
    second = sim.subscriber("a", lease_s=15)
    assert everything(second) == [("a1", None), ("a2", None)]
    if reason == "expired":
        sim.sequencer.time_ms += 100_000
        publish(sim, 1)
        sim.tick(0)
    else:
        second.unsubscribe(drain=False)
    compacted(sim)
    answer = last_answer(sim)
    assert isinstance(answer, Ended)
    assert answer.reason == reason
    with pytest.raises(Fenced, match="another process took over subscriber id 's'"):
        first.poll(60)


def test_takeover_is_detected_by_a_renewal_if_only_the_old_grant_remains() -> None:
    """The process was suspended for longer than the compaction lag.

    A replaced job wrote its grant again after the newer one, so that duplicate is the id's last record.
    """
    sim = Simulation()
    first = sim.subscriber("a", lease_s=15)
    old = sim.kafka.logs[Partition("d.grants", 0)][-1]
    publish(sim, 2)
    await_ready(first, 2)
    second = sim.subscriber("a", lease_s=15)
    assert everything(second) == [("a1", None), ("a2", None)]
    assert second.metrics().generation == 2
    sim.kafka.append(Partition("d.grants", 0), key=old.key, value=old.value)
    compacted(sim)
    assert last_answer(sim) == decode_answer(old.value or b"")
    with pytest.raises(Fenced, match="another process took over subscriber id 's' with generation 2"):
        first.poll(60)


def asleep(sim: Simulation, *, suspended: bool = False) -> Subscriber:
    """Return a process that was suspended for longer than the compaction lag and missed a takeover.

    The other process received all events and had no lease to renew. A replaced job wrote the suspended process's grant
    again, after the newer one.
    """
    first = sim.subscriber("a", lease_s=0)
    old = sim.kafka.logs[Partition("d.grants", 0)][-1]
    publish(sim, 2)
    await_ready(first, 2)
    if suspended:
        sim.suspended += 400
    else:
        sim.now += 400
    second = sim.subscriber("a", lease_s=0)
    assert everything(second) == [("a1", None), ("a2", None)]
    sim.kafka.append(Partition("d.grants", 0), key=old.key, value=old.value)
    compacted(sim)
    assert last_answer(sim) == decode_answer(old.value or b"")
    return first


DOINGS: dict[str, Callable[[Subscriber], object]] = {
    "poll": lambda subscriber: subscriber.poll(60),
    "poll_batch": lambda subscriber: subscriber.poll_batch(5, 60),
    "subscribe": lambda subscriber: subscriber.subscribe(["a", "b"]),
    "unsubscribe": lambda subscriber: subscriber.unsubscribe(),
}


@pytest.mark.parametrize("doing", DOINGS)
def test_takeover_during_suspension_is_detected_from_the_saved_position(doing: str) -> None:
    sim = Simulation()
    first = asleep(sim)
    with pytest.raises(Fenced, match="another process took over subscriber id 's' with generation 2"):
        DOINGS[doing](first)


@pytest.mark.parametrize("seed", range(40))
def test_own_grant_seen_only_as_a_stale_duplicate_keeps_the_order(seed: int) -> None:
    """The process is suspended after requesting a and b.

    The responses that it reads first omit the change, and would make a3 ready without b2.
    """
    sim, grants = Simulation(), Partition("d.grants", 0)
    sim.rng.seed(seed)

    def granted_and_compacted() -> None:
        sim.tick(0)
        own = sim.kafka.logs[grants][-1]
        for topic in "aba":
            sim.publish(topic)
            sim.tick(0)
        for number in range(seed % 8 + 1):
            sim.subscriber("c", id=f"other{number}", lease_s=0).close()
        sim.kafka.append(grants, key=own.key, value=own.value)
        compacted(sim)

    transport = Stalling(sim, "", granted_and_compacted, after=True)
    subscriber = sim.subscriber("a", transport=transport, lease_s=0)
    transport.topic, transport.most = "d.control", 1 + seed % 3
    subscriber.subscribe(["a", "b"])
    assert [value for value, _ in everything(subscriber)] == ["a1", "b2", "a3"]


def test_repeated_response_causes_a_request_for_the_next_generation() -> None:
    """A stale duplicate of an earlier grant replaced its own. It sends one more request, and no other process does."""
    sim, grants = Simulation(), Partition("d.grants", 0)
    sim.subscriber("a", lease_s=0).close()
    former = sim.kafka.logs[grants][-1]

    def granted_and_replaced() -> None:
        publish(sim, 1)
        sim.subscriber("c", id="other", lease_s=0).close()
        sim.kafka.append(grants, key=former.key, value=former.value)
        compacted(sim)

    second = sim.subscriber("a", transport=Stalling(sim, "d.control", granted_and_replaced, after=True), lease_s=0)
    assert second.metrics().generation == 3
    assert everything(second) == [("a1", None)]


def test_foreign_key_is_not_taken_as_a_generation() -> None:
    sim = Simulation()
    first = asleep(sim)
    saved = Partition("d.positions", stamps_partition("s", 2))
    for odd in (b"x", b"-7", b"9" * 5_000):
        sim.kafka.append(saved, key=b"s/" + odd, value=b"{}")
    transport = first._session._transport
    assert isinstance(transport, SimTransport)
    transport.most, transport.fair = 50, True  # all records arrive together
    with pytest.raises(Fenced, match="generation 2"):
        first.poll(60)


def test_host_suspension_is_detected() -> None:
    sim = Simulation()
    with pytest.raises(Fenced, match="generation 2"):
        asleep(sim, suspended=True).poll(60)


def test_suspended_process_reads_all_positions_before_delivering() -> None:
    """Kafka is too slow for one ownership check to read everything, so the next check continues."""
    sim = Simulation()
    first = sim.subscriber("a", lease_s=0, save_interval_s=1e6)
    publish(sim, 1)
    await_ready(first, 1)
    positions = Partition("d.positions", stamps_partition("s", 2))
    for _ in range(60):
        sim.kafka.append(positions, key=b"other/7", value=b"{}")
    transport = first._session._transport
    assert isinstance(transport, SimTransport)
    transport.most, transport.fair = 2, True
    transport.on_poll = lambda _: sim.tick(0.7)
    sim.now += 400
    checks = 1
    while first.poll(0) is None:
        checks += 1
    assert 2 < checks < 30
    assert positions not in transport.positions


def test_waiting_for_events_is_not_a_suspension(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each event of a quiet topic would cause a read of all positions."""
    sim = Simulation()
    first = sim.subscriber("a", lease_s=0)
    for _ in range(30):
        assert first.poll(20) is None
    transport = first._session._transport
    assert isinstance(transport, SimTransport)
    monkeypatch.setattr(transport, "beginning_offsets", lambda _: pytest.fail("the positions topic was read"))
    publish(sim, 1)
    assert summary(take(first, 1)) == [("a1", None)]


def test_renewals_of_former_processes_do_not_fence() -> None:
    sim = Simulation()
    first = sim.subscriber("a", lease_s=15)
    publish(sim, 1)
    for _ in range(3):
        assert summary([event for event in [first.poll(20)] if event is not None]) in ([("a1", None)], [])
    first.close()
    grants = Partition("d.grants", 0)
    renewed = next(record for record in sim.kafka.logs[grants] if (record.key or b"").startswith(b"renew/"))
    publish(sim, 1)
    second = sim.subscriber("a", lease_s=15)
    sim.kafka.append(grants, key=renewed.key, value=renewed.value)  # a stale duplicate from a replaced job
    assert [value for value, _ in everything(second)] == ["a1", "a2"]
    assert second.metrics().generation == 2


class AtEnds(SimTransport):
    """Returns one record at a time, and stalls once after an end offset request while `meanwhile` runs."""

    def __init__(self, sim: Simulation, topic: str, meanwhile: Callable[[], None]) -> None:
        super().__init__(sim.kafka, sim.rng, sim.tick, most=1, fair=True)
        self.topic, self.meanwhile = topic, [meanwhile]

    def end_offsets(self, partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:
        found = super().end_offsets(partitions, once=once)
        if self.topic in {partition.topic for partition in found} and self.meanwhile:
            self.meanwhile.pop()()
        return found


def test_a_position_that_is_saved_and_compacted_while_positions_are_read_is_found() -> None:
    """Only other ids' records remain before the fetched end offset. Our newer position lies after it."""
    sim = Simulation()
    first = sim.subscriber("a")
    publish(sim, 3)
    await_ready(first, 3)  # so its reservation covers the third event, however the fetches are divided
    one, two = first.poll(60), first.poll(60)
    publish(sim, 1)
    assert one is not None
    assert two is not None
    first.ack(one)
    positions = [Partition("d.positions", number) for number in range(2)]
    for at in positions:
        sim.kafka.append(at, key=b"other/1")

    def goes_on() -> None:
        first.ack(two)
        for at in positions:
            sim.kafka.compact(at)

    second = sim.subscriber("a", transport=AtEnds(sim, "d.positions", goes_on))
    assert everything(second) == [("a3", "redelivered"), ("a4", None)]


def test_grant_compacted_during_the_read_still_reveals_a_takeover() -> None:
    """Another id's record is in its place, and the newer grant lies after the fetched end offset."""
    sim = Simulation()
    found: list[list[tuple[str, str | None]]] = []

    def a_third_begins() -> None:
        started = sim.now
        found.append(everything(sim.subscriber("a")))
        compacted(sim)
        sim.now = started  # otherwise the check would time out and nothing would be delivered

    transport = AtEnds(sim, "d.grants", a_third_begins)
    a_third, transport.meanwhile = transport.meanwhile, []
    first = sim.subscriber("a", transport=transport)
    publish(sim, 2)
    await_ready(first, 2)
    sim.subscriber("a")
    sim.kafka.append(Partition("d.control", 0), value=b"a record that is refused behind the grant")
    sim.tick(0)
    transport.meanwhile = a_third
    with pytest.raises(Fenced):
        first._session.deliver_next()
    assert found == [[("a1", "redelivered"), ("a2", None)]]


def test_unknown_end_of_grants_stops_delivery_without_blocking(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = Simulation()
    first = sim.subscriber("a")
    publish(sim, 1)
    await_ready(first, 1)
    transport = first._session._transport
    ends = transport.end_offsets

    def asked(partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:
        if once:
            raise BrokerUnavailable("no broker answers", remedy="")
        return dict(ends(list(partitions)))

    monkeypatch.setattr(transport, "end_offsets", asked)
    assert first.poll(0) is None
    monkeypatch.undo()
    assert summary(take(first, 1)) == [("a1", None)]


# --- duplicate stamps -------------------------------------------------------------------------------------------------


def test_stale_duplicate_batch_after_the_recorded_ends_is_skipped() -> None:
    sim = Simulation(stamps_partitions=1)
    at = Partition("d.stamps", 0)
    for _ in range(3):
        publish(sim, 1)
        sim.tick(0)
    old = sim.kafka.logs[at][0]

    def repeated() -> None:
        sim.kafka.append(at, value=old.value, headers=old.headers)

    first = sim.subscriber("a", transport=Stalling(sim, "d.control", repeated))
    publish(sim, 1)
    assert summary(take(first, 1)) == [("a4", None)]
    second = sim.subscriber("a")
    publish(sim, 1)
    assert everything(second) == [("a5", None)]


@pytest.mark.parametrize("key", [b"s/1", b"s/none"])
def test_one_new_start_recovers_from_an_unreadable_position(key: bytes) -> None:
    sim = Simulation()
    sim.subscriber("a").close()
    at = Partition("d.positions", stamps_partition("s", sim.transport().partitions("d.positions")))
    for damaged in {b"s/1", key}:
        sim.kafka.append(at, key=damaged, value=b"{}")
    with pytest.raises(WireError):
        sim.subscriber("a")
    sim.subscriber("a", start="now").close()
    sim.publish("a", "owed")
    with sim.subscriber("a") as subscriber:
        assert [event.value for event in take(subscriber, 1)] == [b"owed"]


def test_unreadable_position_is_not_skipped_for_an_older_one() -> None:
    sim = Simulation()
    sim.subscriber("a").close()
    at = Partition("d.positions", stamps_partition("s", sim.transport().partitions("d.positions")))
    sim.kafka.append(at, key=b"s/2", value=b"{}")
    with pytest.raises(WireError):
        sim.subscriber("a")
