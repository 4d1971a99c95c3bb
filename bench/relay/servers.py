"""The relays that are measured. They listen on loopback, without TLS or compression."""

import logging
from collections.abc import Sequence

from totalorder.bench.relay.feed import TOPIC
from totalorder.bench.relay.processes import Report
from totalorder.relay.mesh.settings import MeshSettings
from totalorder.relay.mesh.source import MeshSource
from totalorder.relay.server.feed import Feed
from totalorder.relay.server.relay import Relay
from totalorder.relay.server.settings import RelaySettings

HOST = "127.0.0.1"


async def serve_relay(report: Report, feed: Feed, port: int = 0) -> None:
    """Run a relay, and report its URL. A given port may already be reserved by a socket with SO_REUSEPORT."""
    settings = RelaySettings(host=HOST, port=port, topics=[TOPIC], reuse_port=port != 0)
    async with Relay(settings, feed) as relay:
        report(relay.url)
        await relay.serve()


async def serve_mesh_relay(report: Report, feed: Feed, join: Sequence[str]) -> None:
    """Run a relay in a mesh, and report its URL and its address for peers."""
    logging.getLogger("totalorder.relay.mesh").setLevel(logging.ERROR)  # Peers are killed on purpose.
    source = MeshSource(MeshSettings(listen=f"{HOST}:0", join=join), feed)
    async with Relay(RelaySettings(host=HOST, port=0, topics=[TOPIC]), feed, source=source) as relay:
        report((relay.url, source.peer.address))
        await relay.serve()
