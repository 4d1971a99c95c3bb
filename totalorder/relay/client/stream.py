"""One gapless stream of frames from a changing choice of relays."""

import asyncio
import logging
import random
import re
import ssl
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import urlsplit

import aiohttp

from totalorder.common.backoff import backoff_s
from totalorder.errors import Contradiction, Error, EventsLost, HistoryLost, SettingsError, WireError
from totalorder.relay.core.errors import AccessDenied, RelayUnavailable
from totalorder.relay.core.frames import (
    PART_PREFIX,
    ErrorFrame,
    EventsFrame,
    Frame,
    LiveFrame,
    ReadRequest,
    StartFrame,
    decode_frame,
    encode,
)
from totalorder.relay.core.spans import Entry
from totalorder.subscriber import Position
from totalorder.subscriber.live_position import AnyPosition, parse_position, with_witness, witness_of
from totalorder.subscriber.witness import Witness, without_witness

MAX_LAG_S = 5
"""A client that has a choice leaves a relay that reports this much lag."""
GATEWAY_ERRORS = (502, 503, 504)
"""The statuses of a proxy that cannot reach a relay."""

_LOG = logging.getLogger("totalorder.relay")
_CONNECT_S = 5.0
_START_S = 35.0
_FIRST_CONNECTION_S = 3.0
_SILENT_HEARTBEATS = 2.5
_MAX_FRAME_BYTES = 256 * 2**20
_SCHEMES = {"ws": "ws", "http": "ws", "wss": "wss", "https": "wss"}
_ERRORS: dict[str, type[Error]] = {
    "unauthorized": AccessDenied,
    "forbidden": AccessDenied,
    "position_expired": EventsLost,
    "contradiction": Contradiction,
}
_ADVISED_START = re.compile(r"\(--start (\S+)\)")


class WrongOrder(SettingsError):
    """The relay serves another domain, or another incarnation of it, than the position belongs to."""


class Update(NamedTuple):
    """The entries that follow the previous update, up to `position`. Each connection starts with an empty one."""

    position: AnyPosition
    entries: Sequence[Entry]
    relay: str
    where: str | None
    """The filter that the relay applies, including that of the token."""
    heartbeat_s: float
    lag_s: float = 0
    positions: Sequence[AnyPosition] = ()
    """The position of each entry, if the connection is live."""
    is_live: bool = False
    """Whether the relay delivers before the stamps."""


@dataclass(frozen=True, kw_only=True)
class Connector:
    """How to reach the relays. `token` is called for each connection."""

    relays: Sequence[str]
    token: Callable[[], Awaitable[str | None]]
    tls: ssl.SSLContext | None = None
    outage_timeout_s: float = 60.0


class _Retry(Exception):
    """This connection is over, and another may work."""


def explain_response(status: int, headers: Mapping[str, str] | None) -> tuple[str, str]:
    """Return the problem and the remedy for an HTTP response in place of a WebSocket."""
    server = (headers or {}).get("Server")
    response = f"HTTP {status}" + (f" from {printable(server[:80])}" if server else "")
    if status in GATEWAY_ERRORS:
        return f"a proxy responded with {response}", "Check that the relay is running, and that the proxy can reach it"
    return (
        f"the connection was not upgraded to a WebSocket ({response})",
        "Check the address. A proxy in front of the relay must forward the Upgrade and Connection headers",
    )


def endpoint(relay: str, path: str = "/v1/stream") -> str:
    """Return the WebSocket URL for a relay's address, or raise SettingsError."""
    try:
        parts = urlsplit(relay)
        if parts.scheme in _SCHEMES and parts.hostname and parts.port != 0 and not parts.query and not parts.username:
            return f"{_SCHEMES[parts.scheme]}://{parts.netloc}{parts.path.rstrip('/')}{path}"
    except ValueError, TypeError, AttributeError:
        pass
    raise SettingsError(f"Invalid relay address: {relay!r}", remedy="Use a URL such as ws://127.0.0.1:8470")


async def follow(
    connector: Connector, topics: Sequence[str] | None, where: str | None, start: str, *, live: bool = False
) -> AsyncGenerator[Update]:
    """Yield updates for ever. The first has no entries and gives the position at which reading starts.

    The relays are tried in turn, from a random one. A refusal is raised only when every relay has been tried, so
    that one misconfigured relay does not stop a client.

    Raises:
        RelayUnavailable: No relay served the client for `outage_timeout_s`, or for 3 s at the start.
        AccessDenied: The token is invalid or does not allow the request.
        EventsLost: The position has expired.
        Contradiction: The events before a live position are not those of the order.
        HistoryLost: Kafka was restored, and the position is from after the backup.
        SettingsError: The request is invalid.
    """
    relays = random.sample(list(connector.relays), len(connector.relays))
    timeout_s = min(_FIRST_CONNECTION_S, connector.outage_timeout_s)
    failures, failing_since = 0, time.monotonic()
    refusal: Error | None = None
    async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as http:
        while True:
            token = await connector.token()
            request = ReadRequest(None if topics is None else list(topics), where, start, token, parts=True, live=live)
            remedy = "Check the addresses, and that `totalorder relay` is running"
            # A slow link may need longer for a part of a frame, so each failed round doubles the timeout.
            timeout_factor = 2 ** min(failures // len(relays), 3)
            served = -1
            try:
                async with aclosing(_connection(http, connector, relays[0], request, timeout_factor)) as updates:
                    async for update in updates:
                        start, timeout_s, served = update.position.bookmark, connector.outage_timeout_s, served + 1
                        yield update
            except aiohttp.WSServerHandshakeError as error:
                problem, remedy = explain_response(error.status, error.headers)
            except (_Retry, WireError, aiohttp.ClientError, OSError) as error:
                problem = "no response" if isinstance(error, TimeoutError) else str(error)
            except Error as error:
                problem, refusal, served = error.what, error, 0
            if served > 0:
                failures, failing_since, refusal = 0, time.monotonic(), None
                _LOG.info("Leaving the relay %s: %s", relays[0], problem)
            else:
                failures += 1
            if failures >= len(relays):
                if refusal is not None:
                    raise refusal
                if time.monotonic() - failing_since >= timeout_s:
                    raise RelayUnavailable(
                        f"No relay is available after {timeout_s:g} s: {relays[0]}: {problem}",
                        remedy=remedy,
                    )
            relays.append(relays.pop(0))
            await asyncio.sleep(random.uniform(0.5, 1) * backoff_s(failures // len(relays) + 1, 0.05, 2.0))


async def _connection(
    http: aiohttp.ClientSession, connector: Connector, relay: str, request: ReadRequest, timeout_factor: int
) -> AsyncGenerator[Update]:
    async with asyncio.timeout(_CONNECT_S):
        ws = await http.ws_connect(
            endpoint(relay),
            ssl=connector.tls or True,
            max_msg_size=_MAX_FRAME_BYTES,
            timeout=aiohttp.ClientWSTimeout(ws_close=0.2),
        )
    try:
        await ws.send_frame(encode(request), aiohttp.WSMsgType.TEXT)
        start = await _receive_start(ws, request)
        try:
            position = parse_position(start.position) if request.live else Position.parse(start.position)
        except SettingsError:
            raise _Retry("the first frame has an invalid position") from None
        if "/" in request.start:
            position = with_witness(position, witness_of(parse_position(request.start)))
        update = Update(position, (), relay, start.where, start.heartbeat_s, is_live=start.live)
        yield update
        connected_at = time.monotonic()
        while True:
            frame = await _receive(ws, (start.heartbeat_s * _SILENT_HEARTBEATS + 1) * timeout_factor)
            yield (update := _following(update, frame, is_live=request.live))
            # When all relays lag, the client stays at each for a heartbeat, so that it does not spin.
            has_stayed = time.monotonic() - connected_at >= start.heartbeat_s
            if update.lag_s >= MAX_LAG_S and len(connector.relays) > 1 and has_stayed:
                raise _Retry(f"it lags by {update.lag_s:g} s")
    finally:
        await ws.close()


async def _receive_start(ws: aiohttp.ClientWebSocketResponse, request: ReadRequest) -> StartFrame:
    plain = without_witness(request.start)
    start = await _receive(ws, _START_S)
    if not isinstance(start, StartFrame) or (
        "/" in plain and plain != without_witness(start.resolved_from or start.position)
    ):
        raise _Retry("the first frame does not confirm the requested start")
    return start


def _following(last: Update, frame: Frame, *, is_live: bool) -> Update:
    """Return a frame's update, or raise unless the frame starts where the last update has ended."""
    at = last.position
    if is_live and isinstance(frame, LiveFrame) and frame.after == str(at):
        entries, positions, through = frame.decode(at)
        through = with_witness(through, Witness.parse(frame.witness) or witness_of(at))
        return last._replace(position=through, entries=entries, lag_s=frame.lag_s, positions=positions)
    if not is_live and isinstance(frame, EventsFrame) and isinstance(at, Position) and frame.after == at.g:
        through = with_witness(at.at(frame.through), Witness.parse(frame.witness) or witness_of(at))
        return last._replace(position=through, entries=frame.entries(), lag_s=frame.lag_s)
    raise _Retry(f"a frame does not follow {at}")


async def _receive_text(ws: aiohttp.ClientWebSocketResponse, timeout_s: float) -> str:
    """Return the next frame's text. The timeout applies to each of its parts."""
    parts: list[str] = []
    size = 0
    while (message := await ws.receive(timeout_s)).type is aiohttp.WSMsgType.TEXT:
        parts.append(message.data.removeprefix(PART_PREFIX))
        if not message.data.startswith(PART_PREFIX):
            return "".join(parts)
        if (size := size + len(message.data)) > _MAX_FRAME_BYTES:
            raise _Retry("a frame is too large")
    if ws.close_code == aiohttp.WSCloseCode.MESSAGE_TOO_BIG:
        raise SettingsError("The request is too large for the relay", remedy="Name fewer topics")
    raise _Retry("the connection was closed")


async def _receive(ws: aiohttp.ClientWebSocketResponse, timeout_s: float) -> Frame:
    frame = decode_frame(await _receive_text(ws, timeout_s))
    if isinstance(frame, ErrorFrame):
        what, remedy = printable(frame.message), printable(frame.remedy)
        if frame.retry:
            raise _Retry(what)
        if frame.code == "history_lost":
            start = found[1] if (found := _ADVISED_START.search(remedy)) else None
            raise HistoryLost(what, remedy=remedy, start=parse_position(start) if start and "/" in start else start)
        kind = WrongOrder if frame.code == "wrong_order" else _ERRORS.get(frame.code, SettingsError)
        raise kind(what, remedy=remedy)
    return frame


def printable(text: str) -> str:
    """Return a relay's message without control characters, which could write to a terminal."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text[:2_000])
