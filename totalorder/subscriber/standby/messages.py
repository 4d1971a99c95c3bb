"""The records with which a standby forwards `sync` to the active process. It uses no clock and no I/O.

A standby numbers its requests. The active process starts a `sync` of its own after it has read a request, and responds
when that is done. The response therefore covers every call that began before the request was written.
Records may be lost or repeated, and a replaced process may respond, because `sync` never succeeds too early in it.

A service sends the same requests to the export whose topic it reads, and the response has the end of that topic.
"""

import json
from dataclasses import asdict, dataclass
from typing import Any, Literal

from totalorder.sequencer.wire.safe_json import number, parse_json, text
from totalorder.subscriber.standby.election import VERSION

REPEAT_S = 0.5
"""How often a standby repeats its request, and the active process reports why that is pending."""
MAX_TEXT_CHARS = 1_000
EXPORT_DIGEST = "export"
"""The `digest` of a request to an export."""
_MAX_BYTES = 32_768


@dataclass(frozen=True, kw_only=True)
class Committed:
    """An ordered topic, and an offset below which all records lie that its export has committed."""

    topic: str
    topic_id: str
    end: int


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
    committed: Committed | None = None
    verified: str | None = None
    row: str | None = None


def key_of(id: str) -> bytes:  # noqa: A002
    """Return the key of an id's messages. With the election's key, compaction could remove the last heartbeat."""
    return f"/sync/{id}".encode()


def encode_message(message: Message) -> bytes:
    """Encode a message as JSON."""
    fields = {name: value for name, value in asdict(message).items() if value is not None}
    return json.dumps({"v": VERSION, **fields}, separators=(",", ":"), sort_keys=True).encode()


def decode_message(value: bytes | None) -> Message | None:
    """Return the message in a record, or None if it is not one of this version."""
    try:
        record = parse_json(value or b"", _MAX_BYTES)
        if record["v"] != VERSION or record["kind"] not in ("request", "done", "pending"):
            return None
        texts = {name: text(record[name]) for name in ("standby", "digest", "active", "what", "remedy")}
        texts |= {name: text(record[name]) for name in ("verified", "row") if name in record}
        committed = _committed(record["committed"]) if "committed" in record else None
        return Message(kind=record["kind"], number=number(record["number"]), committed=committed, **texts)
    except ValueError, KeyError, TypeError:
        return None


def _committed(fields: Any) -> Committed:
    return Committed(topic=text(fields["topic"]), topic_id=text(fields["topic_id"]), end=number(fields["end"]))
