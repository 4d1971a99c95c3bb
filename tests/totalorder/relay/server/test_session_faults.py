"""An error in one client's session ends only that session. The relays run on uvloop, as in production."""

import asyncio
import logging
import time

import pytest
from relay_server.memory_feed import ORIGIN
from relay_server.running import take
from waiting import wait_until

from totalorder.relay import RelayReader
from totalorder.relay.core.views import View


def connect(relay, query):
    """Returns the socket and the session of the relay's first client."""
    client = relay.raw(f"GET /v1/events?{query} HTTP/1.1\r\nHost: 127.0.0.1:{relay.port}\r\n\r\n".encode())
    wait_until(lambda: relay.clients() == 1, "the client is connected")
    return client, relay.call(lambda: next(iter(relay.relay._fanout)))


class Failing:
    """A transport of which one method raises."""

    def __init__(self, transport, method):
        self._transport, self._method = transport, method

    def __getattr__(self, name):
        if name == self._method:
            raise RuntimeError("planted")
        return getattr(self._transport, name)


def assert_only_that_client_is_disconnected(order, relay, client, reader, caplog):
    order.add("orders", 1)
    assert take(reader, 1)[0].value == b"1"
    while client.recv(1 << 16):
        pass
    wait_until(lambda: relay.clients() == 1, "the session is removed")
    order.add("orders", 2)
    assert take(reader, 1)[0].value == b"2"

    errors = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert [record.exc_info and str(record.exc_info[1]) for record in errors] == ["planted"]
    caplog.clear()


def test_a_client_disconnects_just_before_the_timer(start_relay):
    relay = start_relay()
    client, session = connect(relay, "topic=orders")
    fanout, closed = relay.relay._fanout, []

    def tick_in_every_turn():
        if session in list(fanout):
            asyncio.get_running_loop().call_soon(tick_in_every_turn)
            closed.append(session.transport.is_closing())
            fanout.tick(time.monotonic(), time.time())

    relay.call(tick_in_every_turn)
    client.close()
    wait_until(lambda: relay.clients() == 0, "the session is removed")
    assert any(closed)  # The fixture checks that no tick has failed.


@pytest.mark.parametrize("live", [False, True], ids=["stamped", "live"])
@pytest.mark.parametrize("method", ["write", "get_write_buffer_size"])
@pytest.mark.parametrize("where", ["timer", "page"])
def test_a_failing_socket_ends_only_its_session(order, start_relay, caplog, where, method, live):
    relay = start_relay(live=live, **{"heartbeat_s": 0.2} if where == "timer" else {})
    client, session = connect(relay, f"topic=orders&live={str(live).lower()}")
    with client, RelayReader(["orders"], relays=relay.url, start=ORIGIN, live=live) as reader:
        session.transport = Failing(session.transport, method)
        if where == "timer":
            wait_until(session.transport.is_closing, "the timer has met the fault")
        assert_only_that_client_is_disconnected(order, relay, client, reader, caplog)


@pytest.mark.parametrize("method", ["page", "bounds"])
def test_a_failing_view_ends_only_its_sessions(order, start_relay, caplog, monkeypatch, method):
    def failing(view, *arguments):
        if view == session.view:
            raise RuntimeError("planted")
        return original(view, *arguments)

    relay, original = start_relay(), getattr(View, method)
    client, session = connect(relay, "topic=orders&topic=payments")
    with client, RelayReader(["orders"], relays=relay.url, start=ORIGIN) as reader:
        monkeypatch.setattr(View, method, failing)
        assert_only_that_client_is_disconnected(order, relay, client, reader, caplog)
