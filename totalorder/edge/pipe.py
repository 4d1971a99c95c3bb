"""Connects a member to standard input and output, for `totalorder edge run`."""

import asyncio
import base64
import contextlib
import json
import os
import select
import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import CancelledError

import msgspec

from totalorder.common.user_input import with_line_feeds
from totalorder.edge.core.events import MAX_VALUE_BYTES, EdgeEvent, Missed, Place
from totalorder.edge.core.messages import ROUND_S
from totalorder.edge.group import EdgeGroup
from totalorder.edge.monitor import LOG
from totalorder.errors import LimitExceeded, PayloadError, SettingsError

_MAX_LINE_BYTES = 7 * MAX_VALUE_BYTES  # JSON may need six bytes for one.
_BATCH_LINES = 256
_FORCED_EXIT_S = 15.0
_LF_WAIT_S = 1.0
"""How long the input may pause after a CR before it counts as having no LF."""


class _JsonLine(msgspec.Struct, forbid_unknown_fields=True):
    topic: str | None = None
    value: str | None = None
    value_base64: bytes | None = None


def _chunks(descriptor: int) -> Iterator[bytes]:
    """Yield the bytes of a file as they arrive, with LF in place of CR if that is how its lines end."""

    def read() -> bytes:
        select.select([descriptor], [], [])
        return os.read(descriptor, 1 << 16)

    def until_pause() -> Iterator[bytes]:
        """Stop at a pause after a CR if there was no LF yet, because a device's output never ends."""
        has_lf = False
        for chunk in chunks:
            yield chunk
            has_lf = has_lf or b"\n" in chunk
            if not has_lf and chunk.endswith(b"\r") and not select.select([descriptor], [], [], _LF_WAIT_S)[0]:
                return

    chunks = iter(read, b"")
    yield from with_line_feeds(until_pause(), _MAX_LINE_BYTES + 1)
    yield from (chunk.replace(b"\r", b"\n") for chunk in chunks)


def _lines(descriptor: int) -> Iterator[list[bytes]]:
    """Yield the lines of a file in batches, as soon as they arrive. A line that is too long is cut off."""
    rest = b""
    for chunk in _chunks(descriptor):
        *lines, rest = (rest + chunk).split(b"\n")
        rest = rest[: _MAX_LINE_BYTES + 2]
        for start in range(0, len(lines), _BATCH_LINES):
            yield lines[start : start + _BATCH_LINES]
    if rest:
        yield [rest]


def _as_json(item: EdgeEvent | Missed) -> dict[str, object]:
    if isinstance(item, Missed):
        missed = {"source": f"{item.source:016x}", "first": item.first, "last": item.last}
        return {"missed": missed, "redelivered": item.redelivered}
    try:
        value = {"value": item.value.decode()}
    except UnicodeDecodeError:
        value = {"value_base64": base64.b64encode(item.value).decode()}
    return {"place": str(item.place), "topic": item.topic, **value, "late": item.late, "redelivered": item.redelivered}


def _print(line: dict[str, object]) -> None:
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()


class Pipe:
    """Publishes the lines of standard input, and prints deliveries as JSON lines.

    Attributes:
        refused: How many lines were not published because they were invalid.
    """

    def __init__(
        self, group: EdgeGroup, *, topic: str, json_input: bool, receipts: bool, deliver: bool, exit_at_eof: bool
    ) -> None:
        self._group, self._topic, self._json_input = group, topic, json_input
        self._receipts, self._deliver, self._exit_at_eof = receipts, deliver, exit_at_eof
        self._read = self._handled = 0
        self._published = self._printed = Place(0, 0, 0)
        self.refused = 0

    async def run(self) -> None:
        """Run until SIGINT, SIGTERM or a failure of the member, or until the input ends if that was requested."""
        loop, stop = asyncio.get_running_loop(), asyncio.Event()

        def on_signal(*_: object) -> None:
            # The event loop cannot stop while it is blocked on an output that nobody reads.
            watchdog = threading.Timer(_FORCED_EXIT_S, os._exit, (1,))
            watchdog.daemon = True
            watchdog.start()
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(stop.set)

        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, on_signal)
        async with self._group as group:
            status = await group.status()
            LOG.info("Member %s of group %s is listening on %s", status["member"], status["group"], status["address"])
            jobs = (stop.wait(), self._publish_input(), self._print_deliveries() if self._deliver else self._watch())
            tasks = [asyncio.create_task(job) for job in jobs]
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if self._handled < self._read:
                LOG.warning("Input not published: line %d and those after it may be missing", self._handled + 1)
            for task in done:
                task.result()

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(1)
            await self._group.status()  # This raises the error that has stopped the member.

    async def _print_deliveries(self) -> None:
        async for item in self._group:
            _print(_as_json(item))
            await self._group.ack(item)
            if isinstance(item, EdgeEvent):
                self._printed = max(self._printed, item.place)
            await asyncio.sleep(0)  # A long backlog must not keep the input and the signals waiting.

    async def _publish_input(self) -> None:
        loop, batches = asyncio.get_running_loop(), asyncio.Queue[list[bytes] | None](1)

        def read() -> None:
            with contextlib.suppress(RuntimeError, CancelledError):  # The event loop has ended.
                try:
                    for batch in _lines(0) if sys.stdin is not None else ():
                        self._read += len(batch)
                        asyncio.run_coroutine_threadsafe(batches.put(batch), loop).result()
                except OSError as error:
                    LOG.warning("Cannot read the input: %s", error.strerror)
                asyncio.run_coroutine_threadsafe(batches.put(None), loop).result()

        threading.Thread(target=read, name="totalorder-edge-input", daemon=True).start()
        while (batch := await batches.get()) is not None:
            await asyncio.gather(*(self._publish(n, line) for n, line in enumerate(batch, self._handled + 1)))
            self._handled += len(batch)
        if not self._exit_at_eof:
            await asyncio.Event().wait()
        while self._deliver and self._printed < self._published:
            await asyncio.sleep(ROUND_S)

    async def _publish(self, number: int, line: bytes) -> None:
        line = line.removesuffix(b"\r")
        if not line:
            return
        receipt: dict[str, object]
        try:
            self._published = await self._group.publish(*self._parse(line))
            receipt = {"published": str(self._published)}
        except (LimitExceeded, PayloadError, SettingsError) as error:
            self.refused += 1
            LOG.error("Line %d was not published. %s", number, error)
            receipt = {"refused": error.what}
        if self._receipts:
            _print(receipt | {"line": number})

    def _parse(self, line: bytes) -> tuple[str, bytes]:
        if len(line) > _MAX_LINE_BYTES:
            raise LimitExceeded(f"Event is too large: the limit is {MAX_VALUE_BYTES:,} bytes")
        if not self._json_input:
            return self._topic, line
        remedy = 'Write {"topic": "press", "value": "text"}, or use "value_base64" for bytes.'
        try:
            parsed = msgspec.json.decode(line, type=_JsonLine)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise PayloadError(f"Invalid input: {str(error)!r:.200}", remedy=remedy) from error
        if (parsed.value is None) == (parsed.value_base64 is None):
            raise PayloadError("Invalid input: a line needs either value or value_base64", remedy=remedy)
        value = parsed.value_base64 or (parsed.value or "").encode()
        return self._topic if parsed.topic is None else parsed.topic, value
