"""The messages of a service's own topic, which all its replicas get at the same place in the order.

A message is a JSON object with `v`, `service` and `kind` (docs/reference/formats.md).
"""

import json
from typing import Any

from totalorder.errors import StateError
from totalorder.sequencer.wire.safe_json import parse_json

VERSION = 1
TICK, SWITCH, COMPARE, REPORT = KINDS = "tick", "switch", "compare", "report"
MAX_RULES = 1_000_000
_MAX_BYTES = 1 << 20
Message = dict[str, Any]


def encode(service: str, kind: str, **fields: object) -> bytes:
    """Return a message."""
    return json.dumps({"v": VERSION, "service": service, "kind": kind, **fields}, separators=(",", ":")).encode()


def decode(service: str, value: bytes | None) -> Message | None:
    """Return a message, or None if it is another service's.

    Raises:
        ValueError: It is not a message.
        StateError: A later release has written it.
    """
    message = parse_json(value or b"", _MAX_BYTES)
    if not isinstance(message, dict) or type(message.get("v")) is not int or "service" not in message:
        raise ValueError("it is not a message of a service")
    if message["service"] != service:
        return None
    if message["v"] > VERSION:
        what = f"Unsupported message: it has version {message['v']}, but this release reads {VERSION}"
        raise StateError(what, remedy="Upgrade totalorder")

    if message.get("kind") not in KINDS:
        raise ValueError("its kind is unknown")
    if message["kind"] == SWITCH and (type(rules := message.get("rules")) is not int or not 0 < rules <= MAX_RULES):
        raise ValueError("its rules are invalid")
    return message
