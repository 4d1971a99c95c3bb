"""Replaces the defaults that vary, such as clocks and random UUIDs, with values that come from the order.

Applications wrap these in lambdas and helpers, so a function is recognised by what it returns at the start.
"""

import re
import sys
import time
from collections.abc import Callable
from copy import deepcopy
from datetime import UTC, date, datetime, time as time_of_day, timedelta
from typing import Any, Protocol
from uuid import UUID

from sqlalchemy import ClauseElement, Column, DefaultClause, FetchedValue, Sequence, types
from sqlalchemy.dialects import postgresql

from totalorder.service.rows.columns import Unsupported

CONSTANT_SQL = re.compile(
    r"\(*(?:'(?:[^']|'')*'|[-+]?[\d.]+(?:e[-+]?\d+)?|null|true|false)\)*(?:::[\w .\"()\[\],]+)?", re.I
)
_NOW = r"(?:now|current_timestamp|localtimestamp|(?:utc|clock|statement|transaction)_timestamp|current_date)\d?"
_CLOCK_SQL = re.compile(rf"{_NOW}(?:attimezone'utc')?|timezone'utc',{_NOW}|date(?:time)?'now'")
_UUID_SQL = re.compile(r"gen_random_uuid|uuid_generate_v[14]|uuid(?:v[47])?")
_DECORATION = re.compile(r"::\w+|[\s()]")
_UUID_TEXTS: tuple[Callable[[UUID], str], ...] = (str, lambda value: value.hex)
_READINGS = re.compile(r"(?:datetime|date)\.(?:now|utcnow|today)|time(?:_ns)?|gmtime|localtime|urandom")
_PROBES = 8
_NEAR_S = 5.0
_IMPORT_TIME = timedelta(hours=1)


class Source(Protocol):
    """The part of a State that defaults use."""

    @property
    def time(self) -> datetime: ...
    def new_uuid(self) -> UUID: ...


Make = Callable[[Any], Any]
"""Takes a Source, and returns a column's value."""


class Constant:
    """A Make that needs no Source."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def __call__(self, _source: Source) -> object:
        return self._function()


class Clock:
    """A Make that converts the event's time."""

    def __init__(self, convert: Callable[[datetime], object]) -> None:
        self._convert = convert

    def __call__(self, source: Source) -> object:
        return self._convert(source.time)


_NAIVE = Clock(lambda moment: moment.replace(tzinfo=None))
_DATE = Clock(datetime.date)


class Left(Exception):
    """SQLAlchemy or the database computes the value, and it is the same on every replica."""


def is_numbered(column: Column[Any]) -> bool:
    """Return whether a sequence would give the column its value."""
    is_reflected = isinstance(column.server_default, DefaultClause) and "nextval(" in str(column.server_default.arg)
    is_declared = column.identity is not None or isinstance(column.default, Sequence)
    return is_reflected or is_declared or column is column.table.autoincrement_column


def make_of(generator: Any, column_type: types.TypeEngine[Any]) -> Make:
    """Return the Make for a column's `default`, `onupdate` or `server_default`. Raises Left or Unsupported."""
    if isinstance(generator, FetchedValue):
        if isinstance(generator, DefaultClause) and not isinstance(generator.arg, str):
            return _of_sql(generator.arg, column_type)
        raise Left
    if generator.is_clause_element:
        return _of_sql(generator.arg, column_type)
    if generator.is_scalar:
        return _of_value(generator.arg)

    try:
        generator.arg(None)
    except AttributeError:  # it reads the row from its context
        raise Left from None
    except Exception as error:
        raise Unsupported(f"has a default that raises {type(error).__name__} at the start") from error
    return make_of_function(lambda: generator.arg(None))


def make_of_function(function: Callable[[], Any]) -> Make:
    """Return the Make for a function without arguments. Raises Unsupported."""
    first, *others = (function() for _ in range(_PROBES))
    if (clock := _clock_like(first, function)) is not None:
        return clock
    if not isinstance(first, date) and all(other == first for other in others) and not _reads_clock(function):
        return Constant(function)

    if isinstance(first, UUID):
        return lambda source: source.new_uuid()
    if isinstance(first, str) and re.fullmatch(r"[0-9a-f]{32}|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", first):
        parsed = UUID(first)
        if all(UUID(other).version == parsed.version is not None for other in others):
            text = next(each for each in _UUID_TEXTS if each(parsed) == first)
            return lambda source: text(source.new_uuid())
    raise Unsupported("has a default that varies, and is neither the time nor a UUID")


def _reads_clock(function: Callable[[], Any]) -> bool:
    """Return whether a function reads a clock or entropy. Probes miss a value that changes slowly, such as the year."""
    if sys.getprofile() is not None:  # a profiler cannot always be restored
        return False

    names: list[str] = []
    sys.setprofile(lambda _, event, called: names.append(called.__qualname__) if event == "c_call" else None)
    try:
        function()
    finally:
        sys.setprofile(None)
    return any(map(_READINGS.fullmatch, names))


def _clock_like(value: object, function: Callable[[], Any]) -> Make | None:
    """Return a Make that gives the event's time in the form of this value, if that is the present time."""
    now_s = time.time()
    if isinstance(value, datetime):
        readings = [value] if value.tzinfo else [value, value.replace(tzinfo=UTC)]  # local time counts as UTC
        if all(abs(each.timestamp() - now_s) > _NEAR_S for each in readings if each.year > 1):
            return None
        return Clock(lambda moment: moment) if value.tzinfo else _NAIVE
    if isinstance(value, date):
        is_today = value in (date.today(), datetime.now(UTC).date())  # noqa: DTZ011
        return _DATE if is_today else None

    if isinstance(value, time_of_day) and value.tzinfo is None:
        days = date.today(), datetime.now(UTC).date()  # noqa: DTZ011
        is_now = any(_clock_like(datetime.combine(day, value), function) for day in days)
        return Clock(datetime.time) if is_now and _reads_clock(function) else None

    if type(value) in (int, float):
        number: Any = value
        for per_s in (1, 1_000):
            if abs(number / per_s - now_s) <= _NEAR_S:
                return _as_number(type(value), per_s)
    return None


def _as_number(kind: type, per_s: int) -> Make:
    return Clock(lambda moment: kind(round(moment.timestamp() * 1_000) * per_s / 1_000))


def _of_value(value: object) -> Make:
    if isinstance(value, datetime):
        now = datetime.now(value.tzinfo)
        presents = [now] if value.tzinfo else [now, datetime.now(UTC).replace(tzinfo=None)]
        if any(abs(each - value) < _IMPORT_TIME for each in presents):
            raise Unsupported("has the time of the process's start as its default")
    is_mutable = isinstance(value, list | dict | tuple | bytearray)
    return Constant(lambda: deepcopy(value) if is_mutable else value)  # no two rows share a list


def _of_sql(expression: ClauseElement, column_type: types.TypeEngine[Any]) -> Make:
    sql = str(expression.compile(dialect=postgresql.dialect(), compile_kwargs={"literal_binds": True}))  # type: ignore[no-untyped-call]
    if CONSTANT_SQL.fullmatch(sql):
        raise Left

    bare = _DECORATION.sub("", sql.lower())
    base = getattr(column_type, "impl_instance", column_type)
    if _CLOCK_SQL.fullmatch(bare) and isinstance(base, types.Date):
        return _DATE
    if _CLOCK_SQL.fullmatch(bare) and isinstance(base, types.DateTime):
        is_aware = base.timezone or base is not column_type
        return Clock(lambda moment: moment) if is_aware else _NAIVE
    if _UUID_SQL.fullmatch(bare):
        is_text = isinstance(column_type, types.String) or not getattr(column_type, "as_uuid", True)
        return lambda source: str(source.new_uuid()) if is_text else source.new_uuid()
    raise Unsupported(f"has the default {sql:.100}, which only the database can compute")
