"""A member's socket: its receive buffer, and link-local addresses."""

import socket
from contextlib import closing
from random import Random
from types import SimpleNamespace

import pytest

from totalorder.edge import Faults, network
from totalorder.edge.core.membership import Membership
from totalorder.edge.core.messages import Roster, Who
from totalorder.edge.core.store import MemberState
from totalorder.edge.network import Network

INDEX, INTERFACE = socket.if_nameindex()[0]
PEER = (f"fe80::2%{INTERFACE}", 7470)


@pytest.mark.parametrize(("wanted", "warnings"), [(16 << 10, 0), (1 << 30, 1)])
def test_a_smaller_receive_buffer_than_requested_gets_a_warning(monkeypatch, caplog, wanted, warnings):
    monkeypatch.setattr(network, "_RECEIVE_BUFFER_BYTES", wanted)
    Network(("127.0.0.1", 0)).close()
    assert caplog.text.count(f"net.core.rmem_max={wanted}") == warnings


class LinkLocalSocket:
    """Reports addresses as Python does: the host has no zone, and the interface's index is the fourth item."""

    def __init__(self, *_):
        self.arrived, self.sent = [(b"hello", ("fe80::2", 7470, 0, INDEX))], []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    setblocking = setsockopt = close = __exit__

    def bind(self, address):
        self.address = address

    def getsockname(self):
        return self.address

    def getsockopt(self, *_):
        return 1 << 30

    def recvfrom(self, _):
        if not self.arrived:
            raise BlockingIOError
        return self.arrived.pop()

    def sendto(self, _, address):
        self.sent.append(address)


@pytest.fixture
def link(monkeypatch):
    monkeypatch.setattr(network, "socket", SimpleNamespace(**vars(socket) | {"socket": LinkLocalSocket}))
    with closing(Network((f"fe80::1%{INTERFACE}", 7470))) as made:
        yield made


def test_a_link_local_address_keeps_its_interface(link):
    assert link.address == (f"fe80::1%{INTERFACE}", 7470)
    for host in (PEER[0], f"fe80::2%{INDEX}", "fe80::2"):
        assert link.resolve((host, 7470)) == [PEER]
    assert link.receive() == [(b"hello", PEER)]
    link.send(b"", [("fe80::2%removed0", 7470), PEER])
    assert (link._socket.sent, link.counts["unsent"]) == ([("fe80::2", 7470, 0, INDEX)], 1)


@pytest.mark.parametrize("host", [PEER[0], "fe80::2"])
def test_a_link_local_peer_can_be_blocked_with_or_without_its_interface(link, host):
    link.set_faults(Faults(block=[f"[{host}]:7470"]))
    link.send(b"", [PEER])
    assert (link.receive(), link._socket.sent) == ([], [])


def test_a_roster_uses_the_receivers_name_for_the_link():
    outbox = []
    first, second = (Membership(source, "m", MemberState(), Random(0), outbox) for source in (1, 2))
    first.heard(3, ("fe80::3%eth0", 7470)).name = "third"
    first.heard(4, ("fd00::4", 7470)).name = "fourth"
    first.on_who(first.heard(2, ("fe80::2%eth0", 7470)), Who([3, 4]))
    (roster,) = [message for message, _ in outbox if isinstance(message, Roster)]
    second.on_roster(second.heard(1, ("fe80::1%wlan0", 7470)), roster)
    assert [host for host, _ in second.contacts()] == ["fe80::1%wlan0", "fe80::3%wlan0", "fd00::4"]
