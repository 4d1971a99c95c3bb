"""The servers that are compared. All listen on loopback, without TLS or compression."""

import asyncio
import logging
from collections.abc import Sequence

from aiohttp import WSMsgType, web

from totalorder.bench.harness.nats_server import connect
from totalorder.bench.relay.feed import TOPIC, VALUE, Schedule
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


async def serve_bare(report: Report, schedule: Schedule) -> None:
    """Run the least that aiohttp needs to send each batch to all clients as one frame, and report the URL."""
    clients: list[web.WebSocketResponse] = []

    async def hold(request: web.Request) -> web.WebSocketResponse:
        client = web.WebSocketResponse(compress=False)
        await client.prepare(request)
        clients.append(client)
        async for _ in client:
            pass
        return client

    application = web.Application()
    application.router.add_get("/", hold)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, HOST, 0).start()
    report(f"http://{HOST}:{runner.addresses[0][1]}")
    async for _ in schedule.ticks():
        frame = b"[%b]" % b",".join([VALUE] * schedule.events_per_batch)
        for client in clients:
            await client.send_frame(frame, WSMsgType.TEXT)
    await asyncio.Event().wait()


async def publish_to_nats(report: Report, url: str, schedule: Schedule, packed: bool) -> None:
    """Publish each batch in one write, as one message if `packed` and otherwise as a message for each event."""
    connection = await connect(url)
    report(None)
    values = [VALUE] * schedule.events_per_batch
    async for _ in schedule.ticks():
        for message in [b"".join(values)] if packed else values:
            await connection.publish(TOPIC, message)
        await connection.flush(60)
    await asyncio.Event().wait()
