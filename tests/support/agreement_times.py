"""Measures how soon a replica that differs stops, and what a failing request costs (docs/performance/replicas.md)."""

import asyncio
import runpy
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import median
from uuid import uuid4

from harness.thread_sequencer import ThreadSequencer
from services.databases import Databases, sql
from waiting import wait_until

import totalorder as to
from totalorder.demo.sequencer import create_topics
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import LocalBroker

TRIALS = 7
tests = runpy.run_path(str(Path(__file__).parents[1] / "integration" / "test_service_agreement.py"))
pay = tests["pay"]


@contextmanager
def new_shop(servers, databases):
    name = uuid4().hex
    topics = [f"{name}-events", f"{name}-refunds"]
    create_topics(servers, dict.fromkeys(topics, 1))
    with ThreadSequencer(servers, name, topics, partitions=1) as job, clients.producer(servers) as producer:
        job.wait_for_slice_log()
        with tests["Shop"](job, producer, databases, None) as shop:
            yield shop


def until_a_difference_stops(shop):
    eu, *_ = [shop.start(replica) for replica in ("eu", "us", "ap")]
    shop.submit(eu, pay(5))
    sql(shop.urls["eu"], "UPDATE accounts SET balance = 1000")
    began_s = time.monotonic()
    shop.publish(pay(1))
    wait_until(lambda: not eu.ready, "eu stops", pause_s=0.005)
    return time.monotonic() - began_s


def behind_a_failing_request(shop, *, has_frozen_peer=False):
    eu, us = [shop.start(replica, tests["with_a_bug"]) for replica in ("eu", "us")]
    shop.submit(eu, pay(5))

    async def fail():
        with suppress(to.HandlerFailed):
            await eu.submit(shop.events, pay(13))

    async def both():
        await asyncio.gather(fail(), eu.submit(shop.events, pay(1)))

    with us._worker._history.changed if has_frozen_peer else ExitStack():
        began_s = time.monotonic()
        asyncio.run(both())
        return time.monotonic() - began_s


def behind_a_failing_request_with_a_frozen_peer(shop):
    return behind_a_failing_request(shop, has_frozen_peer=True)


if __name__ == "__main__":
    with LocalBroker() as broker, tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        databases = Databases(stack, Path(folder))
        for measure in (
            until_a_difference_stops,
            behind_a_failing_request,
            behind_a_failing_request_with_a_frozen_peer,
        ):
            times_s = []
            for _ in range(TRIALS):
                with new_shop(broker.bootstrap_servers, databases) as shop:
                    times_s.append(measure(shop))
            print(f"{measure.__name__}: {median(times_s):.2f} s ({min(times_s):.2f} to {max(times_s):.2f})")  # noqa: T201
