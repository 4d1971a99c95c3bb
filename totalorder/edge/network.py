"""A member's UDP socket."""

import contextlib
import logging
import socket
import sys
from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Any

from totalorder.common.user_input import format_address
from totalorder.edge.core.messages import Address, is_link_local
from totalorder.edge.datagrams import MAX_DATAGRAM_BYTES
from totalorder.edge.faults import Faults
from totalorder.errors import EnvironmentProblem

_LOG = logging.getLogger("totalorder.edge")
_RECEIVE_BUFFER_BYTES = 2 << 20
_MAX_DATAGRAMS_PER_ROUND = 2000


class Network:
    """A non-blocking UDP socket that is read once a round, which costs far less than waking for each datagram.

    A link-local IPv6 address needs its interface, so its host has the form "fe80::1%eth0". The name of the interface is
    used because the journal stores addresses, and an index may change with a reboot.

    Raises:
        EnvironmentProblem: The address cannot be used.
    """

    def __init__(self, listen: Address) -> None:
        try:
            found = socket.getaddrinfo(*listen, type=socket.SOCK_DGRAM)
            family, _, _, _, address = min(found, key=lambda item: item[0] != socket.AF_INET)
            with contextlib.ExitStack() as undo:
                self._socket = undo.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                self._socket.bind(address)
                undo.pop_all()
        except (OSError, UnicodeError) as error:
            raise EnvironmentProblem(
                f"Cannot listen on {format_address(listen)}: {getattr(error, 'strerror', error)}",
                remedy="Use an address of this machine, or 0.0.0.0, and a UDP port that is free. A link-local address "
                "needs its interface, as in [fe80::1%eth0]:7470.",
            ) from error
        self._socket.setblocking(False)
        self._enlarge_buffer()
        self._family = family
        self.address = _named(self._socket.getsockname())
        self.counts: Counter[str] = Counter()
        self._random = Random()
        self.set_faults(Faults())

    def _enlarge_buffer(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        # Linux lowers the request without an error, and reports twice the size to account for its own overhead.
        granted = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // (2 if sys.platform == "linux" else 1)
        if granted < _RECEIVE_BUFFER_BYTES:
            _LOG.warning(
                "UDP receive buffer is small: the kernel granted %d of %d KiB. Bursts can overflow it, which makes "
                "events late but loses none. On Linux, run `sysctl -w net.core.rmem_max=%d` and restart the member.",
                *(granted >> 10, _RECEIVE_BUFFER_BYTES >> 10, _RECEIVE_BUFFER_BYTES),
            )

    def _is_blocked(self, address: Address) -> bool:
        return address in self._blocked or (address[0].partition("%")[0], address[1]) in self._blocked

    def set_faults(self, faults: Faults) -> None:
        """Drop these datagrams from now on. Any thread may call this."""
        self.faults, self._blocked = faults, faults.blocked()

    def resolve(self, address: Address) -> list[Address]:
        """Return the IP addresses of a host that this socket can use. This may block, and any thread may call it."""
        try:
            found = socket.getaddrinfo(*address, family=self._family, type=socket.SOCK_DGRAM)
        except OSError, UnicodeError:
            return []
        return [_named(item[4], self.address[0].partition("%")[2]) for item in found]

    def receive(self) -> list[tuple[bytes, Address]]:
        """Return the datagrams that have arrived."""
        found, size = [], 0
        receive, loss, blocked = self._socket.recvfrom, self.faults.loss, self._blocked
        for _ in range(_MAX_DATAGRAMS_PER_ROUND):
            try:
                datagram, address = receive(MAX_DATAGRAM_BYTES + 1)
            except OSError:
                break
            address = _named(address)
            if not (loss and self._random.random() < loss) and not (blocked and self._is_blocked(address)):
                found.append((datagram, address))
                size += len(datagram)
        self.counts["received"] += len(found)
        self.counts["bytes_received"] += size
        return found

    def send(self, datagram: bytes, addresses: Sequence[Address]) -> None:
        """Send a datagram to each address. A failure counts as a loss, which the protocol repairs."""
        sent = 0
        for address in addresses:
            if not (self._blocked and self._is_blocked(address)):
                try:
                    self._socket.sendto(datagram, _numbered(address) if "%" in address[0] else address)
                    sent += 1
                except OSError:
                    self.counts["unsent"] += 1
        self.counts["sent"] += sent
        self.counts["bytes_sent"] += sent * len(datagram)

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


def _named(found: tuple[Any, ...], default_interface: str = "") -> Address:
    """Convert one of the socket module's addresses, whose fourth item is the index of its interface or 0."""
    host, interface = found[0], default_interface
    if len(found) == 2 or not is_link_local(host):
        return host, found[1]
    if found[3]:
        with contextlib.suppress(OSError):  # The interface may have just been removed.
            interface = socket.if_indextoname(found[3])
    return (f"{host.partition('%')[0]}%{interface}" if interface else host), found[1]


def _numbered(address: Address) -> tuple[str, int, int, int]:
    """Reverse `_named`. The socket module ignores an interface in the host. Raises OSError if it does not exist."""
    host, _, interface = address[0].partition("%")
    return host, address[1], 0, socket.if_nametoindex(interface)
