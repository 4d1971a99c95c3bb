"""A Subscriber in a process that closes it from `atexit`, or that gevent or eventlet has patched."""

import subprocess
import sys

import pytest
from ordered_topics.shop import Shop

from totalorder import Subscriber

pytestmark = pytest.mark.broker

SYNCHRONOUS = """
import atexit, sys, totalorder
atexit.register(lambda: subscriber.close())
subscriber = totalorder.Subscriber(**{arguments})
for _ in range(3):
    subscriber.ack(subscriber.poll(60))
assert "numba" not in sys.modules
"""
ASYNCHRONOUS = """
import asyncio, atexit, totalorder
atexit.register(lambda: asyncio.run(subscriber.close()))
subscriber = totalorder.AsyncSubscriber(**{arguments})

async def main():
    await subscriber.start()
    for _ in range(3):
        await subscriber.ack(await subscriber.poll(60))

asyncio.run(main())
"""
NO_NEW_THREADS = """
import threading

def refuse(_):
    raise RuntimeError("can't create new thread at interpreter shutdown")

atexit.register(setattr, threading.Thread, "start", refuse)
"""
"""Python 3.12 does this itself."""
PROGRAMS = {
    "plain": SYNCHRONOUS + NO_NEW_THREADS,
    "asyncio": ASYNCHRONOUS + NO_NEW_THREADS,
    "gevent": f"from gevent import monkey; monkey.patch_all(){SYNCHRONOUS}",
    "eventlet": f"import eventlet; eventlet.monkey_patch(){SYNCHRONOUS}",
}


@pytest.fixture(scope="module")
def shop(broker):
    with Shop(broker.bootstrap_servers, "host-process") as running:
        running.publish(4)
        yield running


@pytest.mark.may_skip("block all greenlets")
@pytest.mark.parametrize(
    ("program", "live"),
    [
        ("plain", False),
        ("eventlet", False),
        *(pytest.param(name, True, marks=pytest.mark.long) for name in PROGRAMS),
    ],
)
def test_a_close_that_was_registered_with_atexit_first_saves_the_position(shop, unique_name, client, program, live):
    if client == "confluent" and program in ("gevent", "eventlet"):
        pytest.skip("librdkafka's waits block all greenlets")
    arguments = {"topics": shop.topics, "id": unique_name("id"), "domain": shop.domain}
    arguments |= {"bootstrap_servers": shop.servers, "client": client}
    own = arguments | {"start": "earliest", "save_interval_s": 600, "live": live}
    command = [sys.executable, "-W", "ignore", "-c", PROGRAMS[program].format(arguments=own)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    with Subscriber(**arguments) as subscriber:
        assert subscriber.poll(60).value == shop.order(4)[3].value


@pytest.mark.long
def test_a_process_exits_silently_without_a_close(shop, unique_name, client):
    arguments = {"topics": shop.topics, "id": unique_name("id"), "domain": shop.domain}
    arguments |= {"bootstrap_servers": shop.servers, "client": client}
    command = [sys.executable, "-c", f"import totalorder; subscriber = totalorder.Subscriber(**{arguments})"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
