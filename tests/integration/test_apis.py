"""Tests every subscriber API with both clients on a real broker.

Each API must deliver the same order across a restart, a takeover and a change of topics.
"""

import asyncio
import inspect
import json
import re
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer
from harness.thread_sequencer import ThreadSequencer
from kafka import KafkaProducer
from sim.small_domain import Simulation
from waiting import wait_until

from totalorder.cli.app import main
from totalorder.errors import Fenced
from totalorder.kafka.factory import Client
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.transport import Partition
from totalorder.local.broker import LocalBroker
from totalorder.subscriber import AsyncSubscriber, Event, Subscriber

pytestmark = pytest.mark.both_clients

EACH = 6
ROOT = Path(__file__).parents[2]
BOUND_S = 60
ORDERS = (b'{"amount": 7}', b"damaged", b'{"amount": 8}')
PAYMENT = b"paid"


@pytest.fixture(scope="module")
def domain(broker: LocalBroker, kafka_admin: Any) -> Iterator[str]:
    """A domain of the topics `faces-a` and `faces-b`, two partitions each."""
    kafka_admin.create_topics({name: {"num_partitions": 2} for name in ("faces-a", "faces-b")})
    kafka_admin.wait_for_topics(["faces-a", "faces-b"])
    with ThreadSequencer(broker.bootstrap_servers, "faces", ["faces-a", "faces-b"]):
        yield "faces"


@pytest.fixture(scope="module")
def producer(broker: LocalBroker) -> Iterator[KafkaProducer]:
    with kafka_clients.producer(broker.bootstrap_servers) as made:
        yield made


# --- one process takes and acknowledges a number of events ------------------------------------------------------------


def iterator(subscriber: Subscriber[Event], count: int) -> list[Event]:
    events: list[Event] = []
    for event in subscriber:
        events.append(event)
        subscriber.ack(event)
        if len(events) == count:
            break
    return events


def poll(subscriber: Subscriber[Event], count: int) -> list[Event]:
    events: list[Event] = []
    while len(events) < count:
        event = subscriber.poll(BOUND_S)
        assert event is not None
        events.append(event)
        subscriber.ack(event)
    return events


def poll_batch(subscriber: Subscriber[Event], count: int) -> list[Event]:
    events: list[Event] = []
    while len(events) < count:
        batch = subscriber.poll_batch(count - len(events), BOUND_S)
        assert batch
        events += batch
        subscriber.ack(batch)
    return events


def run(subscriber: Subscriber[Event], count: int) -> list[Event]:
    events: list[Event] = []

    def handle(event: Event) -> None:
        events.append(event)
        if len(events) == count:
            subscriber.stop()

    subscriber.run(handle)
    return events


async def async_for(subscriber: AsyncSubscriber[Event], count: int) -> list[Event]:
    events: list[Event] = []
    async for event in subscriber:
        events.append(event)
        await subscriber.ack(event)
        if len(events) == count:
            break
    return events


async def async_poll_batch(subscriber: AsyncSubscriber[Event], count: int) -> list[Event]:
    """Take events while cancelling every second call at an arbitrary point."""
    events: list[Event] = []
    while len(events) < count:
        call = asyncio.ensure_future(subscriber.poll_batch(count - len(events), BOUND_S))
        await asyncio.sleep(0)
        call.cancel()
        await asyncio.wait([call])
        batch = await subscriber.poll_batch(3, BOUND_S) if call.cancelled() else call.result()
        if len(batch) > count - len(events):
            batch, _ = batch.split(count - len(events))
        events += batch
        await subscriber.ack(batch)
    return events


async def async_run(subscriber: AsyncSubscriber[Event], count: int) -> list[Event]:
    events: list[Event] = []

    async def handle(event: Event) -> None:
        events.append(event)
        if len(events) == count:
            subscriber.stop()

    await subscriber.run(handle)
    return events


APIS = (iterator, async_for, poll, async_poll_batch, poll_batch, async_run, run)


def life(take: Any, settings: dict[str, Any], count: int, on_started: Callable[[], None] = lambda: None) -> list[Event]:
    topics = ["faces-a", "faces-b"]
    if not inspect.iscoroutinefunction(take):
        with Subscriber(topics, **settings) as subscriber:
            on_started()
            return take(subscriber, count)  # type: ignore[no-any-return]

    async def main() -> list[Event]:
        async with AsyncSubscriber(topics, **settings) as subscriber:
            on_started()
            return await take(subscriber, count)  # type: ignore[no-any-return]

    return asyncio.run(asyncio.wait_for(main(), 2 * BOUND_S))


@pytest.mark.broker
def test_every_api_resumes_the_order_where_another_stopped(
    broker: LocalBroker, producer: KafkaProducer, domain: str, client: Client
) -> None:
    """Each process of one subscriber id uses a different API."""
    settings: dict[str, Any] = {
        "id": f"faces-{client}",
        "domain": domain,
        "bootstrap_servers": broker.bootstrap_servers,
        "client": client,
    }

    def publish(first: int) -> None:
        for number in range(first, first + EACH):
            producer.send(f"faces-{'ab'[number % 2]}", value=f"{client} {number}".encode())
        producer.flush(10)

    events = life(APIS[0], settings, EACH, lambda: publish(0))
    for take in APIS[1:]:
        publish(len(events))
        before = len(events)
        events += life(take, settings, EACH)
        assert len(events) == before + EACH, take.__name__
        assert [event.g for event in events] == sorted({event.g for event in events}), take.__name__
    assert {event.value for event in events} == {f"{client} {number}".encode() for number in range(len(events))}


# --- two overlapping processes ----------------------------------------------------------------------------------------


def taken_over(take: Any, a: str, b: str, settings: Callable[[], dict[str, Any]], send: Callable[..., object]) -> None:
    """Take over from a process of topic `a` that has unacknowledged events, then change to topic `b`.

    Both processes use `take`, and the result must be the same for every API. `send(topic, value=…)` publishes to
    partition 0.
    """
    with asyncio.Runner() as runner, ExitStack() as stack:

        def done(call: Any) -> Any:
            return runner.run(asyncio.wait_for(call, 2 * BOUND_S)) if inspect.isawaitable(call) else call

        def process() -> Any:
            made: Any = (AsyncSubscriber if inspect.iscoroutinefunction(take) else Subscriber)([a], **settings())
            stack.callback(lambda: done(made.close()))
            if isinstance(made, AsyncSubscriber):
                done(made.start())
            return made

        old = process()
        send(b, value=b"before the change")
        for value in (b"1", b"2", b"3"):
            send(a, value=value)
        had = [done(old.poll(BOUND_S)) for _ in range(3)]
        assert [(event.value, event.tag) for event in had] == [(b"1", None), (b"2", None), (b"3", None)]
        done(old.ack(had[0]))

        new = process()
        done(new.subscribe([b]))
        send(a, value=b"behind the change")
        for value in (b"4", b"5"):
            send(b, value=value)
        with pytest.raises(Fenced, match="another process took over"):
            done(take(old, 1))
        events = done(take(new, 4))

    assert [(event.topic, event.value, event.tag) for event in events] == [
        (a, b"2", "redelivered"),
        (a, b"3", "redelivered"),
        (b, b"4", None),
        (b, b"5", None),
    ]
    assert [event.g for event in events[:2]] == [event.g for event in had[1:]]
    assert [event.g for event in events] == sorted({event.g for event in events})


@pytest.mark.parametrize("take", APIS)
def test_every_api_handles_fencing_redelivery_and_topic_changes_in_memory(take: Any) -> None:
    sim = Simulation()

    def send(topic: str, value: bytes) -> None:
        sim.kafka.append(Partition(topic, 0), value=value)
        sim.tick(0)

    taken_over(take, "a", "b", lambda: sim.settings("s", None), send)


@pytest.mark.broker
@pytest.mark.parametrize(  # a second and a half each
    "take", [take if take in (poll_batch, async_for) else pytest.param(take, marks=pytest.mark.long) for take in APIS]
)
def test_every_api_handles_fencing_redelivery_and_topic_changes(
    broker: LocalBroker, producer: KafkaProducer, domain: str, client: Client, take: Any
) -> None:
    def send(topic: str, value: bytes) -> None:
        producer.send(topic, value=value, partition=0).get(BOUND_S)

    settings = {
        "id": f"{take.__name__}-{client}",
        "domain": domain,
        "bootstrap_servers": broker.bootstrap_servers,
        "client": client,
    }
    taken_over(take, "faces-a", "faces-b", lambda: settings, send)


# --- the manual's examples, and parking -------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def shop(broker: LocalBroker, kafka_admin: Any, producer: KafkaProducer) -> Iterator[str]:
    """The bootstrap servers of a domain that already has `ORDERS` and then `PAYMENT`."""
    topics = ["guide-orders", "guide-payments"]
    kafka_admin.create_topics({name: {"num_partitions": 1} for name in topics})
    kafka_admin.wait_for_topics(topics)
    with ThreadSequencer(broker.bootstrap_servers, "guide", topics):
        for value in ORDERS:
            producer.send("guide-orders", value=value).get(BOUND_S)
        producer.send("guide-payments", value=PAYMENT).get(BOUND_S)
        yield broker.bootstrap_servers


@contextmanager
def example(page: str, word: str, servers: str, folder: Path) -> Iterator[Callable[[], str]]:
    """Run the guide's example that contains `word` on `shop`, and yield a function that reads a line of its output."""
    text = (ROOT / "docs/guides" / page).read_text(encoding="utf-8")
    (code,) = (block for block in re.findall(r"```python\n(.*?)```", text, re.DOTALL) if word in block)
    code = code.replace('"orders"', '"guide-orders"').replace('"payments"', '"guide-payments"')
    code = code.replace('domain="shop"', f'domain="guide", bootstrap_servers="{servers}"')
    with subprocess.Popen([sys.executable, "-u", "-c", code], cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline
            if ".run(" in code:
                process.send_signal(signal.SIGTERM)
            assert process.wait(BOUND_S) == 0
        finally:
            process.kill()


@pytest.mark.broker
def test_the_asyncio_example(shop: str, tmp_path: Path) -> None:
    with example("subscribing.md", "AsyncSubscriber", shop, tmp_path) as line:
        expected = [*(f"guide-orders {value!r}\n" for value in ORDERS), f"guide-payments {PAYMENT!r}\n"]
        assert sorted(line() for _ in expected) == sorted(expected)


@pytest.mark.broker
def test_the_example_of_live_positions(shop: str, tmp_path: Path) -> None:
    with example("live.md", "parse_position", shop, tmp_path) as line:
        assert line() == "True True\n"


@pytest.mark.broker
def test_the_example_of_a_position_store(shop: str, tmp_path: Path) -> None:
    def rows(query: str) -> list[Any]:
        with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
            return database.execute(query).fetchall()

    with example("exactly-once.md", "SqlitePositions", shop, tmp_path):
        wait_until(lambda: bool(rows("SELECT 1 FROM sqlite_master WHERE name = 'payments'")), "a row", bound_s=BOUND_S)
    assert rows("SELECT value FROM payments") == [(PAYMENT,)]


@pytest.mark.broker
def test_the_example_of_retries_and_parking(
    shop: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], kafka_admin: Any
) -> None:
    kafka_admin.create_topics({"mailer.parked": {"num_partitions": 1, "configs": {"cleanup.policy": "compact"}}})
    kafka_admin.wait_for_topics(["mailer.parked"])
    with example("handlers.md", "to.Retry(times=10, exclude=to.PayloadError)", shop, tmp_path) as line:
        assert [line(), line()] == ["guide-orders 7\n", "guide-orders 8\n"]
    with pytest.raises(SystemExit):
        main(["parked", "list", "mailer.parked", "--bootstrap-servers", shop])
    assert re.search(r"guide-orders#\d+ .*attempt 1: PayloadError: .*JSONDecodeError", capsys.readouterr().out)


@pytest.mark.broker
def test_a_parked_event_comes_back(
    broker: LocalBroker,
    producer: KafkaProducer,
    domain: str,
    client: Client,
    unique_name: Callable[[str], str],
    capsys: pytest.CaptureFixture[str],
) -> None:
    """A parked event is replayed as a new event with all its contents, and the original is acknowledged."""
    parking, servers = unique_name("parked"), broker.bootstrap_servers

    def parked(*words: str) -> str:
        with pytest.raises(SystemExit) as done:
            main(["parked", words[0], parking, *words[1:], "--bootstrap-servers", servers])
        captured = capsys.readouterr()
        output = f"nothing is parked on {parking}\n" if words == ("list",) and not captured.out else ""
        assert (done.value.code or 0, captured.err) == (0, output)
        return captured.out

    parked("create")
    seen: list[tuple[Any, ...]] = []

    def handle(event: Event) -> None:
        seen.append((event.key, event.value, event.headers))
        if len(seen) == 1:
            raise ValueError("not today")
        subscriber.stop()

    headers: list[Any] = [("trace", b"7"), ("none", None), ("trace", b"\xff")]
    settings: dict[str, Any] = {"id": f"parking-{client}", "domain": domain, "bootstrap_servers": servers}
    with Subscriber(["faces-a"], client=client, **settings) as subscriber:
        other = Producer({"bootstrap.servers": servers})  # kafka-python cannot write a null header
        other.produce("faces-a", None, b"k", 1, headers=headers)
        assert other.flush(30) == 0
        producer.send("faces-a", value=b"last", partition=0)
        producer.flush(10)
        subscriber.run(handle, park=parking)
    lies = json.loads(parked("list", "--json"))
    assert (lies["error"], lies["attempts"], lies["value"]) == ("ValueError: not today", 1, None)
    assert "a new event" in parked("replay", lies["at"], "--to-all-readers", "--client", "confluent")
    assert parked("list") == ""
    with Subscriber(["faces-a"], client=client, **settings) as subscriber:
        again = subscriber.poll(BOUND_S)
        assert again is not None
        assert (again.key, again.value, again.headers) == (b"k", None, tuple(headers)) == seen[0]
        assert (again.partition, again.tag) == (1, None)
        assert again.g > lies["g"]
