"""A server that speaks the relay protocol, sends g 1, and then makes one mistake."""

import asyncio
import json
import threading
from contextlib import contextmanager

from aiohttp import web


def frame(after, through, *gs):
    event = {"topic": "orders", "n": 1, "key": None, "value": 1, "headers": [], "timestamp_ms": 0}
    place = {"kafka_topic": "orders", "topic_id": "id", "partition": 0}
    events = [{"g": g, **event, **place, "offset": g} for g in gs]
    return json.dumps({"type": "events", "after": after, "through": through, "events": events})


FAULTS = {
    "gap": frame(2, 3, 3),
    "overlap": frame(0, 3, 1, 2, 3),
    "disorder": frame(1, 3, 3, 2),
    "duplicate": frame(1, 3, 2, 2, 3),
    "beyond the end": frame(1, 2, 2, 3),
    "not JSON": "{",
    "another start": None,
}


@contextmanager
def faulty_relay(fault):
    """Yield the server's URL and the list of the starts that clients have requested."""
    starts = []

    async def handle(request):
        ws = web.WebSocketResponse()
        await ws.prepare(request)
        read = await ws.receive_json()
        starts.append(read["start"])
        start, frames = starts[-1], [frame(1, 3, 2, 3)]
        if len(starts) == 1:
            frames = [frame(0, 1, 1), FAULTS[fault] or "{"]
        elif len(starts) == 2 and fault == "another start":
            start, frames = "shop/log1/2", [frame(2, 3, 3)]
        await ws.send_json({"type": "start", "position": start, "where": None, "heartbeat_s": 100})
        for text in frames:
            await ws.send_str(text)
        await ws.receive()
        return ws

    app, loop = web.Application(), asyncio.new_event_loop()
    app.router.add_get("/v1/stream", handle)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    loop.run_until_complete(runner.setup())
    loop.run_until_complete(web.TCPSite(runner, "127.0.0.1", 0).start())
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        yield f"ws://127.0.0.1:{runner.addresses[0][1]}", starts
    finally:
        asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
