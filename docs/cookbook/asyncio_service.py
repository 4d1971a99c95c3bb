"""An asyncio service that follows price updates in one task and serves lookups in others.

    python asyncio_service.py 8080 localhost:9092
    echo apple | nc localhost 8080

The state is in memory, so every start replays the topic from the earliest event. The service responds "not yet" until
it has caught up with the existing events. Keys are product names, and values are JSON: {"number": 5}.
"""

import argparse
import asyncio
import json

import totalorder as to

prices: dict[str, int] = {}


async def update(event: to.Event) -> None:
    if event.key is not None:
        prices[event.key.decode()] = json.loads(event.value or b"{}")["number"]


async def main(port: str, servers: str) -> None:
    async with to.AsyncSubscriber(
        ["prices"], id="price-service", domain="shop", bootstrap_servers=servers, live=True, start="earliest"
    ) as subscriber:

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            good = (await reader.readline()).decode().strip()
            writer.write(f"{prices.get(good)}\n".encode() if subscriber.caught_up else b"not yet\n")
            writer.close()

        async with await asyncio.start_server(answer, "127.0.0.1", int(port)):
            await subscriber.run(update)


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for name in ("port", "servers"):
        given.add_argument(name)
    asyncio.run(main(**vars(given.parse_args())))
