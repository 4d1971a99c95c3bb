"""A connected client: its cursor, and its socket in one of the wire formats.

aiohttp performs the handshakes and reads the sockets. Frames are written directly to the transport, because aiohttp's
send methods are coroutines that build the frame again for each client and wait for slow clients.
"""

import asyncio
import struct
from collections.abc import Callable
from enum import IntEnum

from totalorder.relay.core.errors import Refusal
from totalorder.relay.core.views import View

SOCKET_BYTES = 64 * 1024
"""Nothing more is written to a client while its transport holds this much."""


class WireFormat(IntEnum):
    """How frames are wrapped for a socket."""

    WEBSOCKET = 0
    SSE_CHUNKED = 1
    SSE_PLAIN = 2
    """For HTTP/1.0, which some proxies use and which has no chunked encoding."""

    def wrap(self, payload: bytes) -> bytes:
        """Return a payload as one WebSocket text frame (RFC 6455, section 5.2), one HTTP chunk, or unchanged."""
        size = len(payload)
        if self is WireFormat.SSE_PLAIN:
            return payload
        if self is WireFormat.SSE_CHUNKED:
            return b"%x\r\n%b\r\n" % (size, payload)
        if size < 126:
            return struct.pack("!BB", 0x81, size) + payload
        if size < 65536:
            return struct.pack("!BBH", 0x81, 126, size) + payload
        return struct.pack("!BBQ", 0x81, 127, size) + payload


class Session:
    """One client's place in a view.

    Attributes:
        cursor: All events of the view up to here were written.
        sent: The `through` of the last frame. It trails the cursor while no event matches.
        expires_at: When the token expires, in seconds since 1970.
        on_end: Called once if the relay ends the session.
    """

    __slots__ = (
        "caught_up",
        "cursor",
        "expires_at",
        "format",
        "on_end",
        "sent",
        "transport",
        "view",
        "written_at",
    )

    def __init__(
        self,
        view: View,
        cursor: int,
        transport: asyncio.WriteTransport,
        wire_format: WireFormat,
        *,
        expires_at: float,
        on_end: Callable[[Refusal], None],
    ) -> None:
        self.view, self.cursor, self.sent = view, cursor, cursor
        self.transport, self.format = transport, wire_format
        self.expires_at, self.on_end = expires_at, on_end
        self.written_at = 0.0
        self.caught_up = False

    @property
    def writable(self) -> bool:
        """Whether the socket is open and has room for another frame."""
        return not self.transport.is_closing() and self.transport.get_write_buffer_size() < SOCKET_BYTES
