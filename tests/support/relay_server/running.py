"""Real relays on loopback, each in a thread of the test, and plain clients for them."""

import asyncio
import http.client
import json
import logging
import queue
import socket
import threading

import aiohttp
import pytest
import uvloop
from relay_server.memory_feed import MemoryFeed, MemoryOrder, MemoryPublisher
from waiting import BOUND_S, wait_until

from totalorder.relay.server.relay import Relay
from totalorder.relay.server.settings import RelaySettings


class RunningRelay:
    def __init__(self, feed, *, source=None, publisher=None, **settings):
        self.feed, self.failure = feed, None
        started = queue.Queue()

        async def main():
            self._loop = asyncio.get_running_loop()
            self._loop.set_exception_handler(lambda _, context: logging.getLogger("asyncio").error("%s", context))
            async with Relay(
                RelaySettings(**{"port": 0, **settings}), feed, source=source, publisher=publisher
            ) as relay:
                started.put(relay)
                await relay.serve()

        def run():
            try:
                uvloop.run(main())
            except Exception as error:
                self.failure = error
                started.put(error)

        self._thread = threading.Thread(target=run, daemon=True)
        self._thread.start()
        self.relay = started.get(timeout=BOUND_S)
        if isinstance(self.relay, Exception):
            raise self.relay
        self.url, self.port = self.relay.url, self.relay.port
        wait_until(lambda: self.call(self.relay.health)["status"] != "starting", "the relay is ready")

    def call(self, function):
        """Run a function on the relay's event loop, and return its result."""

        async def run():
            return function()

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result(BOUND_S)

    def status(self):
        return self.call(self.relay.status)

    def clients(self):
        return self.status()["clients"]["connected"]

    def counter(self, name):
        return self.status()["counters"].get(name, 0)

    def wait_for_g(self, g):
        wait_until(lambda: all(t.get("high", -1) >= g for t in self.status()["trees"].values()), f"g {g} is stored")

    def freeze(self):
        """Block the relay's event loop, like a stopped process, until the returned event is set."""
        thaw = threading.Event()
        self._loop.call_soon_threadsafe(thaw.wait, BOUND_S)
        return thaw

    def stop(self):
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self.relay.stop)
        self.join()

    def join(self):
        self._thread.join(BOUND_S)
        assert not self._thread.is_alive()

    def request(self, path, *, method="GET", body=None, headers=None):
        """Send an HTTP request, and return the response with its body unread."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=BOUND_S)
        connection.request(method, path, body, {"Connection": "close", **(headers or {})})
        return connection.getresponse()

    def json(self, path, **arguments):
        with self.request(path, **arguments) as response:
            assert response.headers.get_content_type() == "application/json"
            return response.status, json.load(response)

    def raw(self, data=b"", *, receive_buffer=None):
        connection = socket.socket()
        if receive_buffer:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        connection.settimeout(BOUND_S)
        connection.connect(("127.0.0.1", self.port))
        connection.sendall(data)
        return connection

    def exchange(self, *messages, frames=None, headers=None):
        """Send WebSocket messages. Return the frames, up to a number or the end, and the close code."""

        async def run():
            received = []
            async with aiohttp.ClientSession() as http, http.ws_connect(f"{self.url}/v1/stream", headers=headers) as ws:
                for message in messages:
                    await ws.send_str(message if isinstance(message, str) else json.dumps(message))
                while len(received) != frames and (message := await ws.receive(BOUND_S)).type is aiohttp.WSMsgType.TEXT:
                    received.append(json.loads(message.data))
                return received, ws.close_code

        return asyncio.run(run())


def sse_messages(response):
    """Yield the fields of each server-sent event, with the data parsed."""
    fields = {}
    for line in response:
        name, _, value = line.decode().removesuffix("\n").partition(": ")
        if name:
            fields[name] = json.loads(value) if name == "data" else value
        else:
            yield fields
            fields = {}


def take(reader, count):
    """Return the next `count` events of a RelayReader."""
    events = []
    while len(events) < count:
        batch = reader.poll_batch(count - len(events), BOUND_S)
        assert batch, f"only {len(events)} of {count} events arrived"
        events += batch
    return events


@pytest.fixture
def order():
    return MemoryOrder()


@pytest.fixture
def start_relay(order, caplog):
    """Start relays over the test's order. The test fails if one of them logs an error."""
    relays = []

    def start(feed=None, **settings):
        settings = {"topics": ("orders", "payments", "idle"), "publisher": MemoryPublisher(order), **settings}
        relays.append(RunningRelay(feed or MemoryFeed(order), **settings))
        return relays[-1]

    yield start
    for relay in reversed(relays):
        relay.stop()
    assert [record.getMessage() for record in caplog.get_records("call") if record.levelno >= logging.ERROR] == []
