"""Live delivery on a real broker. The job's stamps are held back, so only the slice log can bring an event."""

import json
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest
from harness.thread_sequencer import ThreadSequencer
from waiting import wait_until

from totalorder.cli.app import main
from totalorder.errors import Fenced
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.subscriber import Reader, SqlitePositions, Subscriber

pytestmark = [pytest.mark.broker, pytest.mark.fast, pytest.mark.both_clients]


@contextmanager
def without_stamps(job):
    job.stamping.clear()
    try:
        yield
    finally:
        job.stamping.set()


def take(stream, count):
    events = [stream.poll(60) for _ in range(count)]
    assert None not in events
    return [event.value for event in events]


def confirmed(subscriber):
    assert subscriber.poll(0.1) is None
    return not subscriber.metrics().unconfirmed


def test_live_order_is_the_stamped_order_with_transactions_and_a_recreated_topic(
    broker, kafka_admin, new_topic, unique_name, client
):
    servers, domain, topics = broker.bootstrap_servers, unique_name("live"), [new_topic(partitions=2), new_topic()]
    where = {"domain": domain, "bootstrap_servers": servers, "client": client}
    now_ms = time.time_ns() // 1_000_000  # retention counts from the timestamp, and would delete older events at once
    with (
        ThreadSequencer(servers, domain, topics) as job,
        kafka_clients.producer(servers, transactional_id=domain) as producer,
        Subscriber(topics, id="live", live=True, **where) as subscriber,
        Reader(topics, live=True, **where) as reader,
    ):
        producer.init_transactions()
        with without_stamps(job):
            for number in range(3):
                producer.begin_transaction()
                for at in range(10):
                    value = b"aborted" if number == 1 else b"%d.%d" % (number, at)
                    producer.send(topics[at % 2], value=value, timestamp_ms=now_ms + at * 7 % 10)
                producer.flush()
                (producer.abort_transaction if number == 1 else producer.commit_transaction)()
            live, read = take(subscriber, 20), take(reader, 20)
            assert subscriber.metrics().unconfirmed == 20
        wait_until(lambda: confirmed(subscriber), "the stamps confirm the events")
        with Reader(topics, **where) as stamped:
            assert live == read == take(stamped, 20)

        with job.apart_from(topics[1]):
            kafka_admin.delete_topics([topics[1]])
            wait_until(lambda: topics[1] not in kafka_admin.list_topics(), "the topic is deleted")
            kafka_admin.create_topics({topics[1]: {"num_partitions": 1}})
            kafka_admin.wait_for_topics([topics[1]])
            with kafka_clients.producer(servers) as plain:
                for number in range(40):
                    plain.send(topics[1], value=b"new %d" % number)
        assert take(subscriber, 40) == [b"new %d" % number for number in range(40)]
        wait_until(lambda: confirmed(subscriber), "the stamps confirm the new topic's events")


def test_concurrent_handlers_are_replaced_and_sync_without_the_job(broker, new_topic, unique_name, client, tmp_path):
    servers, domain, topic, path = broker.bootstrap_servers, unique_name("live"), new_topic(), tmp_path / "app.db"
    where = {"domain": domain, "bootstrap_servers": servers, "client": client, "id": "s", "live": True}
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE effects (number)")

    def handle(event, connection):
        connection.execute("INSERT INTO effects VALUES (?)", [int(event.value)])

    def serve(subscriber, numbers):
        running = pool.submit(subscriber.run, handle, concurrency=3, keys=lambda event: [event.key])
        for number in numbers:
            producer.send(topic, key=b"%d" % number, value=b"%d" % number).get(60)
        subscriber.sync(60)
        with closing(sqlite3.connect(path)) as connection:
            assert sorted(connection.execute("SELECT number FROM effects")) == [(n,) for n in range(numbers.stop)]
        return running

    with (
        ThreadSequencer(servers, domain, [topic]) as job,
        kafka_clients.producer(servers) as producer,
        ThreadPoolExecutor() as pool,
        ExitStack() as stack,
    ):

        def start():
            subscriber = stack.enter_context(Subscriber([topic], positions=SqlitePositions(path), **where))
            stack.callback(subscriber.stop)
            return subscriber

        old = start()
        with without_stamps(job):
            first = serve(old, range(20))
            second = serve(new := start(), range(20, 40))
            assert isinstance(first.exception(60), Fenced)
        wait_until(lambda: new.granted_g > old.granted_g, "the grant arrives")
        new.stop()
        second.result(60)
        new.close()
        assert start().poll(0.5) is None


def test_commands_print_live_events(broker, new_topic, unique_name, capsys):
    servers, domain, topic = broker.bootstrap_servers, unique_name("live"), new_topic()

    def run(*args):
        with pytest.raises(SystemExit) as done:
            main((*args, topic, "--live", "--domain", domain, "--bootstrap-servers", servers))
        return done.value.code or 0, capsys.readouterr().out

    with ThreadSequencer(servers, domain, [topic]) as job, kafka_clients.producer(servers) as producer:
        assert run("subscribe", "--id", "s", "--timeout", "0") == (0, "")
        with without_stamps(job):
            producer.send(topic, value=b"one").get(60)
            assert run("read", "--max", "1") == (0, f"    live  {topic}  {topic}[0]@0  one\n")
        event = json.loads(run("subscribe", "--id", "s", "--max", "1", "--json")[1])
        assert [event[name] for name in ("value", "offset", "g", "n")] == ["one", 0, None, None]
        with without_stamps(job):
            for value in (b"two", b"three"):
                producer.send(topic, value=value).get(60)
            lines = run("read", "--start", event["position"], "--max", "2", "--json")[1].splitlines()
        two, three = (json.loads(line)["position"] for line in lines)
        assert json.loads(run("read", "--start", two, "--until", three, "--json")[1])["value"] == "three"
        assert len(run("read", "--until", "now")[1].splitlines()) == 3
