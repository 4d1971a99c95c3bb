"""Opens the Kafka clients that one thread uses at a site."""

from collections.abc import Callable, Collection
from typing import Any

from totalorder.kafka.factory import Client, live_transport_of, transport_of
from totalorder.kafka.transport import Transport
from totalorder.sites.federation import Site

OUTAGE_S = 10.0
"""How long one attempt waits for a site. Callers repeat attempts until their own timeout."""


class SiteTransports:
    """With the default client, its transports share what they learn about the topics `own` until `end_start`."""

    def __init__(self, site: Site, client: Client, own: Collection[str]) -> None:
        self._site, self._plain, self._live = site, transport_of(client), live_transport_of(client)
        self._shared: dict[str, Any] = {}
        self.end_start: Callable[[], None] = lambda: None
        if client == "kafka-python":
            from totalorder.kafka.builtin import far  # importing the library must not import a client

            metadata = far.FarMetadata(site.bootstrap_servers, site.kafka, own)
            self._plain, self._live, self._shared = far.FarTransport, far.FarLiveTransport, {"metadata": metadata}
            self.end_start = metadata.end_start

    def open(self, *, is_live: bool = False, **limits: Any) -> Transport:
        """Return a new transport, which the caller closes."""
        site, new = self._site, self._live if is_live else self._plain
        return new(site.bootstrap_servers, site.kafka, outage_timeout_s=OUTAGE_S, **self._shared, **limits)
