"""How a Subscriber finds a domain of `totalorder.testing`: its `bootstrap_servers` is that domain's address."""

from collections.abc import Callable
from typing import Any, Protocol

from totalorder.errors import SettingsError
from totalorder.kafka.transport import Partition, Transport

SCHEME = "memory://"


class MemoryClients(Protocol):
    """Replaces the Kafka clients of one Subscriber."""

    def transport(self) -> Transport:
        """Return a new Transport."""

    def domain_ends(self) -> Any:
        """Return a substitute for a DomainEnds."""

    def log_reader(self) -> Any:
        """Return a substitute for a LogReader."""

    def log_writer(self, partition: Partition) -> Any:
        """Return a substitute for a LogWriter."""

    def note_open(self, subscriber: Any) -> None:
        """Note that the Subscriber has started."""


DOMAINS: dict[str, Callable[[Any], MemoryClients]] = {}
"""For each open domain's address, a function from a Subscriber's Options to its clients. It may refuse the options."""
PUBLISHERS: dict[str, Callable[..., int]] = {}
"""For each such address, the domain's `publish`."""


def memory_clients(options: Any) -> MemoryClients | None:
    """Return the clients for these Options, or None if they name real brokers. Raises SettingsError."""
    address = options.bootstrap_servers
    if not isinstance(address, str) or not address.startswith(SCHEME):
        return None
    if (connect := DOMAINS.get(address)) is None:
        raise SettingsError(
            f"No MemoryDomain is open at {address}",
            remedy="Use the `bootstrap_servers` of an open MemoryDomain, in the process that has created it",
        )
    return connect(options)
