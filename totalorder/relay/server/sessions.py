"""A connected client: its cursor, and its socket in one of the wire formats.

aiohttp performs the handshakes and reads the sockets. Frames are written directly to the transport, because aiohttp's
send methods are coroutines that build the frame again for each client and wait for slow clients.
"""

import asyncio
import logging
import socket
import struct
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field
from enum import IntEnum

from totalorder.relay.core.errors import Refusal
from totalorder.relay.core.frames import PART_BYTES, split_frame
from totalorder.relay.core.lanes import Lead
from totalorder.relay.core.views import View

SOCKET_BYTES = 64 * 1024
"""Nothing more is written to a client while its transport holds this much."""

CLOSED_SOCKET = (OSError, AttributeError, ValueError)
"""The errors of a closed transport's socket. TLS has none left, and uvloop's has a negative file descriptor."""

_LOG = logging.getLogger("totalorder.relay")
_BYTES_ACKED = slice(120, 128)  # tcpi_bytes_acked in Linux's struct tcp_info


class WireFormat(IntEnum):
    """How frames are wrapped for a socket."""

    WEBSOCKET = 0
    SSE_CHUNKED = 1
    SSE_PLAIN = 2
    """For HTTP/1.0, which some proxies use and which has no chunked encoding."""
    WEBSOCKET_PARTS = 3
    """Large frames are split, because a browser reports nothing of a message until all of it has arrived."""

    @property
    def is_websocket(self) -> bool:
        """Whether this is a format of the WebSocket endpoint."""
        return self is WireFormat.WEBSOCKET or self is WireFormat.WEBSOCKET_PARTS

    def wrap(self, payload: bytes) -> bytes:
        """Return a payload as WebSocket text frames (RFC 6455, section 5.2), one HTTP chunk, or unchanged."""
        size = len(payload)
        if self is WireFormat.SSE_PLAIN:
            return payload
        if self is WireFormat.SSE_CHUNKED:
            return b"%x\r\n%b\r\n" % (size, payload)
        if self is WireFormat.WEBSOCKET_PARTS and size > PART_BYTES:
            return b"".join(map(WireFormat.WEBSOCKET.wrap, split_frame(payload)))
        if size < 126:
            return struct.pack("!BB", 0x81, size) + payload
        if size < 65536:
            return struct.pack("!BBH", 0x81, 126, size) + payload
        return struct.pack("!BBQ", 0x81, 127, size) + payload


@dataclass(eq=False, slots=True)
class Session:
    """One client's place in a view.

    Attributes:
        cursor: All events of the view up to here were written.
        sent: The `through` of the last frame. It trails the cursor while no event matches.
        lead: The events that a live client has received beyond the cursor.
        position: The `through` of a live client's last frame.
        is_ending: Whether the session is about to be refused or has failed, and must receive nothing more.
        expires_at: When the token expires, in seconds since 1970.
        on_end: Called once if the relay ends the session.
    """

    view: View
    cursor: int
    transport: asyncio.WriteTransport
    format: WireFormat
    _: KW_ONLY
    expires_at: float
    on_end: Callable[[Refusal], None]
    lead: Lead | None = None
    position: str = ""
    sent: int = field(init=False)
    written_at: float = 0.0
    caught_up: bool = False
    is_ending: bool = False

    def __post_init__(self) -> None:
        self.sent = self.cursor

    @property
    def writable(self) -> bool:
        """Whether the socket is open and has room for another frame."""
        try:
            is_open = not (self.is_ending or self.transport.is_closing())
            return is_open and self.transport.get_write_buffer_size() < SOCKET_BYTES
        except Exception as error:
            abort_sessions([self], error)
            return False


def abort_sessions(sessions: Iterable[Session], error: Exception) -> None:
    """Disconnect the clients that an unexpected error affects. Each resumes after the last frame that it received.

    Their handlers remove the sessions in a later turn of the event loop, so the caller may continue to iterate.
    """
    affected = [session for session in sessions if not session.is_ending]
    if affected:
        _LOG.error("Unexpected error in a session; disconnected clients: %d", len(affected), exc_info=error)
    for session in affected:
        session.is_ending = True
        session.transport.abort()


def send_progress(transport: asyncio.WriteTransport) -> tuple[int, bytes]:
    """Return a value that changes when the other end accepts data, or when more is written.

    The write buffer alone is not enough. The kernel and TLS take from it in steps that last minutes on a slow link.
    """
    acknowledged = b""
    if sys.platform == "linux":
        with suppress(*CLOSED_SOCKET):
            info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.stop)
            acknowledged = info[_BYTES_ACKED]
    return 0 if transport.is_closing() else transport.get_write_buffer_size(), acknowledged
