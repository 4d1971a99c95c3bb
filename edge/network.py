"""A member's UDP socket."""

import contextlib
import socket
from collections import Counter
from collections.abc import Sequence
from random import Random

from totalorder.edge.core.messages import Address
from totalorder.edge.datagrams import MAX_DATAGRAM_BYTES
from totalorder.edge.faults import Faults
from totalorder.edge.settings import format_address
from totalorder.errors import EnvironmentProblem

_RECEIVE_BUFFER_BYTES = 2 << 20
_MAX_DATAGRAMS_PER_ROUND = 2000


class Network:
    """A non-blocking UDP socket that is read once a round, which costs far less than waking for each datagram.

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
                remedy="Use an address of this machine, or 0.0.0.0, and a UDP port that is free.",
            ) from error
        self._socket.setblocking(False)
        with contextlib.suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        self._family = family
        self.address: Address = self._socket.getsockname()[:2]
        self.counts: Counter[str] = Counter()
        self._random = Random()
        self.set_faults(Faults())

    def set_faults(self, faults: Faults) -> None:
        """Drop these datagrams from now on. Any thread may call this."""
        self.faults, self._blocked = faults, faults.blocked()

    def resolve(self, address: Address) -> list[Address]:
        """Return the IP addresses of a host that this socket can use. This may block, and any thread may call it."""
        try:
            found = socket.getaddrinfo(*address, family=self._family, type=socket.SOCK_DGRAM)
        except (OSError, UnicodeError):
            return []
        return [(str(item[4][0]), address[1]) for item in found]

    def receive(self) -> list[tuple[bytes, Address]]:
        """Return the datagrams that have arrived."""
        found, size = [], 0
        receive, loss, blocked = self._socket.recvfrom, self.faults.loss, self._blocked
        for _ in range(_MAX_DATAGRAMS_PER_ROUND):
            try:
                datagram, address = receive(MAX_DATAGRAM_BYTES + 1)
            except OSError:
                break
            address = address[:2]
            if not (loss and self._random.random() < loss) and address not in blocked:
                found.append((datagram, address))
                size += len(datagram)
        self.counts["received"] += len(found)
        self.counts["bytes_received"] += size
        return found

    def send(self, datagram: bytes, addresses: Sequence[Address]) -> None:
        """Send a datagram to each address. A failure counts as a loss, which the protocol repairs."""
        sent = 0
        for address in addresses:
            if address not in self._blocked:
                try:
                    self._socket.sendto(datagram, address)
                    sent += 1
                except OSError:
                    self.counts["unsent"] += 1
        self.counts["sent"] += sent
        self.counts["bytes_sent"] += sent * len(datagram)

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()
