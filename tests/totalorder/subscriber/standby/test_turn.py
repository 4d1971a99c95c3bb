"""Standby subscribers on a real broker."""

import asyncio
import sqlite3
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import groupby
from pathlib import Path

import pytest
from harness.thread_sequencer import ThreadSequencer
from operations import domain
from waiting import wait_until

from totalorder import AsyncSubscriber, Fenced, HandlerFailed, SettingsError, Subscriber
from totalorder.kafka.kafka_python import clients

pytestmark = pytest.mark.broker


@pytest.fixture
def job(broker, new_topic, unique_name):
    with ThreadSequencer(broker.bootstrap_servers, unique_name("shop"), [new_topic("orders")]) as running:
        yield running


def arguments(job, **changes):
    usual = {"topics": job.event_topics, "id": "billing", "domain": job.domain, "bootstrap_servers": job.servers}
    return usual | {"standby": True} | changes


def is_waiting(caplog):
    return any("is a standby" in record.getMessage() for record in caplog.records)


@pytest.mark.parametrize("client", ["kafka-python", "confluent"])
def test_a_standby_waits_and_resumes_where_the_active_process_stopped(job, caplog, client):
    caplog.set_level("INFO", "totalorder.subscriber")
    with ThreadPoolExecutor() as pool:
        with Subscriber(**arguments(job, client=client)) as active:
            standby = pool.submit(Subscriber, **arguments(job, client=client))
            wait_until(lambda: is_waiting(caplog), "the second process waits")
            domain.publish(job.servers, job.event_topics[0], 3)
            active.ack(active.poll(60))
            assert active.poll(60).value == b"1"
            assert not standby.done()
        with standby.result(60) as second:
            events = [second.poll(60) for _ in range(2)]
            assert [(event.value, event.tag) for event in events] == [(b"1", "redelivered"), (b"2", None)]
            assert (second.metrics().generation, second.metrics().redelivered) == (2, 1)
    wait_until(
        lambda: not any("totalorder-standby" in thread.name for thread in threading.enumerate()), "the heartbeats end"
    )


@pytest.mark.slow
def test_a_slow_handler_keeps_its_turn_and_a_failed_subscriber_does_not(job):
    with ThreadPoolExecutor() as pool, Subscriber(**arguments(job)) as active:
        standby = pool.submit(Subscriber, **arguments(job))
        time.sleep(9)
        assert not standby.done()
        Subscriber(**arguments(job, standby=False)).close()
        with pytest.raises(Fenced):
            active.poll(60)
        standby.result(60).close()


def test_a_standby_resumes_after_the_concurrent_handlers_of_the_active_process(job, caplog):
    caplog.set_level("INFO", "totalorder.subscriber")
    with ThreadPoolExecutor() as pool:
        with Subscriber(**arguments(job)) as active:
            standby = pool.submit(Subscriber, **arguments(job))
            domain.publish(job.servers, job.event_topics[0], 3)

            def handle(event):
                wait_until(lambda: is_waiting(caplog), "the second process waits")
                if event.value == b"1":
                    raise ValueError("this process fails")

            with pytest.raises(HandlerFailed):
                active.run(handle, concurrency=4, keys=lambda event: ["one account"])
        with standby.result(60) as second:
            assert [second.poll(60).value for _ in range(2)] == [b"1", b"2"]


def test_only_the_first_active_process_starts_at_initial(job):
    domain.publish(job.servers, job.event_topics[0], 2)
    for value in (b"0", b"1"):
        with Subscriber(**arguments(job, initial="earliest")) as active:
            active.ack(event := active.poll(60))
            assert event.value == value


def test_other_topics_are_refused_while_the_active_process_lives(job):
    with Subscriber(**arguments(job)) as active:
        with pytest.raises(SettingsError, match=f"Standby has other topics.*topics refunds.*{job.event_topics[0]}"):
            Subscriber(**arguments(job, topics=["refunds"]))
        assert active.poll() is None
    with Subscriber(**arguments(job, topics=["refunds"])) as later:
        assert later.metrics().generation == 2


@pytest.mark.parametrize(("changes", "text"), [({"start": "now"}, "start=now"), ({"standby": "no"}, "Invalid standby")])
def test_unsuitable_arguments(changes, text):
    with pytest.raises(SettingsError, match=text):
        Subscriber(["orders"], id="billing", domain="shop", **{"standby": True} | changes)


@pytest.mark.slow
def test_a_cancelled_standby_stops_waiting(job, caplog):
    caplog.set_level("INFO", "totalorder.subscriber")

    async def cancel():
        task = asyncio.create_task(AsyncSubscriber(**arguments(job)).start())
        await asyncio.to_thread(wait_until, lambda: is_waiting(caplog), "the second process waits")
        task.cancel()

    with Subscriber(**arguments(job)):
        asyncio.run(cancel())
        wait_until(lambda: all(thread.name != "totalorder-billing" for thread in threading.enumerate()), "it ends")


@pytest.mark.slow
def test_a_rolling_restart_and_a_crash_leave_each_effect_once(job, tmp_path):
    """With -s, it prints how long each takeover took."""
    path, stop, sent = tmp_path / "shop.db", threading.Event(), []
    command = [sys.executable, Path(domain.__file__).with_name("replica.py"), job.servers, job.domain]

    def publish():
        with clients.producer(job.servers) as producer:
            while not stop.wait(0.05):
                sent.append(producer.send(job.event_topics[0], str(len(sent)).encode()).get(60))

    with ExitStack() as stack:
        database = stack.enter_context(closing(sqlite3.connect(path, timeout=60)))
        database.execute("CREATE TABLE effects (number, pid)")

        def effects():
            return database.execute("SELECT * FROM effects ORDER BY rowid").fetchall()

        def start(role):
            process = stack.enter_context(
                subprocess.Popen([*command, job.event_topics[0], path], stdout=subprocess.PIPE)
            )
            stack.callback(process.kill)
            assert role in process.stdout.readline()
            return process

        def until_applying(process):
            wait_until(
                lambda: any(pid == process.pid for _, pid in effects()), "the replica applies events", bound_s=90
            )

        replicas = [start(b"is the active process")]
        wait_until(lambda: _has_position(database), "the first replica has subscribed", bound_s=90)
        publisher = threading.Thread(target=publish)
        publisher.start()
        stack.callback(stop.set)
        until_applying(replicas[0])
        for how in ("terminate", "terminate", "kill"):
            replicas.append(start(b"is a standby"))
            time.sleep(2)
            assert all(pid != replicas[-1].pid for _, pid in effects())
            getattr(replicas[-2], how)()
            stopped_at = time.monotonic()
            until_applying(replicas[-1])
            print(f"{how}: the next effect came after {time.monotonic() - stopped_at:.1f} s")  # noqa: T201
            assert replicas[-2].wait(60) == (0 if how == "terminate" else -9)
        stop.set()
        publisher.join()
        wait_until(lambda: len(effects()) >= len(sent), "all events are applied")
        assert [number for number, _ in effects()] == list(range(len(sent)))
        assert [pid for pid, _ in groupby(pid for _, pid in effects())] == [replica.pid for replica in replicas]


def _has_position(database):
    tables = database.execute("SELECT 1 FROM sqlite_master WHERE name = 'totalorder_positions'").fetchall()
    return bool(tables and database.execute("SELECT 1 FROM totalorder_positions").fetchall())
