"""Types and validation for the `start` and `until` arguments."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Literal

from totalorder.errors import SettingsError
from totalorder.subscriber.live_position import AnyPosition
from totalorder.subscriber.position import Position

PUBLISHED = "published:"
"""The prefix of a time of publication in commands and options."""
STORED = "stored:"
"""The prefix of the id whose stored position a new id takes over."""


@dataclass(frozen=True)
class Published:
    """The point in the order before the events that were published at or after a time.

        Reader(["orders"], domain="shop", start=Published(nine), until=Published(ten))

    Pass it as `start`, `initial` or `until`. Unlike a plain datetime, it does not depend on when the job stamped the
    events. An event counts as published when an offset sample first saw it, usually within milliseconds. If nobody
    sampled then, as before the domain existed, its record's timestamp counts (docs/guides/replay.md).

    It is not available with a federation or a relay.

    Attributes:
        time: A datetime with a time zone. It must not be in the future when it is used.

    Raises:
        SettingsError: `time` is not a datetime with a time zone.
    """

    time: datetime

    def __post_init__(self) -> None:
        if not isinstance(self.time, datetime) or self.time.utcoffset() is None:
            raise SettingsError(
                f"Published needs a datetime with a time zone, not {self.time!r}",
                remedy='Use, for example, Published(datetime.fromisoformat("2026-11-30T18:00Z"))',
            )

    def __str__(self) -> str:
        return PUBLISHED + self.time.isoformat()


Start = AnyPosition | Published | datetime | Literal["earliest", "now"]
"""Where reading starts; see Reader."""
Initial = Start | str
"""Where an id without a position starts. It may also be "complete" or "stored:ID"; see Subscriber."""
Until = AnyPosition | Published | datetime | Literal["now", "end"] | None
"""Where reading ends; see Reader. None means never."""
INITIAL_WORDS = "now", "complete", "earliest", f"{STORED}ID"


def check_start(value: object, *words: str, name: str = "start") -> None:
    """Raise SettingsError unless the value is a position, a time with a time zone, or one of `words`."""
    if isinstance(value, datetime):
        if value.tzinfo is None:
            raise SettingsError(
                f"{name} = {value!r} has no time zone",
                remedy="Use a timezone-aware datetime, such as datetime.now(timezone.utc)",
            )
    elif not isinstance(value, AnyPosition | Published) and not (isinstance(value, str) and _word(value) in words):
        raise SettingsError(
            f"{name} = {value!r} is unknown",
            remedy=f"Use {', '.join(map(repr, words))}, a position (see parse_position) or a datetime, which "
            "Published(...) makes a time of publication",
        )


def stored_id(initial: object) -> str | None:
    """Return the id in "stored:ID", or None for any other value."""
    return initial.removeprefix(STORED) if isinstance(initial, str) and initial.startswith(STORED) else None


def check_until(value: object) -> None:
    """Raise SettingsError unless the value is None, "now", "end", a position or a datetime with a time zone."""
    if value is not None:
        check_start(value, "now", "end", name="until")


def _word(text: str) -> str:
    return f"{STORED}ID" if stored_id(text) else text


def check_start_point(start: object, origin: Position, *, now_ms: int, name: str = "start") -> None:
    """Raise SettingsError if `start` is a position in another order than `origin`, or a time in the future."""
    if isinstance(start, AnyPosition):
        start.check_order(origin)
    if isinstance(start, datetime | Published) and ms_of(start) > now_ms:
        raise SettingsError(f"{name} = {start} is in the future", remedy=f'Use {name}="now" to start with new events')


def ms_of(time: datetime | Published) -> int:
    """Convert a time to milliseconds since the Unix epoch."""
    if isinstance(time, Published):
        # It rounds down, as timestamps do, or a start could miss an event of that millisecond.
        return (time.time - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1)
    return round(time.timestamp() * 1000)
