"""Types and validation for the `start` and `until` arguments."""

from datetime import datetime
from typing import Literal

from totalorder.errors import SettingsError
from totalorder.subscriber.live_position import AnyPosition
from totalorder.subscriber.position import Position

Start = AnyPosition | datetime | Literal["earliest", "now"]
"""Where reading starts; see Reader."""
Until = AnyPosition | datetime | Literal["now", "end"] | None
"""Where reading ends; see Reader. None means never."""


def check_start(value: object, *words: str, name: str = "start") -> None:
    """Raise SettingsError unless the value is a position, a datetime with a time zone, or one of `words`."""
    if isinstance(value, datetime):
        if value.tzinfo is None:
            raise SettingsError(
                f"{name} = {value!r} has no time zone",
                remedy="Use a timezone-aware datetime, such as datetime.now(timezone.utc)",
            )
    elif not isinstance(value, AnyPosition) and not (isinstance(value, str) and value in words):
        raise SettingsError(
            f"{name} = {value!r} is unknown",
            remedy=f"Use {', '.join(map(repr, words))}, a position (see parse_position) or a datetime",
        )


def check_until(value: object) -> None:
    """Raise SettingsError unless the value is None, "now", "end", a position or a datetime with a time zone."""
    if value is not None:
        check_start(value, "now", "end", name="until")


def refuse_end(until: object, source: str) -> None:
    """Raise SettingsError for `until="end"`, which this source cannot provide."""
    if until == "end":
        raise SettingsError(
            f'until="end" is not available with {source}: it needs the end offsets of one Kafka cluster',
            remedy='Use until="now", which can lack the newest events, or read one domain from Kafka',
        )


def check_start_point(start: object, origin: Position, *, now_ms: int, name: str = "start") -> None:
    """Raise SettingsError if `start` is a position in another order than `origin`, or a time in the future."""
    if isinstance(start, AnyPosition):
        start.check_order(origin)
    if isinstance(start, datetime) and ms_of(start) > now_ms:
        raise SettingsError(f"{name} = {start} is in the future", remedy=f'Use {name}="now" to start with new events')


def ms_of(time: datetime) -> int:
    """Convert a datetime to milliseconds since the Unix epoch."""
    return round(time.timestamp() * 1000)
