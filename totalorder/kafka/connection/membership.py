"""Remembers which brokers a cluster lists, so that clients can leave one that has stopped responding.

A frozen broker keeps its connections open, and to a client it looks like a slow one. The cluster can tell them apart:
it removes a broker from its metadata when it moves that broker's leaders. So a client that waits asks another broker
for the list, and gives up only on a broker that is missing from it (docs/operations/replication.md). A broker that has
a new address is found in the same way, through a bootstrap server.
"""

import math
import time
from collections.abc import Callable, Iterable
from functools import cache
from threading import Lock, Thread

from totalorder.kafka.config import server_list
from totalorder.kafka.connection.protocol import Address
from totalorder.kafka.kafka_python.connections import SILENT_S

_CHECK_S = 0.5
_UNWATCHED_S = 2.0
"""The checks end when no client has wanted them for this long."""


class Membership:
    """The brokers in the latest metadata that this process has received from a cluster. Any thread may use it.

    Attributes:
        bootstrap: The addresses of the bootstrap servers.
        listed: The brokers' addresses.
        departed: The addresses that were listed earlier, and are not now.
        departures: How often the list has lost a broker.
    """

    def __init__(self, bootstrap_servers: str) -> None:
        parts = [server.rpartition(":") for server in server_list(bootstrap_servers)]
        self.bootstrap = [Address(host.strip("[]"), int(port)) for host, _, port in parts]
        self.listed = self.departed = frozenset[Address]()
        self.departures = 0
        self._lock = Lock()
        self._checker: Thread | None = None
        self._wanted_s = -math.inf

    @property
    def has_alternative(self) -> bool:
        """Whether there is another address to ask while one broker is silent."""
        return bool(self.listed) and len(self.listed.union(self.bootstrap)) > 1

    def note(self, brokers: Iterable[Address]) -> None:
        """Records the brokers of a metadata response."""
        listed = frozenset(brokers)
        with self._lock:
            left = self.listed - listed
            self.listed, self.departed = listed, (self.departed | left) - listed
            if left:
                self.departures += 1

    def watch(self, waiting_since_s: float, check: Callable[[Iterable[None]], None]) -> None:
        """Keeps the list current while a client waits. The client calls this repeatedly, and it never blocks.

        `check` runs in a thread, and requests metadata once for each item of its argument.
        """
        now_s = time.monotonic()
        if now_s - waiting_since_s < SILENT_S or not self.has_alternative:
            return
        with self._lock:
            self._wanted_s = now_s
            if self._checker is None or not self._checker.is_alive():
                self._checker = Thread(target=check, args=(self._rounds(),), name="totalorder-brokers", daemon=True)
                self._checker.start()

    def _rounds(self) -> Iterable[None]:
        while time.monotonic() < self._wanted_s + _UNWATCHED_S:
            yield
            time.sleep(_CHECK_S)


@cache
def membership_of(bootstrap_servers: str) -> Membership:
    """Returns the record that all clients of this process share for a cluster."""
    return Membership(bootstrap_servers)
