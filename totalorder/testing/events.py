"""Events and record fields from the values that a test has at hand."""

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any, overload

from totalorder.errors import SettingsError
from totalorder.subscriber.event import Event, TypedEvent
from totalorder.subscriber.position import Position

Headers = Mapping[str, str | bytes | None] | Iterable[tuple[str, str | bytes | None]]
_TIMESTAMP_MS = 1_700_000_000_000
_ORIGIN = Position("test", "memory", 0)


def encoded(value: object) -> bytes | None:
    """Return the bytes of a key, value or header. Raises SettingsError if there is no obvious encoding."""
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    if hasattr(value, "model_dump_json"):
        return encoded(value.model_dump_json())
    try:
        return json.dumps(value).encode()
    except (TypeError, ValueError) as error:
        raise SettingsError(
            f"Cannot encode {value!r:.100}: {error}",
            remedy="Pass bytes, a string, a Pydantic model or a value that JSON can represent",
        ) from None


def encoded_headers(headers: Headers) -> tuple[tuple[str, bytes | None], ...]:
    """Return headers as an Event has them."""
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    return tuple((name, encoded(value)) for name, value in pairs)


@overload
def make_event[P](
    topic: str, value: object = None, *, deserializer: Callable[[Event], P], **rest: Any
) -> TypedEvent[P]: ...
@overload
def make_event(topic: str, value: object = None, **rest: Any) -> Event: ...


def make_event(  # type: ignore[misc]
    topic: str,
    value: object = None,
    *,
    key: object = None,
    headers: Headers = (),
    timestamp_ms: int = _TIMESTAMP_MS,
    offset: int = 0,
    deserializer: Callable[[Event], Any] | None = None,
) -> Event:
    """Make an event, as a Subscriber would deliver it.

        apply(make_event("deposits", {"target": "ann", "amount": 10}, deserializer=parse), connection)

    Args:
        topic: The topic.
        value: Bytes, a string, None for a tombstone, a Pydantic model or any other value to encode as JSON.
        key: The record key, encoded in the same way.
        headers: A mapping, or pairs of name and value.
        timestamp_ms: The Kafka timestamp. The default is a fixed time, so that tests are repeatable.
        offset: The offset in partition 0. The event's numbers and position follow from it.
        deserializer: As for Subscriber. With it, the event has a `payload`.

    Returns:
        An Event, or with `deserializer` a TypedEvent.

    Raises:
        SettingsError: The key, the value or a header cannot be encoded.
    """
    event = Event(
        topic=topic,
        kafka_topic=topic,
        topic_id=topic,
        partition=0,
        offset=offset,
        key=encoded(key),
        value=encoded(value),
        headers=encoded_headers(headers),
        timestamp_ms=timestamp_ms,
        n=offset + 1,
        g=offset + 1,
        entries={},
        tag=None,
        sequence=offset + 1,
        origin=_ORIGIN,
    )
    return event if deserializer is None else TypedEvent.of(event, deserializer)
