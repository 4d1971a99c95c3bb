"""Pattern subscriptions, as the application sees them."""

import asyncio
import logging
import random
from collections.abc import Callable
from typing import Any

import pytest
from harness.logs import by_us
from sim.small_domain import Simulation, take

from totalorder.errors import BrokerUnavailable, Fenced, Rejected, SequencerUnavailable, SettingsError
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Ended, Grant
from totalorder.sequencer.wire.limits import MAX_KAFKA_TOPICS
from totalorder.subscriber import AsyncSubscriber, Event, Reader, Retry, Subscriber
from totalorder.testing.kafka import SimTransport


def subscriber_of(
    sim: Simulation, pattern: str | None = "[ab]|d.*", transport: SimTransport | None = None, **settings: Any
) -> Subscriber[Any]:
    return Subscriber(pattern=pattern, **sim.settings(settings.pop("id", "s"), transport), **settings)


def started_sim(**domain: object) -> Simulation:
    """Return a domain that has run one batch."""
    sim = Simulation(**domain)
    sim.publish("c")
    sim.tick(0)
    return sim


def admit(sim: Simulation, topic: str) -> None:
    """Create a Kafka topic that the domain reads from now on."""
    sim.kafka.create(topic, 2)
    sim.sequencer.event_topics.append(topic)


def own(sim: Simulation) -> list[Grant]:
    return [answer for answer in sim.sequencer.answers if isinstance(answer, Grant) and answer.id == "s"]


def until(subscriber: Subscriber[Any], met: Callable[[], bool]) -> list[Any]:
    """Return the events delivered until a condition holds."""
    found: list[Any] = []
    for _ in range(200):
        if met():
            return found
        found += taken(subscriber, 0.3)
    raise AssertionError("the condition was never met")


def expected_events(sim: Simulation) -> list[tuple[int, str, int]]:
    """Return the events that the id must receive: those of a Reader with its pattern."""
    everything: Reader[Any] = Reader(
        pattern="[ab]|d.*",
        domain="d",
        until="now",
        transport=sim.transport(),
        clock=lambda: sim.now,
        wall_clock=lambda: sim.sequencer.time_ms / 1000,
    )
    return summary(list(everything))


def summary(events: list[Event]) -> list[tuple[int, str, int]]:
    return [(event.g, event.topic, event.n) for event in events]


def taken(subscriber: Subscriber[Any], timeout_s: float) -> list[Any]:
    """Take and acknowledge the next event, if there is one."""
    event = subscriber.poll(timeout_s)
    if event is None:
        return []
    subscriber.ack(event)
    return [event]


def rest(subscriber: Subscriber[Any]) -> list[Any]:
    """Take and acknowledge all available events."""
    found: list[Any] = []
    while more := taken(subscriber, 3):
        found += more
    return found


# --- delivered events -------------------------------------------------------------------------------------------------


def test_pattern_matches_existing_and_new_topics() -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim)
    assert subscriber.topics == ("a", "b")
    for topic in "abc":
        sim.publish(topic)
    assert [event.topic for event in take(subscriber, 2)] == ["a", "b"]
    admit(sim, "d1")
    admit(sim, "e")
    sim.publish("c")
    assert until(subscriber, lambda: "d1" in subscriber.topics) == []
    sim.publish("e")
    sim.publish("d1")
    sim.publish("a")
    assert [event.topic for event in take(subscriber, 2)] == ["d1", "a"]
    assert [grant.topics for grant in own(sim)] == [("a", "b"), ("a", "b", "d1")]


def test_events_before_the_grant_are_delivered_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim)
    admit(sim, "d1")
    sim.publish("d1")
    sim.publish("d1")
    got = until(subscriber, lambda: subscriber.metrics().generation == 2)
    sim.publish("d1")
    assert [event.n for event in got + rest(subscriber)] == [1, 2, 3]
    assert not [line for line in by_us(caplog) if "joined" in line]


def test_callbacks_report_the_new_set_before_its_first_event() -> None:
    sim = started_sim()
    changes: list[Any] = []
    subscriber = subscriber_of(sim, on_change=changes.append)
    admit(sim, "d1")
    sim.publish("c")
    until(subscriber, lambda: bool(changes))
    assert [change.topics for change in changes] == [("a", "b", "d1")]


def test_delivery_continues_while_the_response_is_pending() -> None:
    """An unreachable sequencer must not delay the existing topics, however long it is down."""
    sim = started_sim()
    subscriber = subscriber_of(sim)
    admit(sim, "d1")
    for _ in range(5):
        sim.publish("a")
    sim.tick(0)
    sim.running = False
    got = until(subscriber, lambda: subscriber._session.subscription.requests.is_open)
    control = sim.kafka.end(Partition("d.control", 0))
    got += iter(lambda: subscriber.poll(1), None)
    assert summary(got) == [(event.g, "a", number) for number, event in enumerate(got, 1)]
    assert len(got) == 5
    for _ in range(20):
        subscriber.poll(1)
    assert sim.kafka.end(Partition("d.control", 0)) == control  # the request is sent once
    sim.running = True
    until(subscriber, lambda: "d1" in subscriber.topics)


def test_many_new_topics_need_few_changes() -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim)
    for number in range(30):
        admit(sim, f"d{number}")
        sim.publish("c")
        subscriber.poll(0.1)
    until(subscriber, lambda: len(subscriber.topics) == 32)
    assert len(own(sim)) <= 8


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_each_matching_event_is_delivered(seed: int) -> None:
    """Topics appear while events flow and processes restart. A Reader gives the expected events."""
    rng = random.Random(seed)
    sim = started_sim(stamps_partitions=rng.choice([1, 3]))
    sim.rng.seed(seed)
    names = ["a", "b", "c"]
    subscriber = subscriber_of(sim, max_buffered=rng.choice([2, 1_000]), lease_s=0)
    got: list[Event] = []
    for _ in range(150):
        what = rng.random()
        if what < 0.08:
            names.append(rng.choice("de") + str(len(names)))
            admit(sim, names[-1])
        elif what < 0.5:
            sim.publish(rng.choice(names))
        elif what < 0.53:
            subscriber.close()
            subscriber = subscriber_of(sim, lease_s=0)
        elif what < 0.6:
            sim.running = False
            for _ in range(rng.randrange(5)):
                got += taken(subscriber, 0.5)
            sim.running = True
        else:
            got += taken(subscriber, rng.choice([0, 0.4]))
    sim.publish("c")
    fitting = {name for name in names if name in "ab" or name.startswith("d")}
    got += until(subscriber, lambda: set(subscriber.topics) == fitting)
    for name in sorted(fitting):
        sim.publish(name)
    got += rest(subscriber)
    got += until(subscriber, lambda: not subscriber.metrics().lag_events)  # a partition may be slow to return them
    assert summary(got) == expected_events(sim)
    assert fitting == {event.topic for event in got}


# --- restarts ---------------------------------------------------------------------------------------------------------


def test_topic_created_while_no_process_ran_is_delivered_from_its_first_event(caplog: pytest.LogCaptureFixture) -> None:
    sim = started_sim()
    first = subscriber_of(sim)
    first.close()
    admit(sim, "d1")
    sim.publish("a")
    sim.publish("d1")
    sim.tick(0)
    second = subscriber_of(sim)
    sim.publish("d1")
    assert [(event.topic, event.n) for event in take(second, 3)] == [("a", 1), ("d1", 1), ("d1", 2)]
    assert "not delivered" not in caplog.text


def test_subscribed_topic_stays_although_no_cut_lists_it() -> None:
    sim = started_sim()
    subscriber_of(sim, None, topics=["a", "d9"]).close()
    second = subscriber_of(sim)
    assert own(sim)[-1].topics == ("a", "b", "d9")
    assert second.granted_g == own(sim)[-1].g


def test_new_start_discards_previously_subscribed_topics() -> None:
    sim = started_sim()
    subscriber_of(sim, None, topics=["a", "d9"]).close()
    subscriber_of(sim, start="now").close()
    assert own(sim)[-1].topics == ("a", "b")
    subscriber_of(sim, None, topics=["a", "d9"]).unsubscribe()
    subscriber_of(sim)
    assert own(sim)[-1].topics == ("a", "b")


def test_deleted_topic_is_removed_with_the_next_change() -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim)
    for name in ("d1", "d2"):
        admit(sim, name)
        sim.publish("c")
        until(subscriber, lambda name=name: name in subscriber.topics)  # type: ignore[misc]
        sim.sequencer.retire()
        if name == "d1":
            sim.publish("d1")
            assert len(take(subscriber, 1)) == 1
            sim.kafka.delete("d1")
            sim.sequencer.retire()
    assert subscriber.topics == ("a", "b", "d2")


def test_state_of_a_deleted_topic_is_freed() -> None:
    sim = started_sim()
    subscriber, other = subscriber_of(sim), subscriber_of(sim, None, topics=["a", "b"], id="other")
    for number in range(3):
        name = f"d{number}"
        admit(sim, name)
        sim.publish("c")
        until(subscriber, lambda name=name: name in subscriber.topics)  # type: ignore[misc]
        for _ in range(100):
            sim.publish(name)
        take(subscriber, 100)
        sim.sequencer.retire()
        sim.kafka.delete(name)
        sim.sequencer.retire()
    sim.publish("a")
    for each in (subscriber, other):
        take(each, 1)
        frontiers = each._session.machine._stamps.frontiers
        assert {source.topic for frontier in frontiers for source in frontier} == {"a", "c"}
    machine = subscriber._session.machine
    assert machine._sets._joins == {}
    assert sum(pending._table.nbytes for pending in machine._events.pending_offsets) == 0
    named = subscriber._session.subscription.selector._named
    assert {topic.name for topic in named} == {"a", "b", "c", "d.control"}


def test_pattern_subscriber_can_start_in_the_past() -> None:
    """Every matching topic is delivered from that point, whenever it appeared, and cuts are still read meanwhile."""
    sim = Simulation()
    for topic in "abcab":
        sim.publish(topic)
        sim.tick(1)
    admit(sim, "d1")
    sim.publish("d1")
    sim.tick(1)
    subscriber = subscriber_of(sim, start="earliest")
    admit(sim, "d2")
    sim.publish("a")
    got = until(subscriber, lambda: "d2" in subscriber.topics)
    assert [event.topic for event in got] == ["a", "b", "a", "b", "d1", "a"]


class Growing(SimTransport):
    """Adds a topic to the domain when records of the given topic are first requested."""

    def __init__(self, sim: Simulation, at: str) -> None:
        super().__init__(sim.kafka, sim.rng, sim.tick, most=1, fair=True)
        self.sim, self.at, self.done = sim, at, False

    def read(self, partition: Partition, offset: int) -> None:
        super().read(partition, offset)
        if partition.topic == self.at and not self.done:
            self.done = True
            admit(self.sim, "d1")
            self.sim.publish("c")
            self.sim.tick(0)


@pytest.mark.parametrize("at", ["d.grants", "d.cuts", "d.positions", "d.stamps", "d.receipts"])
@pytest.mark.parametrize("start", ["saved", "earliest"])
def test_topic_created_during_startup_is_not_missed(at: str, start: str) -> None:
    sim = started_sim()
    for number in range(20):
        sim.publish("a")
        sim.tick(0)
        # Make the positions topic slow to read.
        sim.kafka.append(Partition("d.positions", number % 2), key=b"other/7", value=b"{}")
    subscriber = subscriber_of(sim, transport=Growing(sim, at), start=start)
    sim.publish("a")
    until(subscriber, lambda: "d1" in subscriber.topics or at == "d.receipts")


def test_only_the_end_of_cuts_is_read() -> None:
    sim = started_sim()
    for _ in range(300):
        sim.publish("c")
        sim.tick(0)
    transport, begins = sim.transport(), []
    read = transport.read

    def note(partition: Partition, offset: int) -> None:
        begins.append((partition, offset))
        read(partition, offset)

    transport.read = note  # type: ignore[method-assign]
    subscriber_of(sim, transport=transport)
    end = sim.kafka.end(Partition("d.cuts", 0))
    assert [end - offset < 70 for partition, offset in begins if partition.topic == "d.cuts"] == [True]


def test_first_grant_includes_a_topic_that_only_the_newest_cut_lists() -> None:
    sim = started_sim()
    for _ in range(30):
        sim.publish("c")
        sim.tick(0)
    admit(sim, "d1")
    sim.publish("d1")
    sim.tick(0)
    subscriber_of(sim, transport=SimTransport(sim.kafka, sim.rng, sim.tick, most=1, fair=True))
    assert own(sim)[0].topics == ("a", "b", "d1")


def test_cuts_are_read_from_further_back_until_one_names_the_topics() -> None:
    sim = started_sim()
    for _ in range(300):
        sim.publish("c")
        sim.tick(0)
    log = sim.kafka.logs[Partition("d.cuts", 0)]
    log[1:] = [record for record in log[1:] if ("key", b"1") not in record.headers]
    subscriber = subscriber_of(sim, transport=SimTransport(sim.kafka, sim.rng, sim.tick, most=100, fair=True))
    assert subscriber.topics == ("a", "b")


def test_cuts_deleted_before_they_are_read_cause_no_error() -> None:
    """Later cuts also list all topics."""
    sim = started_sim()
    subscriber = subscriber_of(sim)
    admit(sim, "d1")
    for _ in range(20):
        sim.publish("c")
        sim.tick(0)
    sim.kafka.trim(Partition("d.cuts", 0), sim.kafka.end(Partition("d.cuts", 0)) - 1)
    for _ in range(6):
        sim.publish("c")
        sim.tick(0)
    sim.publish("a")
    assert [event.topic for event in until(subscriber, lambda: "d1" in subscriber.topics)] == ["a"]


def test_cuts_deleted_during_startup_cause_no_error() -> None:
    sim = started_sim()
    subscriber_of(sim).close()

    class Trimming(SimTransport):
        """Deletes the cuts read so far, and more, when positions are read."""

        def read(self, partition: Partition, offset: int) -> None:
            super().read(partition, offset)
            if partition.topic == "d.positions":
                for _ in range(12):
                    sim.publish("c")
                    self.on_poll(0)
                sim.kafka.trim(Partition("d.cuts", 0), sim.kafka.end(Partition("d.cuts", 0)) - 1)

    subscriber = subscriber_of(sim, transport=Trimming(sim.kafka, sim.rng, sim.tick))
    assert subscriber.topics == ("a", "b")


# --- changes ----------------------------------------------------------------------------------------------------------


def test_topic_names_and_a_pattern_can_replace_each_other() -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim, None, topics=["c"])
    subscriber.subscribe(pattern="[ab]|d.*")
    admit(sim, "d1")
    sim.publish("c")
    until(subscriber, lambda: subscriber.topics == ("a", "b", "d1"))
    subscriber.subscribe(pattern="[bc]")
    until(subscriber, lambda: subscriber.topics == ("b", "c"))
    for _ in range(5):
        sim.publish("a")
        subscriber.poll(1)
    assert own(sim)[-1].topics == ("b", "c"), "the old pattern must cause no more requests"
    subscriber.subscribe(["a"])
    admit(sim, "b2")
    sim.publish("a")
    assert [event.topic for event in rest(subscriber)] == ["a"]
    assert subscriber.topics == ("a",)
    for _ in range(5):
        sim.publish("c")
        subscriber.poll(1)
    assert own(sim)[-1].topics == ("a",)


def test_change_to_a_pattern_without_matches_is_refused() -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim)
    with pytest.raises(SettingsError, match="No topic matches the pattern 'x'"):
        subscriber.subscribe(pattern="x")
    assert [grant.topics for grant in own(sim)] == [("a", "b")]


def test_change_waits_for_the_pending_response() -> None:
    """The sequencer would treat two requests with the same generation as one."""
    sim = started_sim()
    subscriber = subscriber_of(sim)
    admit(sim, "d1")
    sim.publish("c")
    sim.tick(0)
    sim.running = False
    until(subscriber, lambda: subscriber._session.subscription.requests.is_open)
    sim.running = True
    subscriber.subscribe(["c"])
    assert [grant.topics for grant in own(sim)] == [("a", "b"), ("a", "b", "d1"), ("c",)]
    until(subscriber, lambda: subscriber.topics == ("c",))


def test_unsubscribe_waits_for_the_pending_response() -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim)
    admit(sim, "d1")
    sim.publish("c")
    sim.publish("a")
    sim.tick(0)
    sim.running = False
    until(subscriber, lambda: subscriber._session.subscription.requests.is_open)
    sim.running = True
    subscriber.unsubscribe()
    rest(subscriber)
    assert subscriber.finished
    assert isinstance(sim.sequencer.answers[-1], Ended)


def test_partial_unsubscribe_from_a_pattern_is_refused() -> None:
    subscriber = subscriber_of(started_sim())
    with pytest.raises(SettingsError, match=r"uses the pattern '\[ab\]\|d\.\*'"):
        subscriber.unsubscribe(["a"])
    assert subscriber.topics == ("a", "b")


# --- failures ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("written", [True, False])
def test_a_request_that_kafka_does_not_acknowledge_is_sent_again(written: bool) -> None:
    sim = started_sim()
    transport = sim.transport()
    subscriber = subscriber_of(sim, transport=transport)
    admit(sim, "d1")
    sim.publish("a")
    send = transport.send
    failed: list[Partition] = []

    def fail(partition: Partition, *arguments: Any, **settings: Any) -> int:
        if partition.topic == "d.control" and len(failed) < 3:
            failed.append(partition)
            if written:
                send(partition, *arguments, **settings)
            raise BrokerUnavailable("silence")
        return send(partition, *arguments, **settings)

    transport.send = fail  # type: ignore[method-assign]
    assert [event.topic for event in until(subscriber, lambda: "d1" in subscriber.topics)] == ["a"]
    assert len(failed) == (1 if written else 3)
    sim.publish("d1")
    assert [event.topic for event in take(subscriber, 1)] == ["d1"]
    assert [grant.topics for grant in own(sim)] == [("a", "b"), ("a", "b", "d1")]


def test_change_resends_a_request_that_may_have_been_written() -> None:
    sim = started_sim()
    transport = sim.transport()
    subscriber = subscriber_of(sim, transport=transport)
    admit(sim, "d1")
    sim.publish("c")
    transport.refused = {"d.control": BrokerUnavailable("silence")}
    until(subscriber, lambda: subscriber._session.subscription.requests._request is not None)
    transport.refused = {}
    subscriber.subscribe(["c"])
    assert [grant.topics for grant in own(sim)] == [("a", "b"), ("a", "b", "d1"), ("c",)]


def test_rejected_change_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim)
    admit(sim, "d1")
    sim.publish("c")
    sim.tick(0)
    monkeypatch.setattr("totalorder.sequencer.working_copy.MAX_TOPICS_PER_DOMAIN", MAX_KAFKA_TOPICS + 3)
    with pytest.raises(Rejected, match="more than 3 pub/sub topics"):
        until(subscriber, lambda: False)


def test_no_request_is_sent_after_the_lease_expires() -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim, lease_s=15)
    subscriber.pause()
    subscriber._session._throttle()
    sim.publish("a")
    sim.tick(0)
    sim.sequencer.time_ms += 100_000
    sim.publish("c")
    sim.tick(0)
    while not subscriber._session.subscription.requests.lapsed:
        subscriber._session.pump(0)
    assert subscriber._session.subscription.finished is None  # earlier pending events have not arrived
    admit(sim, "d1")
    sim.publish("c")
    for _ in range(20):
        subscriber._session.follow()
        subscriber._session.pump(0.3)
    control = sim.kafka.logs[Partition("d.control", 0)]
    assert len([record for record in control if b'"subscribe"' in (record.value or b"")]) == 1


def test_suspended_process_confirms_ownership_before_any_request() -> None:
    """Another process has taken over, and compaction has removed its grant but not its position."""
    sim = started_sim()
    first = subscriber_of(sim, lease_s=0)
    subscriber_of(sim, lease_s=0)
    grants = Partition("d.grants", 0)
    sim.kafka.logs[grants] = [
        record for record in sim.kafka.logs[grants] if b'"generation":2' not in (record.value or b"")
    ]
    sim.now += 400
    admit(sim, "d1")
    sim.publish("c")
    sim.tick(0)
    control = sim.kafka.end(Partition("d.control", 0))
    with pytest.raises(Fenced, match="generation 2"):
        until(first, lambda: False)
    assert sim.kafka.end(Partition("d.control", 0)) == control


def test_pattern_without_matches_is_refused_before_any_request() -> None:
    sim = started_sim()
    with pytest.raises(SettingsError, match="No topic matches the pattern 'x' among those that domain 'd'"):
        subscriber_of(sim, "x")
    assert own(sim) == []
    assert Partition("d.control", 0) not in sim.kafka.logs


@pytest.mark.parametrize("before", [{"pattern": None, "topics": ["a"]}, {"pattern": "a|d.*"}])
def test_later_pattern_without_matches_leaves_the_subscription_unchanged(before: dict[str, Any]) -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim, **before)
    with pytest.raises(SettingsError, match="No topic matches the pattern 'x' among those that domain 'd'"):
        subscriber.subscribe(pattern="x")
    with pytest.raises(SettingsError, match="is not a regular expression"):
        subscriber.subscribe(pattern="(")
    assert len(own(sim)) == 1
    admit(sim, "x")
    admit(sim, "d1")
    sim.publish("a")
    sim.publish("c")
    fitting = ("a", "d1") if before["pattern"] else ("a",)
    got = until(subscriber, lambda: sim.now > 20 and subscriber.topics == fitting)
    assert [event.topic for event in got + rest(subscriber)] == ["a"]
    assert own(sim)[-1].topics == fitting
    subscriber.subscribe(pattern="x|a")
    assert own(sim)[-1].topics == ("a", "x")


def test_pattern_triggers_the_first_batch_of_a_new_domain() -> None:
    sim = Simulation()
    sim.running = False
    with pytest.raises(SequencerUnavailable, match=r"d\.cuts has no record that lists all topics; the domain's next"):
        subscriber_of(sim, start_timeout_s=3)
    transport = sim.transport()
    tick = transport.on_poll

    def begin(timeout_s: float) -> None:
        sim.running = sim.now > 10
        tick(timeout_s)

    transport.on_poll = begin
    assert subscriber_of(sim, transport=transport).topics == ("a", "b")


def test_existing_subscription_starts_although_the_full_topic_list_expired() -> None:
    sim = started_sim()
    subscriber_of(sim).close()
    cuts = Partition("d.cuts", 0)
    sim.kafka.trim(cuts, sim.kafka.end(cuts))
    sim.running = False
    with pytest.raises(SequencerUnavailable, match=r"the domain's next batch writes one"):
        subscriber_of(sim, id="new", start_timeout_s=3)
    sim.running = True
    subscriber = subscriber_of(sim, start_timeout_s=3)
    assert subscriber.topics == ("a", "b")
    assert not subscriber._session.subscription.selector._knows
    admit(sim, "d1")
    for _ in range(6):
        sim.publish("c")
        sim.tick(0)
    until(subscriber, lambda: subscriber.topics == ("a", "b", "d1"))


@pytest.mark.parametrize("id_", ["new", "had-another", "holds-another"])
def test_batch_is_requested_if_the_full_topic_list_expired(id_: str, caplog: pytest.LogCaptureFixture) -> None:
    """Nothing was published during the retention of cuts, so nothing else would trigger a batch."""
    sim = started_sim()
    if id_ != "new":
        other = subscriber_of(sim, None, topics=["c"], id=id_)
        if id_ == "had-another":
            other.unsubscribe()
    cuts = Partition("d.cuts", 0)
    sim.tick(3_600)
    sim.kafka.trim(cuts, sim.kafka.end(cuts))
    if id_ == "holds-another":
        other.subscribe(pattern="[ab]")
        sim.publish("a")
        assert take(other, 1)[0].topic == "a"
    else:
        assert subscriber_of(sim, id=id_).topics == ("a", "b")
        answers = [record.key or b"" for record in sim.kafka.logs[Partition("d.grants", 0)]]
        assert sum(key.startswith(b"reject/") for key in answers) == 1
    sim.running = False
    sim.kafka.trim(cuts, sim.kafka.end(cuts))
    caplog.set_level(logging.INFO)
    with pytest.raises(SequencerUnavailable, match=r"d\.cuts has no record that lists all topics; the domain's next"):
        subscriber_of(sim, id="another")
    assert "s for a record on d.cuts that lists all topics, which the domain's next batch writes" in caplog.text


def test_pattern_excludes_a_previously_retired_topic() -> None:
    sim = started_sim()
    sim.publish("b")
    sim.tick(0)
    subscriber = subscriber_of(sim, None, topics=["a"])
    sim.sequencer.retire()
    sim.kafka.delete("b")
    sim.sequencer.retire()
    for _ in range(8):
        sim.publish("c")
        sim.tick(0)
    taken(subscriber, 1)
    subscriber.subscribe(pattern="[abc]")
    assert own(sim)[-1].topics == ("a", "c")


def test_pattern_is_refused_with_topics_by_key() -> None:
    sim = Simulation(topic_by="key")
    sim.kafka.append(Partition("a", 0), key=b"JFK", value=b"", timestamp_ms=0)
    sim.tick(0)
    with pytest.raises(SettingsError, match="topic_by = 'key'"):
        subscriber_of(sim)
    for _ in range(3):
        sim.tick(0)
    assert isinstance(sim.sequencer.answers[-1], Ended)  # the grant from before that was known is withdrawn
    asked = sim.kafka.end(Partition("d.control", 0))
    with pytest.raises(SettingsError, match="topic_by = 'key'"):
        subscriber_of(sim, id="t")
    assert sim.kafka.end(Partition("d.control", 0)) == asked


def test_change_to_a_pattern_is_refused_with_topics_by_key() -> None:
    sim = Simulation(topic_by="key")
    sim.kafka.append(Partition("a", 0), key=b"JFK", value=b"", timestamp_ms=0)
    sim.tick(0)
    subscriber = subscriber_of(sim, None, topics=["JFK"])
    asked = sim.kafka.end(Partition("d.control", 0))
    with pytest.raises(SettingsError, match="topic_by = 'key'"):
        subscriber.subscribe(pattern="[ab]")
    assert sim.kafka.end(Partition("d.control", 0)) == asked


def test_later_pattern_rereads_cuts() -> None:
    sim = started_sim()
    subscriber = subscriber_of(sim)
    subscriber.subscribe(["c"])
    admit(sim, "d1")
    for _ in range(70):
        sim.publish("c")
        sim.tick(0)
    rest(subscriber)
    subscriber.subscribe(pattern="d.*|c")
    assert own(sim)[-1].topics == ("c", "d1")


@pytest.mark.parametrize(
    ("given", "why"),
    [
        ({"pattern": None}, "a Subscriber needs either topics or a pattern"),
        ({"topics": ["a"]}, "a Subscriber needs either topics or a pattern"),
        ({"pattern": "("}, "is not a regular expression"),
        ({"pattern": 7}, "is not a regular expression"),
        ({"pattern": b"a"}, "is not a regular expression. Pass a string"),
    ],
)
def test_invalid_pattern_arguments_are_refused(given: dict[str, Any], why: str) -> None:
    sim = started_sim()
    with pytest.raises(SettingsError, match=why):
        subscriber_of(sim, **given)
    assert own(sim) == []


def test_dead_letter_topic_must_not_match_the_pattern() -> None:
    sim = started_sim()
    sim.kafka.create("d.parked.x", 1)
    with pytest.raises(SettingsError, match="the subscriber reads"):
        subscriber_of(sim).run(print, park="d.parked.x")


# --- other APIs -------------------------------------------------------------------------------------------------------


def test_topics_join_while_a_handler_is_retried() -> None:
    """Nothing is delivered during the retries. The events afterwards include the new topic."""
    sim = started_sim()
    subscriber = subscriber_of(sim)
    got: list[str] = []

    def handle(event: Event) -> None:
        if not got and "d1" not in sim.kafka.topics:
            admit(sim, "d1")
            sim.publish("c")
        if len(own(sim)) == 1:
            raise ValueError("not yet")
        got.append(event.topic)
        if got == ["a"]:
            sim.publish("d1")
        else:
            subscriber.stop()

    sim.publish("a")
    subscriber.run(handle, retry=Retry(times=50), signals=False)
    assert got == ["a", "d1"]


def test_an_async_subscriber_has_a_pattern_too() -> None:
    sim = started_sim()

    async def main() -> None:
        async with AsyncSubscriber[Event](pattern="[ab]|d.*", **sim.settings("s", None)) as subscriber:
            admit(sim, "d1")
            sim.publish("c")
            while "d1" not in subscriber.topics:
                assert await subscriber.poll(0.3) is None
            sim.publish("d1")
            event = await subscriber.poll(60)
            assert event is not None
            assert event.topic == "d1"
            await subscriber.subscribe(pattern="[bc]")
            await subscriber.subscribe(["a"])

    asyncio.run(main())
    assert [grant.topics for grant in own(sim)] == [("a", "b"), ("a", "b", "d1"), ("b", "c"), ("a",)]


def test_batches_are_requested_until_a_cut_lists_all_topics() -> None:
    """The job writes a key cut immediately only if its last one is old, and retention may be shorter than that."""
    sim, cuts = Simulation(), Partition("d.cuts", 0)
    sim.publish("a")
    sim.tick(0)
    sim.kafka.trim(cuts, sim.kafka.end(cuts))
    subscriber: Subscriber = Subscriber(pattern="a|b", **sim.settings("s", None))
    assert subscriber.topics == ("a", "b")
