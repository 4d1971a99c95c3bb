"""Relays serve the order of a domain to browsers and light clients, over WebSocket and server-sent events.

    with RelayReader(["orders"], relays=["wss://relay-1.example"], start=position) as reader:
        for event in reader:
            print(event.position, event.value)

A client receives the domain's order restricted to its topics and its filter. Its only state is one position, so it
can resume at any relay. `core` has the pure data structures and the wire format, `server` one relay, `client` the
Python clients and `static` the JavaScript client and the page. `tokens` signs and verifies access tokens. `overlay`
and `mesh` join relays into trees, and `live` delivers events before their stamps.

The public names load on first use, because they need the extra `relay`.
"""

from totalorder.common.extras import lazy_names

__getattr__, __dir__, __all__ = lazy_names(__name__, __file__, "relay")
