"""What a Subscriber on a real broker reports during a stall. The sequencer is a thread without Spark."""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from harness.frozen_broker import frozen
from harness.logs import by_us
from harness.thread_sequencer import ThreadSequencer

from totalorder.errors import Fenced
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.subscriber import Event, Stalled, Subscriber

pytestmark = pytest.mark.broker


@pytest.fixture(scope="module")
def own() -> Iterator[LocalBroker]:
    """A broker that may be stopped for a while, with the topic orders."""
    with LocalBroker() as running:
        with kafka_clients.admin(running.bootstrap_servers) as admin:
            admin.create_topics({"orders": {"num_partitions": 1}})
            admin.wait_for_topics(["orders"])
        yield running


class Told:
    """A subscriber, and the reports that its callback received."""

    def __init__(self, servers: str, domain: str) -> None:
        self.servers = servers
        self.stalls: list[Stalled] = []
        self.subscriber = Subscriber(
            ["orders"],
            id="s",
            domain=domain,
            bootstrap_servers=servers,
            stalled_after_s=1.0,
            on_stalled=self.stalls.append,
            save_interval_s=30,
        )

    def publish(self) -> None:
        with kafka_clients.producer(self.servers) as producer:
            producer.send("orders", value=b"1").get(30)

    def take(self) -> Event:
        return self.until(lambda event: event is not None)  # type: ignore[return-value]

    def until(self, holds: Callable[[Event | None], bool]) -> Event | None:
        """Polls until something holds."""
        deadline = time.monotonic() + 60
        while not holds(event := self.subscriber.poll(0.5)):
            assert time.monotonic() < deadline
        return event


@contextmanager
def subscribed(own: LocalBroker, domain: str) -> Iterator[Told]:
    """Yield a subscriber that has received an event from a sequencer that has since stopped."""
    with ThreadSequencer(own.bootstrap_servers, domain, ["orders"]):
        told = Told(own.bootstrap_servers, domain)
        told.publish()
        told.take()
    with told.subscriber:
        yield told


@pytest.mark.long
def test_dead_sequencer_and_frozen_broker_are_reported_as_stalls(
    own: LocalBroker, caplog: pytest.LogCaptureFixture
) -> None:
    with subscribed(own, "dead") as told:
        told.publish()
        told.until(lambda _: bool(told.stalls))
        (stall,) = told.stalls
        assert (stall.wait.kind, stall.wait.topic, stall.over) == ("stamps", "orders", False)
        assert stall.wait.offset is not None
        metrics = told.subscriber.metrics()
        assert metrics.hold is not None
        assert (metrics.hold.wait, metrics.stalled, metrics.lag_events) == (stall.wait, True, 1)
        assert 0 < metrics.lag_s < 60
        (line,) = [line for line in by_us(caplog) if line.startswith("subscriber")]
        assert "Check that `totalorder sequence` is running for domain 'dead' and reads topic 'orders'" in line
        with frozen(own):
            told.until(lambda _: told.stalls[-1].wait.kind == "broker")
            assert told.subscriber.metrics().silent_s > 0
        told.until(lambda _: told.stalls[-1].over and told.stalls[-1].wait.kind == "broker")


def test_fenced_subscriber_logs_an_error(own: LocalBroker, caplog: pytest.LogCaptureFixture) -> None:
    domain = "fenced"
    with ThreadSequencer(own.bootstrap_servers, domain, ["orders"]):
        old = Told(own.bootstrap_servers, domain)
        with Told(own.bootstrap_servers, domain).subscriber, pytest.raises(Fenced):
            old.take()
        old.subscriber.close()
    (line,) = by_us(caplog, logging.ERROR)
    assert "has stopped: another process took over subscriber id 's'" in line
