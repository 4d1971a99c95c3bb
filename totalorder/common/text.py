"""Helpers for messages: shortened lists of names, tables, times, and spelling suggestions."""

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta

LOG_TIME = "%Y-%m-%dT%H:%M:%S%z"
"""The format of the local time in a log line. With its offset, it means the same in every command."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def few(names: Sequence[str], limit: int) -> str:
    """Joins the first `limit` names and appends the number of remaining ones."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more


def padded(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yields the lines of a table with aligned columns. They are never wrapped, so that scripts can read them."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()


def utc_text(time: datetime, timespec: str = "milliseconds") -> str:
    """Returns a time as one word, such as 2026-11-30T18:00:00.000Z, which means the same in every command."""
    return time.astimezone(UTC).isoformat(timespec=timespec).removesuffix("+00:00") + "Z"


def time_text(time_ms: int) -> str:
    """Returns milliseconds since 1970 as `utc_text` does, or as a number if no date can hold them."""
    try:
        return utc_text(_EPOCH + timedelta(milliseconds=time_ms))
    except OverflowError:  # A producer can set any timestamp, and a subscriber's clock can be wrong.
        return f"{time_ms} ms"


def did_you_mean(name: str, there: Iterable[str]) -> str:
    """Returns "Did you mean ...? " as the prefix of a remedy, or "" if no name in `there` is similar."""
    from difflib import get_close_matches

    near = get_close_matches(name, there, n=1)
    return f"Did you mean {near[0]!r}? " if near else ""
