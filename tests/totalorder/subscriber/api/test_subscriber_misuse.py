"""Programming mistakes raise a totalorder error that names the mistake, at the call that makes it."""

import os
from collections.abc import Callable
from typing import Any

import pytest
from harness.fork import in_a_fork
from harness.two_threads import within
from sim.small_domain import Simulation, take

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.factory import CLIENTS, Client
from totalorder.subscriber import Subscriber
from totalorder.subscriber.api.call_guard import CallGuard
from totalorder.testing.kafka import SimTransport

NAN = float("nan")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"lease_s": 1.5}, "lease_s = 1.5 is not an integer"),
        ({"lease_s": True}, "lease_s = True is not an integer"),
        ({"lease_s": "60"}, "lease_s = '60' is not an integer"),
        ({"lease_s": -1}, "lease_s = -1 must be between 0 (never expires) and"),
        ({"lease_s": 1 << 40}, "must be between 0 (never expires) and"),
        ({"max_buffered": 0}, "max_buffered = 0 must be at least 1"),
        ({"max_buffered": 1.0}, "max_buffered = 1.0 is not an integer"),
        ({"start_timeout_s": 0}, "start_timeout_s = 0 must be more than 0"),
        ({"start_timeout_s": NAN}, "start_timeout_s = nan must be more than 0"),
        ({"start_timeout_s": "1"}, "start_timeout_s = '1' is not a number"),
        ({"start_timeout_s": None}, "start_timeout_s = None is not a number"),
        ({"outage_timeout_s": 0.0}, "outage_timeout_s = 0.0 must be more than 0"),
        ({"outage_timeout_s": True}, "outage_timeout_s = True is not a number"),
        ({"save_interval_s": -0.5}, "save_interval_s = -0.5 must be at least 0"),
        ({"id": None}, "Invalid subscriber id: None"),
        ({"domain": None}, "Invalid domain name: None"),
        ({"topics": None}, "a Subscriber needs either topics or a pattern"),
        ({"topics": "orders"}, "topics is not a list: 'orders'"),
        ({"topics": ["a", None]}, "Invalid topic name: None"),
        ({"topics": []}, "number of topics: got 0"),
        ({"start": "then"}, "start = 'then' is unknown"),
        ({"on_lost": None}, "on_lost = None is unknown"),
        ({"bootstrap_servers": ["localhost:9092"]}, "bootstrap_servers must be a string, not ['localhost:9092']"),
        ({"bootstrap_servers": None}, "bootstrap_servers must be a string, not None"),
        ({"bootstrap_servers": "http://localhost:9092"}, "'http://localhost:9092' is not HOST:PORT"),
        ({"positions": "shop.db"}, "positions is not a PositionStore: 'shop.db'. Pass a store"),
        ({"on_granted": 5}, "on_granted is not callable: 5"),
        ({"on_change": "print"}, "on_change is not callable: 'print'"),
        ({"on_stalled": ()}, "on_stalled is not callable: ()"),
        ({"kafka": ["security.protocol=SSL"]}, "kafka must be a mapping, not ['security.protocol=SSL']"),
        ({"kafka": {"security.protocol": "SASL-SSL"}}, "Unsupported value: kafka.security.protocol='SASL-SSL'"),
    ],
)
@pytest.mark.parametrize("client", CLIENTS)
def test_invalid_settings_are_refused_by_name_before_any_request(
    settings: dict[str, Any], message: str, client: Client
) -> None:
    given: dict[str, Any] = {"topics": ["a"], "id": "s", "domain": "d", "bootstrap_servers": "127.0.0.1:1"}
    given["client"] = client
    with pytest.raises(SettingsError) as raised:
        Subscriber(**given | settings)
    assert message in str(raised.value)


@pytest.mark.parametrize("client", CLIENTS)
def test_start_without_a_broker_respects_its_timeout(client: Client) -> None:
    times: dict[str, Any] = {"start_timeout_s": 0.2, "outage_timeout_s": 3}
    with pytest.raises(BrokerUnavailable, match=r"could be used within 0\.2 s"):
        Subscriber(["a"], id="s", domain="d", bootstrap_servers="127.0.0.1:1", client=client, **times)


@pytest.mark.parametrize("given", [None, "orders", 7])
def test_only_events_are_acknowledged(given: Any) -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    with pytest.raises(Error, match=r"ack\(\) needs an event or batch from .* the iterator, not"):
        subscriber.ack(given)
    sim.publish("a")
    take(subscriber, 1)


@pytest.mark.parametrize(
    "call",
    [
        lambda subscriber: subscriber.poll(0),
        next,
        lambda subscriber: subscriber.subscribe(["b"]),
        lambda subscriber: subscriber.unsubscribe(),
        lambda subscriber: subscriber.save(),
        lambda subscriber: subscriber.close(),
    ],
)
def test_call_from_a_second_thread_raises_a_clear_error(call: Callable[[Subscriber], object]) -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport)
    with within(subscriber.poll, transport), pytest.raises(Error, match=r"two threads .*at the same time.*Only stop"):
        call(subscriber)
    transport.on_poll = sim.tick
    sim.publish("a")
    take(subscriber, 1)
    subscriber.close()
    assert transport.closed


def test_call_from_a_signal_handler_raises_a_clear_error() -> None:
    """The handler runs in the polling thread, in the middle of a poll."""
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport)
    transport.on_poll = lambda _: subscriber.close()
    with pytest.raises(Error, match=r"during another call.*Only stop"):
        subscriber.poll(0)
    transport.on_poll = sim.tick
    sim.publish("a")
    take(subscriber, 1)


def test_settings_error_is_fatal_only_if_state_may_have_changed() -> None:
    guard, error = CallGuard("Subscriber", restart_hint=""), SettingsError("it cannot be", remedy="")
    with pytest.raises(SettingsError), guard, guard.sparing():
        raise error
    assert guard.failure is None
    with pytest.raises(SettingsError), guard:
        raise error
    assert guard.failure is error, "even the error that was not fatal before"


@pytest.mark.parametrize("timeout_s", [NAN, None, "1"])
def test_timeout_must_be_a_number(timeout_s: Any) -> None:
    subscriber = Simulation().subscriber("a")
    for call in (subscriber.poll, lambda given: subscriber.poll_batch(1, given)):
        with pytest.raises(SettingsError, match=r"timeout_s = .* is not a number"):
            call(timeout_s)
    assert subscriber.poll(-1) is None


def test_in_a_fork_of_its_process_a_subscriber_is_refused_and_close_leaves_kafka_alone() -> None:
    """The connections belong to the parent process, and the client's threads do not exist in the fork."""
    sim = Simulation()
    subscriber = sim.subscriber("a")
    sim.publish("a")
    transport = subscriber._session._transport
    assert isinstance(transport, SimTransport)

    def tried() -> str:
        before, messages = list(transport.sent), []
        for call in (subscriber.poll, subscriber.save, lambda: subscriber.subscribe(["b"]), subscriber.unsubscribe):
            try:
                call()
            except Error as error:
                messages.append(error.what)
        subscriber.close()
        assert not transport.closed
        assert transport.sent == before
        return " ".join(messages)

    message = in_a_fork(tried)
    assert message.count(f"this Subscriber belongs to process {os.getpid()}, not process ") == 4
    assert [event.value for event in take(subscriber, 1)] == [b"a1"]
    subscriber.close()
    assert transport.closed


def test_position_cannot_be_read_during_another_call() -> None:
    """Reading the position mutates state that the other thread's call is using."""
    subscriber = Simulation().subscriber("a")
    with subscriber._guard, pytest.raises(Error, match="during another call"):
        _ = subscriber.position
    assert subscriber.position.g == subscriber.granted_g


def test_a_later_event_of_another_subscriber_acknowledges_nothing() -> None:
    sim = Simulation()
    mine, other = sim.subscriber("a", id="mine"), sim.subscriber("b", id="other")
    for topic in "aabb":
        sim.publish(topic)
        sim.tick(0)
    assert [mine.poll(20) is not None for _ in range(2)] == [True, True]
    with pytest.raises(Error, match="has not delivered"):
        mine.ack(take(other, 2)[-1])
    mine.close()
    assert [event.value for event in take(sim.subscriber("a", id="mine"), 2)] == [b"a1", b"a2"]


def test_close_in_a_callback_ends_the_iterator() -> None:
    subscriber: Subscriber[Any] = Simulation().subscriber("a", on_granted=lambda _: subscriber.close())
    assert list(subscriber) == []


def test_async_callback_is_refused() -> None:
    async def on_change(_: object) -> None:
        """An async callback would never run."""

    with pytest.raises(SettingsError, match="on_change cannot be `async def`"):
        Simulation().subscriber("a", on_change=on_change)
