"""Shows a handler another time. The library and all other code keep the real one, so no timeout is affected."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, date, datetime, tzinfo
from typing import Any, Literal

from totalorder.testing.patching import replaced_class_method, replaced_functions

Clock = Literal["event", "later"]
"""The time of a replica that gets each event at once, or of one that is rebuilt long afterwards."""
_LATER_S = 40_000 * 86_400 + 13 * 3_600 + 31 * 60 + 17
"""Over a century. It changes every field of a date and a time, and the weekday."""
_SHIFT_S = ContextVar("shift_s", default=0.0)


@contextmanager
def shifted(clock: Clock | None, timestamp_ms: int) -> Iterator[None]:
    """Within `shiftable`, move the clock of this thread or task, for an event with this timestamp."""
    shifts_s = {None: 0.0, "event": timestamp_ms / 1000 - time.time(), "later": _LATER_S}
    with _SHIFT_S.set(shifts_s[clock]):
        yield


@contextmanager
def shiftable() -> Iterator[None]:
    """Make the clocks of `time` and `datetime` follow `shifted`."""
    real_s, real_ns = time.time, time.time_ns
    localtime, gmtime, strftime = time.localtime, time.gmtime, time.strftime

    def seconds() -> float:
        return real_s() + _SHIFT_S.get()

    def now(cls: type[datetime], tz: tzinfo | None = None) -> datetime:
        return cls.fromtimestamp(seconds(), tz)

    functions: dict[Any, Any] = {
        real_s: seconds,
        real_ns: lambda: real_ns() + round(_SHIFT_S.get() * 1e9),
        localtime: lambda at=None: localtime(seconds() if at is None else at),
        gmtime: lambda at=None: gmtime(seconds() if at is None else at),
        strftime: lambda form, at=None: strftime(form, localtime(seconds()) if at is None else at),
    }
    with (
        replaced_functions(functions),
        replaced_class_method(date, "today", lambda cls: cls.fromtimestamp(seconds())),
        replaced_class_method(datetime, "now", now),
        replaced_class_method(datetime, "utcnow", lambda cls: now(cls, UTC).replace(tzinfo=None)),
    ):
        yield
