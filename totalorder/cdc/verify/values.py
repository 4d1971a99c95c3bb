"""Gives equal values the same text, whichever database stores them. It has no I/O.

Each result is valid input for PostgreSQL, so that a row can be looked up by the texts of its key.
"""

import json
import math
import re
import struct
from collections.abc import Callable
from datetime import UTC, date, datetime, time
from decimal import Decimal
from functools import partial
from typing import Any

from totalorder.cdc.replica.tables import Column

Normalize = Callable[[Any], str]
"""Takes PostgreSQL's text or SQLite's value, but not None."""

_ELEMENT = re.compile(r'"((?:[^"\\]|\\.)*)"|([^,]+)', re.DOTALL)
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_FRACTION = re.compile(r"\.\d+")
_INTERVAL = re.compile("P{0}Y)?{0}M)?{0}D)?T?{0}H)?{0}M)?{0}S)?".format(r"(?:(-?[\d.]+)"))
_REWRITTEN = ("numeric", "timetz")
"""The connector drops the trailing zeros of an unscaled number, and converts a time to UTC."""


def normalizer(column: Column, *, with_sqlite: bool) -> Normalize | None:
    """Returns the function for both sides of a source's column, or None if their texts can be compared as they are."""
    if not with_sqlite and column.kind not in _REWRITTEN:
        return None
    scalar = _BY_KIND.get(column.kind, _text)
    return partial(_tolerantly, partial(_array, scalar) if column.is_array else scalar)


def _tolerantly(normalize: Normalize, value: Any) -> str:
    try:
        return normalize(value)
    except ValueError, TypeError, AttributeError, ArithmeticError, RecursionError:
        return _text(value)  # SQLite accepts any value in any column.


def _text(value: Any) -> str:
    return "\\x" + value.hex() if isinstance(value, bytes) else str(value)


def _array(scalar: Normalize, text: str) -> str:
    if text.startswith("["):
        values = json.loads(text)
    elif text.startswith("{") and not text.startswith("{{") and text.endswith("}"):
        found = _ELEMENT.findall(text[1:-1])
        values = [None if bare == "NULL" else bare or _ESCAPE.sub(r"\1", quoted) for quoted, bare in found]
    else:
        return text
    texts = (None if value is None else scalar(value).replace("\\", "\\\\").replace('"', '\\"') for value in values)
    return "{" + ",".join("NULL" if each is None else f'"{each}"' for each in texts) + "}"


def _boolean(value: Any) -> str:
    return "t" if value in (1, "1") else "f" if value in (0, "0") else _text(value)


def _number(value: Any) -> str:
    if isinstance(value, float):  # SQLite's conversion from text can be wrong in the last bit.
        short = f"{value:.15g}"
        value = f"{Decimal(short if abs(float(short) - value) <= math.ulp(value) else repr(value)):f}"
    text = _text(value)
    return text.rstrip("0").removesuffix(".") if "." in text else text


def _money(value: Any) -> str:
    return _number(value.replace("$", "").replace(",", "") if isinstance(value, str) else value)


def _double(value: Any) -> str:
    return repr(float(value) + 0.0)  # SQLite has no negative zero.


def _single(value: Any) -> str:
    return _double(*struct.unpack("<f", struct.pack("<f", float(value))))


def _moment(text: str) -> str:
    text = text.replace("T", " ").replace("Z", "+00").replace("+00:00", "+00")
    return _FRACTION.sub(lambda found: found[0].rstrip("0").removesuffix("."), text)


def _zoned_time(text: str) -> str:
    moment = datetime.combine(date(2000, 1, 1), time.fromisoformat(text))
    return text if moment.tzinfo is None else moment.astimezone(UTC).timetz().isoformat()


def _interval(text: str) -> str:
    if not (found := _INTERVAL.fullmatch(text)):
        return text
    years, months, days, hours, minutes, seconds = map(Decimal, found.groups("0"))
    return f"P{years * 12 + months}M{days}DT{_number(f'{hours * 3600 + minutes * 60 + seconds:f}')}S"


_BY_KIND: dict[str, Normalize] = {
    "bool": _boolean,
    **dict.fromkeys(("int2", "int4", "int8", "numeric"), _number),
    "money": _money,
    "float4": _single,
    "float8": _double,
    **dict.fromkeys(("time", "timestamp", "timestamptz"), _moment),
    "timetz": _zoned_time,
    "interval": _interval,
}
