"""Relays serve the order of a domain to browsers and light clients, over WebSocket and server-sent events.

    with RelayReader(["orders"], relays=["wss://relay-1.example"], start=position) as reader:
        for event in reader:
            print(event.position, event.value)

A client receives the domain's order restricted to its topics and its filter. Its only state is one position, so it
can resume at any relay. `core` has the pure data structures and the wire format, `server` one relay, `client` the
Python clients and `static` the JavaScript client and the page. `tokens` signs and verifies access tokens. `overlay`
and `mesh` join relays into trees, and `live` delivers events before their stamps.

The names below are imported on first use, because they need the extra `relay`.
"""

from typing import TYPE_CHECKING, Any

from totalorder.extras import load_name

if TYPE_CHECKING:
    from totalorder.relay.client.readers import AsyncRelayReader, RelayReader
    from totalorder.relay.core.errors import AccessDenied, RelayUnavailable

__all__ = ["AccessDenied", "AsyncRelayReader", "RelayReader", "RelayUnavailable"]

_MODULES = {
    "AccessDenied": "core.errors",
    "AsyncRelayReader": "client.readers",
    "RelayReader": "client.readers",
    "RelayUnavailable": "core.errors",
}


def __getattr__(name: str) -> Any:
    return load_name(__name__, _MODULES, name, "relay")
