"""How a Subscriber finds a domain of `totalorder.testing`: its `bootstrap_servers` is that domain's address."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeVar

from totalorder.errors import SettingsError
from totalorder.subscriber.clients import Clients

SCHEME = "memory://"
T = TypeVar("T")


class MemoryBroker(Protocol):
    """Replaces the other Kafka clients of a Service."""

    publish: Callable[..., int]
    """See MemoryDomain."""

    def now_ms(self) -> int:
        """Return the domain's time."""

    def state_writer(self, topic: str) -> Any:
        """Return a substitute for a StateWriter."""

    def repeating(self, step: Callable[[], float | None]) -> AbstractContextManager[None]:
        """During a block, call `step` before the domain counts as idle, and again while it returns 0."""


DOMAINS: dict[str, Callable[[Any], Clients]] = {}
"""For each open domain's address, a function from a Subscriber's Options to its clients. It may refuse the options."""
BROKERS: dict[str, MemoryBroker] = {}


def memory_broker(address: str) -> MemoryBroker | None:
    """Return the broker at an address, or None if it names real brokers. Raises SettingsError."""
    return _open_at(address, BROKERS)


def memory_clients(options: Any) -> Clients | None:
    """Return the clients for these Options, or None if they name real brokers. Raises SettingsError."""
    connect = _open_at(options.bootstrap_servers, DOMAINS)
    return None if connect is None else connect(options)


def _open_at(address: object, found: dict[str, T]) -> T | None:
    if not isinstance(address, str) or not address.startswith(SCHEME):
        return None
    if address not in found:
        raise SettingsError(
            f"No MemoryDomain is open at {address}",
            remedy="Use the `bootstrap_servers` of an open MemoryDomain, in the process that has created it",
        )
    return found[address]
