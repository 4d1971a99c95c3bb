"""A mistyped topic name causes a warning, and an idle topic does not."""

import re
from collections.abc import Callable, Iterable
from types import SimpleNamespace

import pytest
from harness.logs import by_us
from sim.small_domain import Simulation

from totalorder.kafka.kafka_python.domain_topics import TopicList
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Retire, encode_request
from totalorder.subscriber import Reader
from totalorder.subscriber.monitoring.topic_checks import warn_of_unread
from totalorder.testing.kafka import SimTransport

Logged = Callable[[], list[str]]
EXACT = "(names match exactly; use pattern= or --pattern for a regular expression)"


@pytest.fixture
def logged(caplog: pytest.LogCaptureFixture) -> Logged:
    """Return the library's warnings since the last call."""

    def take() -> list[str]:
        lines = by_us(caplog)
        caplog.clear()
        return lines

    return take


def test_missing_kafka_topic_causes_one_warning(logged: Logged) -> None:
    subscriber = Simulation().subscriber(["a", "ordres", "ord.*"])
    absent = [
        f'no Kafka topic "{name}" on this broker: waiting for it to be created {EXACT}' for name in ("ord.*", "ordres")
    ]
    assert logged() == absent
    subscriber.subscribe(["b", "ordres", "paymnets"])
    assert logged() == [absent[0].replace("ord.*", "paymnets")]


def test_idle_or_stamped_topics_cause_no_warning(logged: Logged) -> None:
    sim = Simulation()
    sim.publish("a")
    sim.subscriber("ab")
    assert logged() == []


def test_events_that_the_sequencer_does_not_read_cause_a_warning(logged: Logged) -> None:
    sim = Simulation()
    sim.kafka.create("other", 2)
    sim.kafka.append(Partition("other", 1), value=b"", timestamp_ms=0)
    sim.subscriber(["other"])
    assert logged() == [
        'Kafka topic "other" has events, but domain d has stamped none: check that its sequencer reads the topic'
    ]


def test_the_domains_list_shows_every_topic_that_it_does_not_read(logged: Logged) -> None:
    sim, names = Simulation(), [f"x{number:02}" for number in range(13)]
    for name in names[1:]:
        sim.kafka.create(name, 1)
    listed = SimpleNamespace(domain="d", look_up=lambda _: TopicList(frozenset("abc")))
    assert warn_of_unread(["a", *names], listed, sim.transport())
    absent, unread, *_, rest = lines = logged()
    assert absent.startswith('no Kafka topic "x00"')
    assert unread.startswith('domain d does not read Kafka topic "x01"')
    assert rest.endswith('"x10", "x11", "x12"')
    assert re.findall(r'"(\w+)"', "".join(lines)) == names
    listed.look_up = lambda _: TopicList(frozenset("abc"), "key")
    assert warn_of_unread(names, listed, sim.transport())
    assert logged() == []


def test_a_retired_topic_causes_a_warning_now_and_in_a_later_process(logged: Logged) -> None:
    sim = Simulation()
    sim.publish("a")
    subscriber = sim.subscriber("ab")
    reader = Reader(["a"], domain="d", start="now", transport=sim.transport(), clock=lambda: sim.now)
    request = Retire(id="admin", nonce="n", topic="a", topic_id=sim.kafka.ids["a"], seen={})
    sim.kafka.append(Partition("d.control", 0), value=encode_request(request))
    for consumer in (subscriber, reader):
        consumer.poll(3)
        assert [line.split(" (")[0] for line in logged()] == ['domain d retired Kafka topic "a"']
    sim.subscriber("ab", id="later")
    assert [line.split(",")[0] for line in logged()] == ['domain d does not read Kafka topic "a"']


def test_topic_by_key_without_events_causes_a_warning(logged: Logged) -> None:
    sim = Simulation(topic_by="key")
    sim.kafka.append(Partition("a", 0), key=b"JFK", value=b"", timestamp_ms=0)
    sim.sequencer.run()
    first = sim.subscriber(["JFK", "a"])
    assert logged() == [f'no event of topic "a" in domain d so far: waiting for the first one {EXACT}']
    assert first.granted_g == 2


def test_warnings_about_many_topics_are_limited(logged: Logged) -> None:
    Simulation().subscriber([f"x{number}" for number in range(50)])
    assert len(logged()) == 10


def test_unstamped_topics_are_checked_one_per_poll() -> None:
    """Each broker response may take seconds and blocks the poll, so topics are checked one at a time."""
    sim = Simulation()
    transport = SlowTransport(sim)
    names = [f"t{at}" for at in range(9)]
    for name in names:
        sim.kafka.create(name, 1)
    subscriber = sim.subscriber(names, transport=transport)
    transport.is_slow = True
    held: list[int] = []
    for _ in range(25):
        asked = len(transport.asked)
        assert subscriber.poll(1.0) is None
        held.append(len(transport.asked) - asked)
        assert len(subscriber._session._unread._due) < len(names), "a round must end before the next one starts"
    assert max(held) <= 2
    assert {name for name, _ in transport.asked} == set(names)
    assert all(once for _, once in transport.asked), "retries last a minute, which is too long for poll()"


def test_every_unstamped_topic_is_eventually_checked() -> None:
    sim, names = Simulation(), [f"t{at}" for at in range(23)]
    transport = SlowTransport(sim)
    subscriber = sim.subscriber(names, transport=transport)
    transport.is_slow = True
    assert subscriber.poll(150) is None
    assert {name for name, _ in transport.asked} == set(names)


class SlowTransport(SimTransport):
    """Responds to each request about a topic after two seconds."""

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim.kafka, sim.rng, sim.tick)
        self.sim, self.is_slow = sim, False
        self.asked: list[tuple[str, bool]] = []

    def _answer(self, topic: str, once: bool) -> None:
        if self.is_slow:
            self.asked.append((topic, once))
            self.sim.now += 2.0

    def partitions(self, topic: str, *, once: bool = False) -> int:
        self._answer(topic, once)
        return super().partitions(topic, once=once)

    def end_offsets(self, partitions: Iterable[Partition], *, once: bool = False) -> dict[Partition, int]:
        for name in {partition.topic for partition in partitions}:
            self._answer(name, once)
        return super().end_offsets(partitions, once=once)
