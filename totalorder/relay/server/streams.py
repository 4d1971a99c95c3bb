"""The two streaming endpoints: WebSocket and server-sent events."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from typing import NamedTuple

from aiohttp import HttpVersion11, WSCloseCode, WSMsgType, web

from totalorder.relay.core.errors import CODES, Refusal, quoted
from totalorder.relay.core.frames import (
    MAX_REQUEST_BYTES,
    ReadRequest,
    StartFrame,
    decode_request,
    encode,
    encode_error,
)
from totalorder.relay.core.lanes import Lead
from totalorder.relay.core.views import View
from totalorder.relay.server.admission import Admission
from totalorder.relay.server.fanout import Fanout
from totalorder.relay.server.sessions import CLOSED_SOCKET, SOCKET_BYTES, Session, WireFormat
from totalorder.relay.server.settings import RelaySettings
from totalorder.relay.server.trees import TreeTable
from totalorder.relay.tokens import Permissions
from totalorder.subscriber import LivePosition, Position
from totalorder.subscriber.live_position import witness_of
from totalorder.subscriber.witness import bookmark_of

Authorize = Callable[[web.Request, str | None], Permissions]

_CLOSE_S = 2.0
_TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""Pythons that are built for old Linux systems, such as conda's, lack the name."""
_SSE_HEADERS = {"Content-Type": "text/event-stream", "Cache-Control": "no-store", "X-Accel-Buffering": "no"}
_SSE_PARAMETERS = ("topic", "where", "start", "live", "bookmarks", "lastEventId", "r")
"""The EventSource polyfills add the last two. `r` is a random number that defeats caches."""
STOPPING = Refusal("stopping", "The relay is stopping", remedy="Resume at another relay")


class _Admitted(NamedTuple):
    view: View
    cursor: int
    lead: Lead | None
    expires_at: float
    start_frame: StartFrame


class Streams:
    """Handles a streaming request from its handshake to its end."""

    def __init__(
        self,
        settings: RelaySettings,
        origin: Position,
        *,
        authorize: Authorize,
        admission: Admission,
        trees: TreeTable,
        fanout: Fanout,
    ) -> None:
        self.stopping = False
        self._settings, self._origin, self._authorize = settings, origin, authorize
        self._admission, self._trees, self._fanout = admission, trees, fanout
        self._clients = 0

    async def websocket(self, request: web.Request) -> web.StreamResponse:
        """Serve `GET /v1/stream`. Refusals follow the handshake, because a browser cannot read an HTTP error here."""
        ws = web.WebSocketResponse(compress=False, max_msg_size=MAX_REQUEST_BYTES, timeout=_CLOSE_S)
        if not ws.can_prepare(request):
            if "Sec-WebSocket-Version" in request.headers:
                raise Refusal(
                    "bad_request",
                    "Incomplete WebSocket handshake",
                    remedy="If a proxy is in front of the relay, make it forward the Upgrade and Connection headers",
                )
            raise Refusal("bad_request", "This path needs a WebSocket", remedy="Use /v1/events for plain HTTP")
        check_parameters(request, ())
        try:
            await ws.prepare(request)
        except ConnectionError:  # The client gave up while it waited. aiohttp cannot close `ws` in this state.
            return web.Response()
        try:
            with self._counted():
                read = await self._receive_request(ws)
                if read is None:
                    return ws
                async with self._admitted(request, read) as admitted:
                    await ws.send_frame(encode(admitted.start_frame), WSMsgType.TEXT)
                    wire_format = WireFormat.WEBSOCKET_PARTS if read.parts else WireFormat.WEBSOCKET
                    async with self._session(request, admitted, wire_format):
                        if (await ws.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
                            raise Refusal(
                                "bad_request", "Unexpected second message", remedy="Reconnect to change the request"
                            )
        except Refusal as refusal:
            self._fanout.counters[f"refused.{refusal.code}"] += 1
            async with _closing(request):
                await ws.send_frame(encode_error(refusal), WSMsgType.TEXT)
                retry = CODES[refusal.code].retry
                await ws.close(code=WSCloseCode.TRY_AGAIN_LATER if retry else WSCloseCode.POLICY_VIOLATION)
        except ConnectionError:
            pass
        return ws

    async def _receive_request(self, ws: web.WebSocketResponse) -> ReadRequest | None:
        try:
            async with asyncio.timeout(self._settings.request_timeout_s):
                message = await ws.receive()
        except TimeoutError:
            raise Refusal("busy", f"No request arrived within {self._settings.request_timeout_s:g} s") from None
        return decode_request(message.data) if message.type in (WSMsgType.TEXT, WSMsgType.BINARY) else None

    async def server_sent_events(self, request: web.Request) -> web.StreamResponse:
        """Serve `GET /v1/events`."""
        check_parameters(request, _SSE_PARAMETERS, repeatable="topic")
        query = request.query
        start = request.headers.get("Last-Event-ID") or query.get("lastEventId") or query.get("start", "now")
        live, bookmarks = _flag(request, "live"), _flag(request, "bookmarks")
        read = ReadRequest(query.getall("topic", None), query.get("where"), start, live=live)
        response = web.StreamResponse(headers=_SSE_HEADERS)
        response.force_close()
        try:
            with self._counted():
                async with self._admitted(request, read, bookmarks=bookmarks) as admitted:
                    frame = admitted.start_frame
                    witness = witness_of(self._origin.at(admitted.cursor)) if bookmarks else None
                    start_id = bookmark_of(frame.position, witness).encode()
                    await response.prepare(request)
                    await response.write(b"retry: 1000\nevent: start\nid: %b\ndata: %b\n\n" % (start_id, encode(frame)))
                    chunked = request.version >= HttpVersion11
                    wire_format = WireFormat.SSE_CHUNKED if chunked else WireFormat.SSE_PLAIN
                    async with self._session(request, admitted, wire_format):
                        await asyncio.get_running_loop().create_future()
        except Refusal as refusal:
            # An EventSource gives up after an HTTP error, but reconnects after a stream that ends.
            reconnects = CODES[refusal.code].retry and "text/event-stream" in request.headers.get("Accept", "")
            if not response.prepared and not reconnects:
                raise
            self._fanout.counters[f"refused.{refusal.code}"] += 1
            async with _closing(request):
                await response.prepare(request)
                await response.write_eof(b"retry: 1000\nevent: refused\ndata: %b\n\n" % encode_error(refusal))
        except ConnectionError:
            pass
        return response

    @contextmanager
    def _counted(self) -> Iterator[None]:
        if self._clients >= self._settings.max_clients:
            raise Refusal(
                "busy", f"Too many clients: the limit is {self._settings.max_clients}", remedy="Try another relay"
            )
        self._clients += 1
        try:
            yield
        finally:
            self._clients -= 1

    @asynccontextmanager
    async def _admitted(
        self, request: web.Request, read: ReadRequest, *, bookmarks: bool = False
    ) -> AsyncIterator[_Admitted]:
        permissions = self._authorize(request, read.token)
        view, where = self._admission.view(read, permissions)
        view = replace(view, bookmarks=bookmarks)
        start = self._admission.parse_start(read.start)
        self._trees.acquire(view.trees)
        try:
            cursor, lead = await self._admission.cursor(view, start)
            position = str(self._origin.at(cursor)) if lead is None else lead.position
            resolved_from = read.start if isinstance(start, LivePosition) and lead is None else None
            is_live = view.live and self._settings.live
            frame = StartFrame(position, where, self._settings.heartbeat_s, resolved_from, is_live)
            yield _Admitted(view, cursor, lead, permissions.expires_at, frame)
        finally:
            self._trees.release(view.trees)

    @asynccontextmanager
    async def _session(self, request: web.Request, admitted: _Admitted, wire: WireFormat) -> AsyncIterator[None]:
        """Serve a session during the block. If the relay ends the session, the block is interrupted by its Refusal."""
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError
        if self.stopping:
            raise Refusal(STOPPING.code, STOPPING.what, remedy=STOPPING.remedy)
        _limit_kernel_buffer(transport)
        refusals: list[Refusal] = []

        def end(refusal: Refusal) -> None:
            refusals.append(refusal)
            interrupt.reschedule(0)

        session = Session(
            admitted.view,
            admitted.cursor,
            transport,
            wire,
            expires_at=admitted.expires_at,
            on_end=end,
            lead=admitted.lead,
            position=admitted.start_frame.position,
        )
        try:
            async with asyncio.timeout(None) as interrupt:
                self._fanout.add(session)
                yield
        except TimeoutError:
            raise Refusal(refusals[0].code, refusals[0].what, remedy=refusals[0].remedy) from None
        finally:
            self._fanout.remove(session)
            if transport.get_write_buffer_size():  # A graceful close would wait for ever for a client that never reads.
                asyncio.get_running_loop().call_later(_CLOSE_S, transport.abort)


def _flag(request: web.Request, name: str) -> bool:
    if (value := request.query.get(name, "false")) not in ("true", "false"):
        raise Refusal("bad_request", f"Invalid {name}: {quoted(value)}", remedy=f"Use {name}=true or {name}=false")
    return value == "true"


def check_parameters(request: web.Request, allowed: tuple[str, ...], *, repeatable: str = "") -> None:
    """Refuse unknown and repeated query parameters. A misspelled `topic` or `where` would widen the request."""
    for name in request.query:
        if name in ("token", "access_token"):
            raise Refusal(
                "bad_request",
                "A token in the URL is not accepted, because URLs are logged",
                remedy="Use the Authorization header or the totalorder_token cookie",
            )
        if name not in allowed:
            remedy = f"Use {', '.join(allowed)}" if allowed else "Remove it"
            raise Refusal("bad_request", f"Unknown parameter: {quoted(name)}", remedy=remedy)
        if name != repeatable and len(request.query.getall(name)) > 1:
            raise Refusal("bad_request", f"Repeated parameter: {quoted(name)}")


@asynccontextmanager
async def _closing(request: web.Request) -> AsyncIterator[None]:
    """Limit the time for sending the error frame, so that a client that does not read cannot keep its socket."""
    if (transport := request.transport) is not None:
        asyncio.get_running_loop().call_later(_CLOSE_S, transport.abort)
    with suppress(ConnectionError):
        yield


def _limit_kernel_buffer(transport: asyncio.Transport) -> None:
    """Keep the kernel from holding megabytes of unsent data for a client that does not read."""
    with suppress(*CLOSED_SOCKET):
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, 4 * SOCKET_BYTES)
