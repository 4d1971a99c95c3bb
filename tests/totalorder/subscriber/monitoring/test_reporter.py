"""A Subscriber's log, callbacks and metrics."""

import logging
from collections.abc import Iterable
from typing import Any

import pytest
from harness.logs import by_us
from sim.sequencer import Domain
from sim.small_domain import Simulation, await_ready, take

from totalorder.errors import BrokerUnavailable, EventsLost, Fenced
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.subscriber import Changed, Event, Granted, Lost, Stalled, Subscriber, Wait
from totalorder.testing.kafka import SimTransport


class Recorder:
    """Records callback notifications and delivered events, in order."""

    def __init__(self, sim: Simulation, **settings: Any) -> None:
        self.all: list[Any] = []
        self.sim = sim
        self.subscriber: Subscriber[Any] = sim.subscriber(
            **({"topics": "a"} | settings),
            on_granted=self.all.append,
            on_change=self.all.append,
            on_stalled=self.all.append,
        )

    def poll(self, count: int, batch: int = 0) -> None:
        for _ in range(count):
            if batch:
                self.all += self.subscriber.poll_batch(batch, 1)
            elif (event := self.subscriber.poll(1)) is not None:
                self.all.append(event)


def short(items: list[Any]) -> list[Any]:
    return [each.g if isinstance(each, Event) else each for each in items]


def test_unstamped_events_are_a_stall_and_idle_topics_are_not() -> None:
    sim = Simulation()
    recorder = Recorder(sim)
    sim.publish("a")
    sim.publish("a")
    recorder.poll(10)
    sim.running = False
    recorder.poll(100)
    assert short(recorder.all) == [Granted(g=1, topics=("a",), generation=1), 2, 3]
    sim.publish("a")
    recorder.poll(25)
    stalls = recorder.all[3:]
    assert [(stall.wait.kind, stall.wait.topic, stall.over) for stall in stalls] == [("stamps", "a", False)] * 2
    metrics, home = recorder.subscriber.metrics(), stamps_partition("a", Domain().stamps_partitions)
    assert metrics.stalled
    assert metrics.hold is not None
    assert metrics.hold.wait == stalls[0].wait
    assert (metrics.hold.wait.offset, metrics.hold.wait.stamps_partition) == (1, home)
    assert metrics.hold.for_s >= 20
    assert metrics.lag_events == metrics.buffered_events == 1
    assert metrics.lag_s > 1_000  # the record's timestamp is in 1970
    sim.running = True
    recorder.poll(5)
    over, event = recorder.all[5:]
    assert isinstance(over, Stalled), "reported before the event that ended the stall is delivered"
    assert over.over
    assert event.g == 4
    metrics = recorder.subscriber.metrics()
    assert (metrics.hold, metrics.stalled, metrics.lag_events, metrics.lag_s) == (None, False, 0, 0.0)


@pytest.mark.parametrize("batch", [0, 100])
def test_change_is_reported_between_the_events_that_it_separates(batch: int) -> None:
    sim = Simulation()
    recorder = Recorder(sim, topics="ab")
    for _ in range(3):
        sim.publish("a")
        sim.publish("b")
    sim.tick(0)
    recorder.subscriber.subscribe(["b", "c"])
    for _ in range(3):
        sim.publish("b")
        sim.publish("c")
    await_ready(recorder.subscriber, 12)
    recorder.poll(20, batch)
    assert short(recorder.all) == [
        Granted(g=1, topics=("a", "b"), generation=1),
        Granted(g=8, topics=("b", "c"), generation=2),
        *range(2, 8),
        Changed(g=8, topics=("b", "c")),
        *range(9, 15),
    ]


def test_the_end_of_a_subscription_is_a_change_to_no_topics() -> None:
    sim = Simulation()
    recorder = Recorder(sim)
    sim.publish("a")
    sim.tick(0)
    recorder.subscriber.unsubscribe()
    for event in recorder.subscriber:
        recorder.all.append(event)
    assert short(recorder.all)[1:] == [2, Changed(g=3, topics=())]


def test_restart_with_the_same_topics_reports_no_change(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    sim = Simulation()
    sim.subscriber("a").close()
    recorder = Recorder(sim)
    sim.publish("a")
    recorder.poll(10)
    assert short(recorder.all) == [Granted(g=2, topics=("a",), generation=2), 3]
    assert by_us(caplog)[-1].endswith("at g 2: topics a (generation 2, after generation 1 of another process)")


@pytest.mark.parametrize("batch", [0, 100])
def test_callback_error_propagates_from_poll_and_loses_nothing(batch: int) -> None:
    sim = Simulation()
    failing = [ZeroDivisionError("granted"), ZeroDivisionError("changed")]

    def fail(_: object) -> None:
        raise failing.pop(0)

    subscriber = sim.subscriber("ab", on_granted=fail, on_change=fail)
    sim.publish("a")
    sim.tick(0)
    seen: list[int] = []

    def poll() -> None:
        seen.extend(event.g for event in (subscriber.poll_batch(5, 60) if batch else take(subscriber, 1)))

    with pytest.raises(ZeroDivisionError, match="granted"):
        poll()
    poll()
    failing.insert(0, ZeroDivisionError("granted again"))
    subscriber.subscribe(["b"])
    sim.publish("b")
    for message in ("granted again", "changed"):
        with pytest.raises(ZeroDivisionError, match=message):
            poll()
    poll()
    assert seen == [2, 4]
    subscriber.ack(subscriber.poll_batch(1, 0))
    subscriber.close()


def test_a_callback_may_call_the_subscriber() -> None:
    sim = Simulation()
    seen = []

    def check(_: Granted) -> None:
        seen.append(subscriber.metrics().generation)
        subscriber.save()
        if len(seen) == 1:
            subscriber.subscribe(["b"])

    subscriber: Subscriber[Any] = sim.subscriber("a", on_granted=check)
    sim.publish("b")
    take(subscriber, 1)
    assert seen == [1, 2]


def test_a_callback_that_closes_the_subscriber_ends_the_iterator() -> None:
    sim = Simulation()
    subscriber: Subscriber[Any] = sim.subscriber("a", on_granted=lambda _: subscriber.stop())
    assert list(subscriber) == []


def test_unanswered_renewal_is_a_stall_even_without_events() -> None:
    sim = Simulation()
    recorder = Recorder(sim, lease_s=30)
    recorder.poll(15)
    assert recorder.all[1:] == []
    sim.running = False
    recorder.poll(20)
    assert [each.wait for each in recorder.all[1:]] == [Wait(kind="renewal")]
    sim.running = True
    recorder.poll(5)
    assert [each.over for each in recorder.all[1:]] == [False, True]


def test_unreachable_broker_is_reported_instead_of_the_waits_it_causes() -> None:
    sim = Simulation()
    transport = sim.transport()
    recorder = Recorder(sim, transport=transport)
    sim.publish("a")
    recorder.poll(10)
    sim.running = False
    sim.publish("a")
    sim.publish("a")
    recorder.poll(3)
    transport.silent_s = 1.0
    recorder.poll(15)
    assert [each.wait for each in recorder.all[2:]] == [Wait(kind="broker")]
    assert recorder.subscriber.metrics().silent_s == 1.0


@pytest.mark.parametrize("absent", [False, True])
def test_dead_sequencer_is_detected_on_a_never_stamped_topic(absent: bool) -> None:
    sim = Simulation()
    if absent:
        sim.kafka.delete("a")
    else:
        sim.kafka.append(Partition("a", 0), value=b"from before", timestamp_ms=0)
    sim.running = True
    sim.sequencer.event_topics = ["b", "c"]
    recorder = Recorder(sim)
    recorder.poll(100)
    assert recorder.all[1:] == []  # a warning was logged: the domain may start after existing records
    if absent:
        sim.kafka.create("a", 2)
    sim.kafka.append(Partition("a", 0), value=b"new", timestamp_ms=0)
    recorder.poll(45)
    (stall, *_) = recorder.all[1:]
    assert (stall.wait.kind, stall.wait.topic, stall.wait.offset) == ("stamps", "a", 0 if absent else 1)


@pytest.mark.slow
@pytest.mark.parametrize("seen", [True, False])
def test_topic_that_is_no_longer_stamped_is_reported_while_others_deliver(seen: bool) -> None:
    """The job may have restarted with fewer topics. With `seen`, the domain had stamped the topic before."""
    sim = Simulation()
    recorder = Recorder(sim, topics="ab")
    if seen:
        sim.publish("b")
        recorder.poll(5)
    sim.sequencer.event_topics = ["a"]
    sim.kafka.append(Partition("b", 1), value=b"nobody's", timestamp_ms=0)
    for _ in range(150):
        sim.publish("a")
        sim.publish("a")
        sim.tick(0.5)
        recorder.poll(2)
        sim.kafka.append(Partition("b", 1), value=b"nobody's", timestamp_ms=0)
    stalls = [each.wait for each in recorder.all if isinstance(each, Stalled)]
    assert {(wait.kind, wait.topic) for wait in stalls} == {("stamps", "b")}
    assert sum(isinstance(each, Event) for each in recorder.all) > 250


@pytest.mark.parametrize("is_read", [False, True])
def test_never_stamped_partition_of_a_stamped_topic_is_reported(is_read: bool) -> None:
    """The job is dead or has too few partitions. With `is_read`, it is alive but slow."""
    sim = Simulation()
    first, second = Partition("a", 0), Partition("a", 1)
    recorder = Recorder(sim, topics="a")
    sim.kafka.append(first, value=b"stamped", timestamp_ms=0)
    recorder.poll(100)
    assert [type(each) for each in recorder.all] == [Granted, Event]
    sim.running = is_read
    sim.kafka.append(second, value=b"nobody's", timestamp_ms=0)
    recorder.poll(45)
    if is_read:
        assert [type(each) for each in recorder.all] == [Granted, Event, Event]
        return
    (stall, *_) = recorder.all[2:]
    assert str(stall.wait).startswith("the stamps of event a[1]@0 of topic 'a'")
    sim.running = True
    recorder.poll(5)
    assert [each.over for each in recorder.all if isinstance(each, Stalled)][-1]
    assert [each.value for each in recorder.all if isinstance(each, Event)] == [b"stamped", b"nobody's"]


def test_unstamped_records_from_before_the_subscription_are_not_awaited() -> None:
    sim = Simulation()
    sim.kafka.append(Partition("a", 1), value=b"from before", timestamp_ms=0)
    sim.sequencer.event_topics = ["b", "c"]
    recorder = Recorder(sim, topics="ab")
    for name in "bb":
        sim.publish(name)
    recorder.poll(100)
    assert not [each for each in recorder.all if isinstance(each, Stalled)]


def test_slow_application_is_not_a_stall() -> None:
    """Missing records arrive when the application takes more events, because nothing was fetched meanwhile."""
    sim = Simulation()
    recorder = Recorder(sim, topics="ab", max_buffered=20, transport=SimTransport(sim.kafka, sim.rng, sim.tick, most=2))
    for _ in range(100):
        sim.publish("a")
        sim.publish("b")
        sim.tick(0)
    while len(recorder.all) < 201:
        sim.now += 5
        recorder.poll(1)
    assert [each for each in recorder.all if isinstance(each, Stalled)] == []


def test_no_stall_is_reported_while_paused_or_events_are_ready() -> None:
    sim = Simulation()
    recorder = Recorder(sim)
    sim.publish("a")
    recorder.poll(10)
    sim.running = False
    sim.publish("a")
    sim.publish("a")
    recorder.poll(1)
    recorder.subscriber.pause()
    recorder.poll(30)
    assert recorder.all[2:] == []
    recorder.subscriber.resume()
    recorder.poll(30)
    assert recorder.all[2].wait.kind == "stamps"


def test_start_without_a_sequencer_logs_what_it_waits_for(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    sim = Simulation()
    sim.subscriber("a").close()
    sim.running = False
    caplog.clear()
    with pytest.raises(Exception, match="No response from the sequencer"):
        sim.subscriber("a", start_timeout_s=25)
    waits, stall, again = by_us(caplog)
    assert "has been waiting 3 s for the sequencer's grant" in waits
    assert "s for the sequencer's grant. Check that `totalorder sequence` is running for domain 'd'" in stall
    assert "has waited 2" in again


def test_fencing_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    sim = Simulation()
    old = sim.subscriber("a")
    sim.subscriber("a")
    with pytest.raises(Fenced):
        old.poll(5)
    (line,) = by_us(caplog, logging.ERROR)
    assert line.startswith("a Subscriber has stopped: another process took over subscriber id 's' with generation 2")
    with pytest.raises(Fenced):
        old.poll(5)
    assert len(by_us(caplog, logging.ERROR)) == 1


def test_fatal_error_is_not_also_printed_when_logging_is_unconfigured(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    sim = Simulation()
    old = sim.subscriber(["a", "never-seen"])
    assert "never-seen" in capsys.readouterr().err  # Python prints warnings then
    sim.publish("a")
    sim.subscriber("a")
    with pytest.raises(Fenced):
        old.poll(5)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("on_lost", ["fail", "skip"])
def test_losses_are_in_the_log(on_lost: str, caplog: pytest.LogCaptureFixture) -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a", on_lost=on_lost)
    for _ in range(8):
        sim.publish("a")
    sim.tick(0)
    for number in range(2):
        sim.kafka.trim(Partition("a", number), 2)
    if on_lost == "fail":
        with pytest.raises(EventsLost):
            subscriber.poll(5)
        assert "has stopped: Event lost: a[1]@0 of topic 'a' is stamped" in by_us(caplog, logging.ERROR)[0]
        assert "skips records" not in caplog.text
        return
    found = [subscriber.poll(5) for _ in range(8)]
    assert sum(isinstance(event, Lost) for event in found) == 4
    (line,) = by_us(caplog, logging.WARNING)
    assert line == "subscriber 's' of domain 'd' skips records that Kafka has deleted: a[1]@0, at g 2"


def test_a_kafka_topic_that_is_replaced_is_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    sim.publish("a")
    sim.publish("a")
    take(subscriber, 2)
    sim.running = False
    sim.kafka.delete("a")
    subscriber.poll(1)
    message = "Kafka topic 'a' with id id1 was deleted or recreated"
    assert [line for line in by_us(caplog) if line.startswith("Kafka topic")] == [message]


def test_stall_threshold_must_be_positive() -> None:
    with pytest.raises(Exception, match="stalled_after_s = 0 must be more than 0"):
        Simulation().subscriber("a", stalled_after_s=0)


def test_a_callback_cannot_end_the_iteration() -> None:
    """StopIteration from `__next__` would look like the end of the subscription."""
    sim = Simulation()

    def callback(_: Granted) -> None:
        raise StopIteration

    subscriber = sim.subscriber("a", on_granted=callback)
    sim.publish("a", "a1")
    with pytest.raises(RuntimeError, match="a callback raised StopIteration"):
        next(subscriber)
    assert next(subscriber).value == b"a1"


class Deaf(SimTransport):
    """While deaf, requests with a short timeout fail but records still arrive."""

    is_deaf = False

    def end_offsets(self, partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:
        if self.is_deaf and once:
            raise BrokerUnavailable("no answer")
        return super().end_offsets(partitions, once=once)


def test_delivery_blocked_by_unreadable_grants_is_reported(
    caplog: pytest.LogCaptureFixture,
) -> None:
    sim, stalls = Simulation(), list[Stalled]()
    transport = Deaf(sim.kafka, sim.rng, sim.tick)
    subscriber = sim.subscriber("a", transport=transport, on_stalled=stalls.append)
    sim.publish("a")
    await_ready(subscriber, 1)
    transport.is_deaf = True
    assert subscriber.poll(30) is None
    assert {str(stall.wait) for stall in stalls} == {"the end of d.grants"}
    assert "the end of d.grants. Check the broker and the load on this machine" in caplog.text
    transport.is_deaf = False
    assert subscriber.poll(5) is not None
    assert subscriber.poll(1) is None
    assert stalls[-1].over
    subscriber.close()


def test_missing_timestamp_is_not_treated_as_1970() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    sim.kafka.append(Partition("a", 0), value=b"", timestamp_ms=-1)
    await_ready(subscriber, 1)
    assert subscriber.metrics().lag_s < 1
