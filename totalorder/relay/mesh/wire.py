"""The frames on a link: a length of four bytes, big-endian, then one MessagePack value.

Each end first sends a `Hello`. After that only the end that opened the link sends, one overlay message in each frame.
"""

import asyncio
import time
from collections.abc import Callable

import msgspec

from totalorder.errors import WireError
from totalorder.relay.core.errors import quoted
from totalorder.relay.core.spans import WHOLE_DOMAIN
from totalorder.relay.overlay.messages import Data, LiveData, Message, Peer, Want
from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.sequencer.wire.names import valid_topic

VERSION = 1
MAX_HELLO_BYTES = 4 * 1024
MAX_MESSAGE_BYTES = 64 * 1024 * 1024

_PROGRESS_S = 0.1


class _Versioned(msgspec.Struct, frozen=True):
    version: int


class Hello(_Versioned, frozen=True):
    """Introduces a relay. `order` is the domain's name and the id of its stamps topic."""

    order: str
    peer: Peer


_ENCODER = msgspec.msgpack.Encoder()
_VERSIONS = msgspec.msgpack.Decoder(_Versioned)
_HELLOS = msgspec.msgpack.Decoder(Hello)
_MESSAGES: "msgspec.msgpack.Decoder[Message]" = msgspec.msgpack.Decoder(Message)


def encode(value: Hello | Message) -> bytes:
    """Returns the frame for a value.

    Raises:
        WireError: The value is too large, or has a string that is not valid Unicode.
    """
    try:
        body = _ENCODER.encode(value)
    except UnicodeError as error:
        raise WireError(f"Cannot encode a message: {error}") from None
    _check_size(len(body), MAX_MESSAGE_BYTES)
    return len(body).to_bytes(4, "big") + body


async def read_frame(reader: asyncio.StreamReader, limit: int, on_progress: Callable[[], None] = lambda: None) -> bytes:
    """Returns the body of the next frame. A frame above the limit is refused before its body is read.

    While a frame arrives slowly, `on_progress` is called up to ten times a second.
    """
    size = int.from_bytes(await reader.readexactly(4), "big")
    _check_size(size, limit)
    parts: list[bytes] = []
    reported_at = time.monotonic()
    while size:
        parts.append(await reader.read(size))
        if not parts[-1]:
            raise EOFError
        size -= len(parts[-1])
        if size and time.monotonic() - reported_at >= _PROGRESS_S:
            reported_at = time.monotonic()
            on_progress()
    return b"".join(parts)


def decode_hello(body: bytes, order: str) -> Peer:
    """Returns the relay that a `Hello` introduces.

    Raises:
        WireError: The frame is malformed, or the relay has another protocol version or serves another order.
    """
    if (version := _decode(_VERSIONS, body).version) != VERSION:
        raise WireError(
            f"Unsupported protocol version: it has {version}, and this relay has {VERSION}",
            remedy="Upgrade the older relay",
        )
    hello = _decode(_HELLOS, body)
    if hello.order != order:
        raise WireError(
            f"Different domain: it serves {quoted(hello.order, 200)}, and this relay serves {order!r}",
            remedy="Check --join and --domain. If the domain was recreated, restart the older relay",
        )
    return hello.peer


def decode_message(body: bytes) -> Message:
    """Returns the message in a frame.

    Raises:
        WireError: The frame is malformed.
    """
    message = _decode(_MESSAGES, body)
    tree = message.tree if isinstance(message, Want) else None
    if isinstance(message, Data | LiveData):
        tree, g = message.span.tree, message.span.through if isinstance(message, Data) else message.span.base
        if not (message.span.is_well_formed() and g <= MAX_COUNT):
            raise WireError("Malformed frame: a span is unsorted, out of range or has events of another tree")
    if tree not in (None, WHOLE_DOMAIN) and not valid_topic(tree):
        raise WireError(f"Malformed frame: invalid tree name {quoted(str(tree))}")
    return message


def _decode[T](decoder: "msgspec.msgpack.Decoder[T]", body: bytes) -> T:
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise WireError(f"Malformed frame: {quoted(str(error), 120)}") from None


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise WireError(f"Frame too large: {size:,} bytes, and the limit is {limit:,}")
