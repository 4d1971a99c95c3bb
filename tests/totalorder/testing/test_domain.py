"""What only a MemoryDomain has: running until idle, crashes, retries without waits, and its refusals."""

import asyncio
import sqlite3
import threading
from contextlib import closing

import pydantic
import pytest
from waiting import BOUND_S, wait_until

import totalorder as to
from totalorder.testing import MemoryDomain, make_event


@pytest.fixture
def domain():
    with MemoryDomain(domain="shop") as made:
        yield made


def settings(domain, /, **more):
    where = {"domain": domain.domain, "bootstrap_servers": domain.bootstrap_servers}
    return where | {"topics": ["a", "b"], "id": "s", "live": True, "initial": "earliest"} | more


def service(domain, handler, *, is_async=False, options={}, **more):  # noqa: B006
    def main():
        with to.Subscriber(**settings(domain, **more)) as subscriber:
            subscriber.run(handler, **options)

    async def main_async():
        async def handle(*arguments):
            await asyncio.sleep(0)
            handler(*arguments)

        async with to.AsyncSubscriber(**settings(domain, **more)) as subscriber:
            await subscriber.run(handle, **options)

    return main_async if is_async else main


def test_events_arrive_in_the_order_of_publishing_whatever_their_timestamps(domain):
    seen = []
    for number in range(20):
        domain.publish("ba"[number % 3 % 2], number, timestamp_ms=100 - number)
    domain.run_until_idle(service(domain, lambda event: seen.append(int(event.value))))
    assert seen == list(range(20))


@pytest.mark.parametrize("is_async", [False, True])
def test_idle_includes_the_events_that_handlers_publish(domain, is_async):
    seen = []

    def handle(event):
        seen.append(number := int(event.value))
        if number:
            domain.publish("b", number - 1)

    domain.publish("a", 5)
    domain.run_until_idle(service(domain, handle, is_async=is_async))
    assert seen == [5, 4, 3, 2, 1, 0]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("options", [{}, {"batch_size": 10}, {"concurrency": 2}])
def test_a_crash_in_a_handler_rolls_back_and_a_restart_continues(domain, tmp_path, is_async, options):
    path, crashes = tmp_path / "shop.db", {b"2"}
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE effects (value)")

    def handle(event, connection):
        connection.execute("INSERT INTO effects VALUES (?)", (int(event.value),))
        if event.value in crashes:
            crashes.clear()
            domain.crash()

    def effects():
        with closing(sqlite3.connect(path)) as connection:
            return [value for (value,) in connection.execute("SELECT value FROM effects")]

    for number in range(4):
        domain.publish("a", number)
    main = service(domain, handle, is_async=is_async, options=options, positions=to.SqlitePositions(path), standby=True)
    domain.run_until_idle(main)
    assert effects() in ([], [0], [0, 1])
    domain.run_until_idle(main)
    assert effects() == [0, 1, 2, 3]


@pytest.mark.parametrize(("crash", "expected"), [(False, [None]), (True, [None, "redelivered"])])
def test_only_a_crash_loses_an_unsaved_position(domain, crash, expected):
    tags = []
    main = service(domain, lambda event: tags.append(event.tag), save_interval_s=1_000)
    domain.publish("a")
    domain.run_until_idle(main, crash=crash)
    domain.run_until_idle(main)
    assert tags == expected


@pytest.mark.parametrize("options", [{}, {"concurrency": 2}])
def test_retries_do_not_wait(domain, options):
    domain.create_dead_letter_topic("parked")
    domain.publish("a")
    options = options | {"retry": to.Retry(times=3, first_s=3_600, most_s=3_600), "park": "parked"}
    domain.run_until_idle(service(domain, lambda _: 1 / 0, options=options), timeout_s=BOUND_S)
    assert [event.about.attempts for event in domain.parked("parked")] == [4]


def test_the_error_of_a_service_propagates(domain):
    domain.publish("a")
    with pytest.raises(to.HandlerFailed, match="ZeroDivisionError"):
        domain.run_until_idle(service(domain, lambda _: 1 / 0))


def test_a_service_that_never_finishes_times_out(domain):
    domain.publish("a")
    with pytest.raises(to.SyncTimeout):
        domain.run_until_idle(service(domain, lambda _: 1 / 0, options={"retry": to.Retry()}), timeout_s=0.5)


def test_a_service_in_another_thread_can_be_awaited(domain):
    seen = []
    with pytest.raises(to.StateError, match="No subscriber is running"):
        domain.wait_until_idle()
    with to.Subscriber(**settings(domain)) as subscriber:
        thread = threading.Thread(target=subscriber.run, args=[seen.append])
        thread.start()
        for count in range(1, 4):
            domain.publish("a")
            domain.wait_until_idle(BOUND_S)
            assert len(seen) == count
        domain.run_until_idle(service(domain, lambda _: None, id="other"), crash=True)
        domain.publish("a")
        domain.wait_until_idle(BOUND_S)
        assert len(seen) == 4
        subscriber.stop()
        wait_until(lambda: not thread.is_alive(), "the service stops")


def test_a_function_without_a_subscriber_does_not_pass(domain):
    with pytest.raises(to.StateError, match="has not opened a subscriber"):
        domain.run_until_idle(lambda: None)


def test_what_it_cannot_simulate_is_refused(domain):
    where = {"domain": "shop", "bootstrap_servers": domain.bootstrap_servers}
    with pytest.raises(to.SettingsError, match="cannot simulate a Reader"):
        to.Reader(["a"], **where)
    for name, value in (("group_id", "g"), ("export", "e"), ("federation", "sites.toml")):
        with pytest.raises(to.SettingsError, match=f"cannot simulate {name}"):
            to.Subscriber(**settings(domain, **{name: value}))
    with pytest.raises(to.SettingsError, match="cannot simulate KafkaPositions"):
        to.Subscriber(**settings(domain, positions=to.KafkaPositions("s.position")))
    with pytest.raises(to.SettingsError, match="Wrong domain"):
        to.Subscriber(**settings(domain, domain="other"))

    domain.close()
    with pytest.raises(to.SettingsError, match="No MemoryDomain is open"):
        to.Subscriber(**settings(domain))


def test_bad_input_is_refused(domain):
    domain.create_dead_letter_topic("parked")
    for topic, fields, message in (
        ("a b", {}, "Invalid topic name"),
        (".", {}, "Invalid topic name"),
        ("..", {}, "Invalid topic name"),
        ("shop.control", {}, "Topic is in use"),
        ("parked", {}, "Topic is in use"),
        ("a", {"partition": 1}, "No partition 1"),
        ("a", {"value": object()}, "Cannot encode"),
        ("a", {"timestamp_ms": 1.5}, "Invalid timestamp_ms"),
    ):
        with pytest.raises(to.SettingsError, match=message):
            domain.publish(topic, **fields)
    with pytest.raises(to.SettingsError, match="does not exist"):
        domain.parked("a")


def test_a_made_event_has_what_a_delivered_one_has(domain):
    class Order(pydantic.BaseModel):
        id: int

    fields = {"key": "k", "headers": {"trace": "t", "empty": None}, "timestamp_ms": 5}
    made = make_event("a", Order(id=1), deserializer=lambda event: Order.model_validate_json(event.value), **fields)
    domain.publish("a", Order(id=1), **fields)
    with to.Subscriber(**settings(domain, live=False)) as subscriber:
        delivered = subscriber.poll(BOUND_S)

    for name in ("topic", "kafka_topic", "partition", "offset", "key", "value", "headers", "timestamp_ms", "n", "tag"):
        assert getattr(made, name) == getattr(delivered, name)
    assert (made.payload, made.key, made.headers) == (Order(id=1), b"k", (("trace", b"t"), ("empty", None)))
    assert made.position < make_event("a", offset=1).position


def test_an_event_that_kafka_refuses_as_too_large_is_refused():
    with MemoryDomain() as domain:
        assert domain.publish("orders", b"x" * 1_048_400) == 0
        for fields in ({"value": b"x" * 5_000_000}, {"key": b"x" * 1_048_576}, {"headers": {"h": b"x" * 1_048_576}}):
            with pytest.raises(to.SettingsError, match=r"too large.*max_message_bytes"):
                domain.publish("orders", **fields)
        assert domain.publish("orders", b"x") == 1
    with MemoryDomain(max_message_bytes=6_000_000) as domain:
        domain.publish("orders", b"x" * 5_000_000)


def test_an_event_that_is_too_large_to_park_stops_the_service():
    def serve():
        where = {"domain": domain.domain, "bootstrap_servers": domain.bootstrap_servers}
        with to.Subscriber(["orders"], id="billing", live=True, initial="earliest", **where) as subscriber:
            subscriber.run(lambda event: 1 / 0, park="parked")

    with MemoryDomain() as domain:
        domain.create_dead_letter_topic("parked")
        domain.publish("orders", b"x" * 1_048_400)
        with pytest.raises(to.Error, match="Cannot park"):
            domain.run_until_idle(serve)
