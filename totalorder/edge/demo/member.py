"""The program of one member process. It takes commands as JSON lines on its input, and ends when the input does."""

import asyncio
import json
import logging
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from totalorder.edge import EdgeGroup, Faults
from totalorder.edge.core.events import EdgeEvent
from totalorder.edge.demo.history import Entry, HistoryWriter
from totalorder.edge.uplink import Uplink


async def commands() -> AsyncIterator[dict[str, Any]]:
    """Yields the lines of the input. The first one configures the process."""
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    async for line in reader:
        yield json.loads(line)


def report(**status: object) -> None:
    """Updates this process's `status` in the process that started it."""
    sys.stdout.write(json.dumps(status) + "\n")
    sys.stdout.flush()


async def _deliver(group: EdgeGroup, history: HistoryWriter) -> None:
    async for event in group:
        if isinstance(event, EdgeEvent):  # The check finds the events of a `Missed` by their absence.
            label = event.value.decode().rstrip()
            history.add("delivered", Entry(label, str(event.place), time.monotonic(), event.late, event.redelivered))
        await group.ack(event)


async def _watch(group: EdgeGroup, interval_s: float) -> None:
    while True:
        report(**await group.status())
        await asyncio.sleep(interval_s)


async def _main() -> None:
    lines = commands()
    spec = await anext(lines)
    history = HistoryWriter(Path(spec["history"]))
    uplink = Uplink(**spec["uplink"]) if spec["uplink"] else None
    async with EdgeGroup(**spec["group"], uplink=uplink) as group, asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(_deliver(group, history)), tasks.create_task(_watch(group, spec["status_s"]))]
        async for command in lines:
            if "publish" in command:
                began = time.monotonic()
                place = await group.publish("demo", command["publish"].encode().ljust(command["size"]))
                history.add("published", Entry(command["publish"], str(place), began))
            else:
                group.set_faults(Faults(**command["faults"]))
        for task in running:
            task.cancel()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    logging.getLogger("kafka").setLevel(logging.ERROR)
    asyncio.run(_main())
