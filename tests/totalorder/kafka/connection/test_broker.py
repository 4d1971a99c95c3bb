"""Waiting for broker connections, with and without `select.poll`."""

import fcntl
import math
import resource
import select
import socket
from contextlib import ExitStack

import pytest

from totalorder.kafka.connection.broker import BrokerConnection, receive_all, wait_ready
from totalorder.kafka.connection.idle import IdlePolicy
from totalorder.kafka.connection.protocol import Address

RESPONSE = b"\0\0\0\4body"


@pytest.fixture
def connect():
    """Returns a function that makes a connection with a request in flight, and the broker's end of it."""
    with ExitStack() as stack:

        def make(lowest_descriptor=0):
            low, broker = map(stack.enter_context, socket.socketpair())
            own = stack.enter_context(socket.socket(fileno=fcntl.fcntl(low, fcntl.F_DUPFD, lowest_descriptor)))
            own.setblocking(False)
            wire = BrokerConnection(own, Address("broker", 1), holds_s=math.inf, idle=IdlePolicy("broker:1", {}))
            wire.send_request(bytes(12))
            return wire, broker

        yield make


def test_all_ready_connections_are_found_with_eventlets_select(connect, monkeypatch):
    def one_at_a_time(*arguments, original=select.select):
        readable, writable, _ = original(*arguments)
        return readable[:1], [] if readable else writable[:1], []

    monkeypatch.delattr(select, "poll")
    monkeypatch.setattr(select, "select", one_at_a_time)
    wires, brokers = zip(*(connect() for _ in range(3)), strict=True)
    assert not wait_ready(wires, 0)
    for broker in brokers[1:]:
        broker.sendall(RESPONSE)
    assert set(wait_ready(wires, 30)) == {wire.fileno() for wire in wires[1:]}
    assert receive_all(wires, 0) == dict.fromkeys(wires[1:], b"body")


def test_a_file_descriptor_may_exceed_the_limit_of_select(connect):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(2048, limits[0]), limits[1]))
    try:
        wire, broker = connect(1500)
        broker.sendall(RESPONSE)
        assert receive_all([wire], 0) == {wire: b"body"}
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
