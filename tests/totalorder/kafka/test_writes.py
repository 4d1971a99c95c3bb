"""How long a write waits while no broker accepts it, and what is logged."""

from collections.abc import Iterable, Sequence
from typing import Any

import pytest
from harness.logs import by_us
from kafka.errors import KafkaTimeoutError
from sim.small_domain import Simulation

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.base_transport import ANSWER_S, KafkaTransport, TopicDescription
from totalorder.kafka.transport import Partition

PLACE = Partition("d.positions", 1)


class Clock:
    now = 1_000.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr("totalorder.kafka.base_transport.time.monotonic", lambda: made.now)
    return made


class Slow(KafkaTransport):
    """A transport that accepts a record after `takes_s` seconds of a fake clock."""

    def __init__(self, clock: Clock, takes_s: float) -> None:
        super().__init__("b:1", outage_timeout_s=60.0)
        self.clock, self.takes_s = clock, takes_s
        self.longest_s = 0.0
        self._writers.write = self._write

    def _connect(self) -> tuple[Any, Any, Any]:
        return None, None, None

    def _write(
        self,
        partition: Partition,
        key: bytes | None,
        value: bytes | None,
        headers: Sequence[tuple[str, bytes | None]],
        waits: Iterable[float],
    ) -> int:
        taken_at = self.clock.now + self.takes_s
        for wait_s in waits:
            assert wait_s > 0, "it would loop forever"
            self.longest_s = max(self.longest_s, wait_s)
            self.clock.now = min(self.clock.now + wait_s, taken_at)
            if self.clock.now == taken_at:
                return 7
        raise KafkaTimeoutError

    def _described(self, topics: Iterable[str]) -> dict[str, TopicDescription]:
        return {topic: TopicDescription("id", 2) for topic in topics}

    def _failure(self) -> None:
        return None

    def _ends(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError

    poll = _check_answers = close = _ends


def test_slow_write_is_logged_and_continues(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    transport = Slow(clock, 10)
    assert transport.send(PLACE, b"k", b"v") == 7
    assert by_us(caplog) == [
        "no Kafka broker at b:1 accepts records; retrying for 57 s",
        "the Kafka broker at b:1 accepts records again, after 10 s",
    ]
    assert transport.longest_s == 3
    assert transport.silent_s == 0


def test_short_wait_is_not_logged(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    assert Slow(clock, 2.9).send(PLACE, b"k", b"v") == 7
    assert by_us(caplog) == []


def test_unacknowledged_write_fails_at_the_outage_timeout(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    transport, started = Slow(clock, 1e9), clock.now
    with pytest.raises(BrokerUnavailable, match="no Kafka broker at b:1 has answered for 60 s"):
        transport.send(PLACE, b"k", b"v")
    assert clock.now == started + 60
    assert len(by_us(caplog)) == 1


@pytest.mark.parametrize("silent_s", [0, 40])
def test_ack_and_close_wait_once_and_not_twice_for_an_outage(
    clock: Clock, monkeypatch: pytest.MonkeyPatch, silent_s: int
) -> None:
    """This also holds if reads have already used up part of the outage timeout."""
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport)
    sim.publish("a")
    event = subscriber.poll(60)
    assert event is not None
    unreachable, started = Slow(clock, 1e9), clock.now
    monkeypatch.setattr(transport, "send", unreachable.send)
    if silent_s:
        clock.now += silent_s
        unreachable._outage.missed(started, None)
    with pytest.raises(BrokerUnavailable):
        subscriber.ack(event)
    assert clock.now == started + 60
    subscriber.close()
    assert clock.now == started + 60 + ANSWER_S, "one more attempt, with the usual response timeout"
    assert transport.closed


def test_write_respects_a_short_timeout(clock: Clock) -> None:
    transport, started = Slow(clock, 1e9), clock.now
    with pytest.raises(BrokerUnavailable):
        transport.send(PLACE, b"k", b"v", timeout_s=2.0)
    assert clock.now == started + 2
    assert transport.silent_s == 2


def test_idle_time_between_failed_writes_adds_little_to_the_outage(clock: Clock) -> None:
    transport = Slow(clock, 1e9)
    for _ in range(2):
        with pytest.raises(BrokerUnavailable, match="The Kafka broker at b:1"):
            transport.send(PLACE, b"k", b"v", timeout_s=2.0)
        transport._outage.heard()
        clock.now += 57
    assert transport.silent_s == 2 + 10 + 2 + 10
    transport.takes_s = 1
    transport.send(PLACE, b"k", b"v", timeout_s=2.0)
    assert transport.silent_s == 0
