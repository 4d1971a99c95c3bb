"""The connections between relays.

A relay sends only on links that it has opened, and receives only on links that it has accepted. So two relays that
connect to each other at the same moment need no rule about which connection stays.
"""

import asyncio
import logging
import os
import socket
import ssl
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any

from totalorder.common.user_input import format_address
from totalorder.errors import Error, SettingsError, WireError
from totalorder.relay.mesh import wire
from totalorder.relay.mesh.settings import split_address
from totalorder.relay.mesh.tls import TlsContexts, describe
from totalorder.relay.overlay.messages import Message
from totalorder.relay.overlay.node import OverlayNode
from totalorder.relay.server.sessions import send_progress
from totalorder.relay.server.settings import is_loopback

WINDOW_BYTES = 64 * 1024
"""A link that has this much queued takes no more spans."""
MAX_QUEUED_BYTES = wire.MAX_MESSAGE_BYTES + 4 * 1024 * 1024
MAX_HANDSHAKES = 128
"""The most accepted connections that have not yet sent a valid `Hello`. The oldest is closed first."""
MAX_ACCEPTED = 4096
HANDSHAKE_S = 10.0
WRITE_S = 15.0
IDLE_S = 60.0

_LOG = logging.getLogger("totalorder.relay.mesh")
_PROBLEM_S = 60.0
_PROBLEMS = 20
_FAILURES = (OSError, EOFError, Error)


@dataclass(slots=True)
class _Outbound:
    task: "asyncio.Task[None]" = field(init=False)
    frames: list[bytes] = field(default_factory=list)
    queued: int = 0
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    blocked: bool = False
    written_at: float = field(default_factory=time.monotonic)
    """When the link last made progress, or changed from empty to busy."""
    transport: asyncio.WriteTransport | None = None
    progress: object = None


def bind(host: str, port: int) -> socket.socket:
    """Returns a listening socket.

    Raises:
        SettingsError: The address cannot be used.
    """
    try:
        family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        listener = socket.create_server(address, family=family, backlog=1024)
    except OSError as error:
        raise SettingsError(
            f"Cannot listen for peers on {format_address((host, port))}: {_reason(error)}",
            remedy="Choose another address with --peer-listen",
        ) from None
    listener.setblocking(False)
    return listener


class Links:
    """All links of one relay. It takes over `listener`, and opens a link when it first sends to an address.

    It passes valid messages and changes of links to `node`, but never from within `send` or `has_room`.
    """

    def __init__(self, listener: socket.socket, node: OverlayNode, order: str, tls: TlsContexts | None) -> None:
        self._listener, self._node, self._order, self._tls = listener, node, order, tls
        self.on_message: Callable[[Message], None] = lambda _: None
        """Sees each received message before the node does."""
        self._hello = wire.encode(wire.Hello(wire.VERSION, order, node.me))
        self._outbound: dict[str, _Outbound] = {}
        self._accepted: dict[asyncio.Task[None], float] = {}  # when each last received data
        self._handshakes: dict[asyncio.Task[None], None] = {}
        self._problems: dict[str, tuple[float, str]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False
        self._spawn(self._accept())

    @property
    def problems(self) -> list[str]:
        """Why links have been refused or could not be opened in the last minute."""
        return [text for _, text in self._problems.values()]

    def send(self, address: str, message: Message) -> None:
        """Queues a message."""
        if self._closed:
            return
        try:
            frame = wire.encode(message)
        except WireError as error:
            self._warn(address, f"Cannot send to relay {address}: {error}")
            return
        link = self._outbound.get(address)
        if link is None:
            link = self._outbound[address] = _Outbound()
            link.task = self._spawn(self._run_outbound(address, link))
        if link.queued + len(frame) <= MAX_QUEUED_BYTES:
            if not link.queued:
                link.written_at = time.monotonic()
            link.frames.append(frame)
            link.queued += len(frame)
            link.wake.set()

    def has_room(self, address: str) -> bool:
        """Returns whether a link can take another span."""
        link = self._outbound.get(address)
        if link is None or link.queued < WINDOW_BYTES:
            return True
        link.blocked = True
        return False

    def tick(self, now: float) -> None:
        """Closes the links that are idle or accept no data."""
        for address, link in list(self._outbound.items()):
            if link.queued and link.transport and (progress := send_progress(link.transport)) != link.progress:
                link.progress, link.written_at = progress, now
            if now - link.written_at > (WRITE_S if link.queued else IDLE_S):
                del self._outbound[address]
                link.task.cancel()
                if link.queued:
                    self._node.link_down(address, time.monotonic())
        for task, received_at in self._accepted.items():
            if now - received_at > 2 * IDLE_S:
                task.cancel()
        self._problems = {key: problem for key, problem in self._problems.items() if now - problem[0] < _PROBLEM_S}

    async def close(self) -> None:
        """Closes all links, which tells the other relays at once that this one has stopped."""
        self._closed = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._listener.close()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        return task

    def _finished(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        self._accepted.pop(task, None)
        self._handshakes.pop(task, None)
        if not task.cancelled() and task.exception() is not None:
            _LOG.error("Unexpected error on a link between relays", exc_info=task.exception())

    def _warn(self, key: str, text: str) -> None:
        """Logs one problem a minute for each address, and a limited number in all."""
        if key not in self._problems and len(self._problems) < _PROBLEMS:
            self._problems[key] = time.monotonic(), text
            _LOG.warning("%s", text)

    async def _run_outbound(self, address: str, link: _Outbound) -> None:
        writer = pump = None
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                reader, writer = await self._connect(address)
                writer.write(self._hello)
                peer = wire.decode_hello(await wire.read_frame(reader, wire.MAX_HELLO_BYTES), self._order)
            if peer != self._node.me:  # --join may name this relay in another spelling
                self._problems.pop(address, None)
                link.transport = writer.transport
                pump = self._spawn(self._pump(address, link, writer))
                await reader.read(1)  # returns when the other end closes
        except _FAILURES as error:
            if pump is None:
                self._warn(address, f"Cannot connect to relay {address}: {self._explain(error)}")
        finally:
            if pump is not None:
                pump.cancel()
            if writer is not None:
                writer.transport.abort()
            if self._outbound.get(address) is link and not self._closed:
                del self._outbound[address]
                self._node.link_down(address, time.monotonic())

    async def _connect(self, address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        host, port = split_address("a relay", address)
        if self._tls is None and not is_loopback(host):
            raise SettingsError("Mutual TLS is required beyond loopback", remedy="Add --peer-cert and --peer-ca")
        reader, writer = await asyncio.open_connection(host, port, ssl=self._tls and self._tls.client)
        if hasattr(socket, "TCP_USER_TIMEOUT") and not writer.is_closing():
            # Otherwise a link that was cut off retransmits for minutes, at ever longer intervals.
            sock = writer.get_extra_info("socket")
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(WRITE_S * 1000))
        return reader, writer

    async def _pump(self, address: str, link: _Outbound, writer: asyncio.StreamWriter) -> None:
        """Writes all frames that one turn of the event loop has queued in one call."""
        while await link.wake.wait() and not writer.is_closing():
            link.wake.clear()
            data, link.frames = b"".join(link.frames), []
            try:
                writer.write(data)
                await writer.drain()
            except OSError:
                return  # the link's own task sees the same error
            link.queued, link.written_at = link.queued - len(data), time.monotonic()
            if link.blocked and link.queued < WINDOW_BYTES:
                link.blocked = False
                self._node.link_drained(address, time.monotonic())
                await asyncio.sleep(0)  # a child that catches up must not monopolise the loop

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                sock, (host, *_) = await loop.sock_accept(self._listener)
            except OSError as error:
                self._warn("accept", f"Cannot accept links from relays: {_reason(error)}")
                await asyncio.sleep(0.1)
                continue
            if len(self._accepted) >= MAX_ACCEPTED:
                self._warn(host, f"Refused a link from {host}: This relay already has {MAX_ACCEPTED:,} links")
                sock.close()
                continue
            if len(self._handshakes) >= MAX_HANDSHAKES:
                oldest = next(iter(self._handshakes))
                del self._handshakes[oldest]
                oldest.cancel()
            self._handshakes[self._spawn(self._run_inbound(sock, host))] = None
            await asyncio.sleep(0)  # the task now owns the socket

    async def _run_inbound(self, sock: socket.socket, origin: str) -> None:
        loop, task, reader = asyncio.get_running_loop(), asyncio.current_task(), asyncio.StreamReader()
        assert task is not None
        transport = None
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                transport, _ = await loop.connect_accepted_socket(
                    lambda: asyncio.StreamReaderProtocol(reader), sock, ssl=self._tls and self._tls.server
                )
                if not transport.is_closing():
                    transport.write(self._hello)
                peer = wire.decode_hello(await wire.read_frame(reader, wire.MAX_HELLO_BYTES), self._order)
            self._handshakes.pop(task, None)
            origin = f"relay {peer.address}"

            def on_progress() -> None:
                self._accepted[task] = time.monotonic()
                self._node.receiving(peer, time.monotonic())

            while True:
                self._accepted[task] = time.monotonic()
                body = await wire.read_frame(reader, wire.MAX_MESSAGE_BYTES, on_progress)
                message = wire.decode_message(body)
                self.on_message(message)
                self._node.receive(peer, message, time.monotonic())
        except (WireError, ssl.SSLError) as error:
            self._warn(f"{origin} {type(error)}", f"Refused a link from {origin}: {self._explain(error)}")
        except _FAILURES:
            pass  # the other relay has stopped, or this was a health check
        finally:
            if transport is not None:
                transport.abort()

    def _explain(self, error: Exception) -> str:
        same_tls = "Check that it is a relay's peer port, and that both relays have certificates under one --peer-ca"
        if isinstance(error, Error):
            return str(error)
        if isinstance(error, ssl.SSLError):
            return f"TLS failed: {describe(error)}. {same_tls}"
        if isinstance(error, TimeoutError):
            return f"No response within {HANDSHAKE_S:g} s"
        if isinstance(error, EOFError | ConnectionResetError | BrokenPipeError):
            return f"It closed the connection. {same_tls}"
        assert isinstance(error, OSError)
        return _reason(error)


def _reason(error: OSError) -> str:
    return os.strerror(error.errno) if error.errno and error.errno > 0 else str(error.strerror or error)
