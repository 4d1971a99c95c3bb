"""Version 1 of the JSON frames between a relay and its clients. docs/reference/relay-protocol.md specifies them."""

import base64
import re
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import Annotated, Literal

import msgspec

from totalorder.errors import SettingsError, WireError
from totalorder.relay.core.errors import CODES, Refusal
from totalorder.relay.core.lanes import LivePage
from totalorder.relay.core.spans import Entry, EventEntry, LossEntry
from totalorder.subscriber.live_position import AnyPosition, LivePosition, compare, confirmed_of, parse_position
from totalorder.subscriber.witness import Witness, bookmark_of

MAX_REQUEST_BYTES = 64 * 1024
MAX_VALUE_DEPTH = 64
"""A JSON value that is nested more deeply travels as text, so that it cannot exhaust a client's parser."""
PART_BYTES = 8 * 1024
"""The most bytes of a frame that one WebSocket message carries, for a client that has requested parts."""
PART_PREFIX = "+"

_CACHE_BYTES = 4 * 1024 * 1024
_STRING = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"')
_NOT_BRACKETS = bytes(set(range(256)) - set(b"[]{}"))
_LINE_BREAKS_TO_SPACES = bytes.maketrans(b"\r\n", b"  ")
_NULL = msgspec.Raw(b"null")

_Count = Annotated[int, msgspec.Meta(ge=0)]


class ReadRequest(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The only message that a WebSocket client sends. Without `topics` it requests all topics of the domain."""

    topics: list[str] | None = None
    where: str | None = None
    start: str = "now"
    token: str | None = None
    parts: bool = False
    live: bool = False


class _Base64(msgspec.Struct):
    base64: bytes


_Text = str | _Base64 | None


class _Event(msgspec.Struct, kw_only=True, omit_defaults=True, gc=False):
    """An event or, with `lost`, a loss. In a live frame it has a `position`, and only a loss has `g` and `n`."""

    position: str | None = None
    g: _Count | msgspec.UnsetType = msgspec.UNSET
    topic: str | None
    n: int | msgspec.UnsetType | None = msgspec.UNSET
    key: _Text | msgspec.UnsetType = msgspec.UNSET
    value: msgspec.Raw = msgspec.Raw()
    encoding: Literal["json", "text", "base64", "none"] = "json"
    value_base64: bytes | None = None
    headers: list[tuple[str, _Text]] | None = None
    timestamp_ms: int | None = None
    lost: bool = False
    kafka_topic: str
    topic_id: str
    partition: int
    offset: int | None = None
    first_offset: int | None = None
    last_offset: int | None = None


class StartFrame(msgspec.Struct, tag="start", omit_defaults=True):
    """The first frame: the position after which events follow, and the filter that the relay applies.

    Attributes:
        resolved_from: The live position that the client requested, if `position` is its stamped equivalent.
        live: Whether the client receives events before their stamps.
    """

    position: str
    where: str | None
    heartbeat_s: Annotated[float, msgspec.Meta(gt=0)]
    resolved_from: str | None = None
    live: bool = False


class EventsFrame(msgspec.Struct, tag="events"):
    """All of the client's events with `after < g <= through`."""

    after: _Count
    through: _Count
    events: list[_Event]
    lag_s: float = 0
    witness: str = ""

    def entries(self) -> list[Entry]:
        """Return the events with the exact bytes that they have in Kafka.

        Raises:
            WireError: An event is incomplete, out of order or outside the frame's bounds.
        """
        try:
            entries = [_entry_of(event, event.g, event.n) for event in self.events]
        except ValueError as error:
            raise WireError(f"Invalid event from the relay: {error}") from None
        least = self.after + 1
        for entry in entries:
            if not least <= entry.g <= self.through:
                raise WireError(f"Invalid frame from the relay: g {entry.g} is out of order")
            least = entry.g if isinstance(entry, LossEntry) else entry.g + 1
        if self.through < self.after:
            raise WireError(f"Invalid frame from the relay: it ends at {self.through}, before {self.after}")
        return entries


class LiveFrame(msgspec.Struct, tag="live"):
    """All of a live client's events between two positions, which may be live positions."""

    after: str
    through: str
    events: list[_Event]
    lag_s: float = 0
    witness: str = ""

    def decode(self, after: AnyPosition) -> tuple[list[Entry], list[AnyPosition], AnyPosition]:
        """Return the entries, their positions and the frame's end. An event has n = 0, and g = 0 before its stamp.

        Raises:
            WireError: An event or a position is invalid, or a position is before the previous one.
        """
        entries: list[Entry] = []
        try:
            positions = [parse_position(event.position or "") for event in self.events]
            for event, position in zip(self.events, positions, strict=True):
                is_live = isinstance(position, LivePosition)
                if is_live and (event.lost or position.kind != "e"):  # type: ignore[union-attr]
                    raise ValueError(f"{position} is not the position of a live event")
                if compare(position, after) in ((-1,) if event.lost else (-1, 0)):
                    raise ValueError(f"{position} is out of order")
                entries.append(
                    _entry_of(event, 0 if is_live else confirmed_of(position).g, event.n if event.lost else 0)
                )
                after = position
            through = parse_position(self.through)
            if compare(through, after) == -1:
                raise ValueError(f"it ends at {through}, before {after}")
        except (ValueError, SettingsError) as error:
            raise WireError(f"Invalid frame from the relay: {str(error)[:400]}") from None
        return entries, positions, through


class ErrorFrame(msgspec.Struct, tag="error"):
    """The last frame of a connection, and the body of an HTTP error."""

    code: str
    message: str
    remedy: str
    retry: bool


Frame = StartFrame | EventsFrame | LiveFrame | ErrorFrame

encode = msgspec.json.Encoder().encode
_decode_frame = msgspec.json.Decoder(Frame).decode
_decode_request = msgspec.json.Decoder(ReadRequest).decode
_decode_string = msgspec.json.Decoder(str).decode
_check_json = msgspec.json.Decoder(msgspec.Raw).decode


def decode_request(data: str | bytes) -> ReadRequest:
    """Parse a client's request, or raise Refusal."""
    try:
        return _decode_request(data)
    except (ValueError, RecursionError) as error:
        raise Refusal(
            "bad_request",
            f"Invalid request: {str(error)[:200]}",
            remedy='Send one JSON object, such as {"topics": ["orders"], "start": "now"}',
        ) from None


def decode_frame(data: str | bytes) -> Frame:
    """Parse a relay's frame, or raise WireError."""
    try:
        frame: Frame = _decode_frame(data)
    except (ValueError, RecursionError) as error:
        raise WireError(f"Invalid frame from the relay: {str(error)[:200]}") from None
    return frame


def split_frame(frame: bytes) -> Iterator[bytes]:
    """Yield a frame as parts that are valid UTF-8. All but the last start with PART_PREFIX."""
    start, prefix = 0, PART_PREFIX.encode()
    while len(frame) - start > PART_BYTES:
        end = start + PART_BYTES
        while frame[end] & 0xC0 == 0x80:  # within a character
            end -= 1
        yield prefix + frame[start:end]
        start = end
    if frame.startswith(prefix, start):  # The last part would look unfinished, so it becomes the closing brace alone.
        yield prefix + frame[start:-1]
        start = len(frame) - 1
    yield frame[start:]


def encode_error(refusal: Refusal) -> bytes:
    """Return the frame for a refusal."""
    what = refusal.what.encode(errors="backslashreplace").decode()
    return encode(ErrorFrame(refusal.code, what, refusal.remedy, CODES[refusal.code].retry))


def encode_entry(entry: Entry, *, with_stamp: bool = True) -> bytes:
    """Return an event or a loss as JSON on one line."""
    event = _Event(
        g=entry.g if with_stamp else msgspec.UNSET,
        topic=entry.topic,
        n=entry.n if with_stamp else msgspec.UNSET,
        kafka_topic=entry.kafka_topic,
        topic_id=entry.topic_id,
        partition=entry.partition,
    )
    if isinstance(entry, LossEntry):
        event.lost, event.first_offset, event.last_offset = True, entry.first_offset, entry.last_offset
    else:
        event.key, event.offset, event.timestamp_ms = _text_of(entry.key), entry.offset, entry.timestamp_ms
        event.headers = [(name, _text_of(value)) for name, value in entry.headers]
        _set_value(event, entry.value)
    return encode(event)


def _set_value(event: _Event, value: bytes | None) -> None:
    text = _text_of(value)
    if value is None:
        event.value, event.encoding = _NULL, "none"
    elif not isinstance(text, str):
        event.value, event.encoding = msgspec.Raw(encode(value)), "base64"
    elif not _is_shallow_json(value):
        event.value, event.encoding = msgspec.Raw(encode(text)), "text"
    else:
        one_line = value.translate(_LINE_BREAKS_TO_SPACES).strip()
        event.value = msgspec.Raw(one_line)
        if one_line != value:
            event.value_base64 = value


def _is_shallow_json(value: bytes) -> bool:
    try:
        _check_json(value)
    except ValueError, RecursionError:
        return False
    if value.count(b"[") + value.count(b"{") <= MAX_VALUE_DEPTH:
        return True
    brackets = _STRING.sub(b"", value).translate(None, _NOT_BRACKETS)
    return max(accumulate(1 if bracket in b"[{" else -1 for bracket in brackets), default=0) <= MAX_VALUE_DEPTH


def _text_of(data: bytes | None) -> _Text:
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return _Base64(data)


def _bytes_of(text: _Text) -> bytes | None:
    return text.encode() if isinstance(text, str) else None if text is None else text.base64


def _value_of(event: _Event) -> bytes | None:
    if event.encoding == "json":
        return bytes(event.value) if event.value_base64 is None else event.value_base64
    if event.encoding == "none":
        return None
    text = _decode_string(event.value)
    return text.encode() if event.encoding == "text" else base64.b64decode(text, validate=True)


def _entry_of(e: _Event, g: int | msgspec.UnsetType, n: int | msgspec.UnsetType | None) -> Entry:
    if g is msgspec.UNSET or n is msgspec.UNSET:
        raise ValueError("an event lacks g or n")
    if e.lost:
        if e.first_offset is None or e.last_offset is None:
            raise ValueError(f"the loss at g {g} has no offsets")
        return LossEntry(g, e.topic, n, e.kafka_topic, e.topic_id, e.partition, e.first_offset, e.last_offset)
    if (
        e.topic is None
        or n is None
        or e.offset is None
        or e.timestamp_ms is None
        or e.headers is None
        or e.key is msgspec.UNSET
        or not len(e.value)
    ):
        raise ValueError(f"the event at g {g} lacks a field")
    key, value, headers = _bytes_of(e.key), _value_of(e), tuple((name, _bytes_of(text)) for name, text in e.headers)
    return EventEntry(
        g, e.topic, n, e.kafka_topic, e.topic_id, e.partition, e.offset, key, value, headers, e.timestamp_ms
    )


class FrameEncoder:
    """Builds the frames of one order. Recent events are cached, so that views with other filters share them."""

    def __init__(self, order: str, witness_at: Callable[[int], Witness | None] = lambda _: None) -> None:
        """`order` is a position without its last part: `DOMAIN/LOG`. `witness_at` returns a g's witness or None."""
        self._order, self._witness_at = order.encode(), witness_at
        self._cache: dict[object, bytes] = {}
        self._cached_bytes = 0

    def websocket(self, after: int, through: int, entries: Sequence[Entry], lag_s: int = 0) -> bytes:
        """Return an events frame."""
        rest = self._optional(through, lag_s)
        events = b",".join(map(self._encoded, entries))
        return b'{"type":"events","after":%d,"through":%d,"events":[%b]%b}' % (after, through, events, rest)

    def sse(self, through: int, entries: Sequence[Entry], lag_s: int = 0, *, bookmarks: bool = False) -> bytes:
        """Return one server-sent event for each entry or, without entries, one that moves the position."""
        events = list(zip(map(self._encoded, entries), self._ids(entries), strict=True))
        return _sse(events, self._at(through), lag_s, self._witness_at(through) if bookmarks else None)

    def live_websocket(self, after: str, page: LivePage, lag_s: int = 0) -> bytes:
        """Return a live frame."""
        rest = self._optional(page.through, lag_s)
        bounds = b'"after":"%b","through":"%b"' % (after.encode(), self.end_of(page).encode())
        return b'{"type":"live",%b,"events":[%b]%b}' % (bounds, b",".join(self._live_events(page)), rest)

    def _optional(self, through: int, lag_s: int) -> bytes:
        lag, witness = b',"lag_s":%d' % lag_s if lag_s else b"", self._witness_at(through)
        return lag if witness is None else lag + f',"witness":"{witness}"'.encode()

    def live_sse(self, page: LivePage, lag_s: int = 0, *, bookmarks: bool = False) -> bytes:
        """Like `sse`, for a live client."""
        ids = [*self._ids(page.stamped), *(position.encode() for position, _ in page.live)]
        events = list(zip(self._live_events(page), ids, strict=True))
        return _sse(events, self.end_of(page).encode(), lag_s, self._witness_at(page.through) if bookmarks else None)

    def end_of(self, page: LivePage) -> str:
        """Return the position of a live client after a page."""
        return self._at(page.through).decode() if page.lead is None else page.lead.position

    def _at(self, g: int) -> bytes:
        return b"%b/%d" % (self._order, g)

    def _ids(self, entries: Sequence[Entry]) -> Iterator[bytes]:
        for index, entry in enumerate(entries, start=1):
            # The id of a loss must not let the browser skip further losses that have the same g.
            yield self._at(entry.g - 1 if index < len(entries) and entries[index].g == entry.g else entry.g)

    def _live_events(self, page: LivePage) -> list[bytes]:
        items = [(self._at(entry.g), entry) for entry in page.stamped]
        items += [(position.encode(), entry) for position, entry in page.live]
        return [b'{"position":"%b",%b' % (at, self._encoded(entry, with_stamp=False)[1:]) for at, entry in items]

    def _encoded(self, entry: Entry, *, with_stamp: bool = True) -> bytes:
        if isinstance(entry, LossEntry):
            return encode_entry(entry)
        key = entry.g if with_stamp else (entry.topic_id, entry.partition, entry.offset)
        encoded = self._cache.get(key)
        if encoded is None:
            if self._cached_bytes > _CACHE_BYTES:
                self._cache, self._cached_bytes = {}, 0
            encoded = self._cache[key] = encode_entry(entry, with_stamp=with_stamp)
            self._cached_bytes += len(encoded)
        return encoded


def _sse(events: Sequence[tuple[bytes, bytes]], end: bytes, lag_s: int, witness: Witness | None) -> bytes:
    """Return a message for each pair of data and id or, if there are none, one that moves the position to `end`."""
    if not events:
        end_id = bookmark_of(end.decode(), witness).encode()
        return b'event: position\nid: %b\ndata: {"position":"%b","lag_s":%d}\n\n' % (end_id, end, lag_s)
    if witness is not None:
        events = [(data, bookmark_of(at.decode(), witness).encode()) for data, at in events]
    # Some libraries store an id as soon as they read it. If it came first, a cut would skip the event.
    return b"".join(b"data: %b\nid: %b\n\n" % event for event in events)
