"""The records with which a standby forwards `sync` to the active process. It uses no clock and no I/O.

A standby numbers its requests. The active process starts a `sync` of its own after it has read a request, and responds
when that is done. The response therefore covers every call that began before the request was written.
Records may be lost or repeated, and a replaced process may respond, because `sync` never succeeds too early in it.
"""

import json
from dataclasses import asdict, dataclass
from typing import Literal

from totalorder.sequencer.wire.safe_json import number, parse_json, text
from totalorder.subscriber.standby.election import VERSION

REPEAT_S = 0.5
"""How often a standby repeats its request, and the active process reports why that is pending."""
MAX_TEXT_CHARS = 1_000
_MAX_BYTES = 32_768


@dataclass(frozen=True, kw_only=True)
class Message:
    """A request or its response. docs/reference/formats.md describes the fields."""

    kind: Literal["request", "done", "pending"]
    standby: str
    number: int
    digest: str
    active: str = ""
    what: str = ""
    remedy: str = ""


def key_of(id: str) -> bytes:  # noqa: A002
    """Return the key of an id's messages. With the election's key, compaction could remove the last heartbeat."""
    return f"/sync/{id}".encode()


def encode_message(message: Message) -> bytes:
    """Encode a message as JSON."""
    return json.dumps({"v": VERSION, **asdict(message)}, separators=(",", ":"), sort_keys=True).encode()


def decode_message(value: bytes | None) -> Message | None:
    """Return the message in a record, or None if it is not one of this version."""
    try:
        record = parse_json(value or b"", _MAX_BYTES)
        if record["v"] != VERSION or record["kind"] not in ("request", "done", "pending"):
            return None
        texts = {name: text(record[name]) for name in ("standby", "digest", "active", "what", "remedy")}
        return Message(kind=record["kind"], number=number(record["number"]), **texts)
    except (ValueError, KeyError, TypeError):
        return None
