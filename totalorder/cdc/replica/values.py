"""Converts Debezium's encodings of column values into values for the target. It has no I/O.

A record's schema names each encoding. Without a schema, as with plain JSON and Avro, the type of the target's column
implies it, and the connector must use its default modes.
"""

import json
import re
from base64 import b64decode
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any

from totalorder.cdc.errors import RESYNC
from totalorder.cdc.replica.exactness import INTEGERS, STRINGS, UNSUPPORTED, hides_dimensions, is_unknown
from totalorder.cdc.replica.fitting import Fits, fits
from totalorder.cdc.replica.tables import Column

Convert = Callable[[Any], Any]
"""Converts a value that is not None. Raises UnknownEncoding, OnlyNulls, Altered, or one of FAILURES."""
FAILURES = (ValueError, TypeError, KeyError, AttributeError, ArithmeticError)

_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001
_DAY_US = 86_400_000_000
_CYCLE_DAYS = 146_097
"""The calendar repeats every 400 years."""
_INFINITE_DAYS = {2146033979: "infinity", -2147472692: "infinity", -622191234: "infinity"}
_INFINITE_DAYS |= {-2147472691: "-infinity", -625821272: "-infinity"}
"""Debezium's numbers for infinite dates. They differ between releases, and between the snapshot and the stream."""
_INFINITE_US = 9_223_372_036_000_000_000
_SIGNED_YEAR = re.compile(r"([+-]\d{4,})(-.*)")
_PLAIN_KINDS = STRINGS | INTEGERS | {"bool"}
_JAVA_ARRAY = re.compile(r"\[+L[\w.]+;@[0-9a-f]+")
"""What the connector sends for an inner array of strings."""
_DEFAULT_MODES = "Without schemas, the connector needs its default {}, and the column needs the source's type"


class UnknownEncoding(Exception):
    """A value cannot be converted exactly. The argument is the remedy."""


class OnlyNulls(Exception):
    """An array has only nulls, as the connector sends one of several dimensions."""


class Altered(Exception):
    """The target's column would not store a value exactly."""


def converter(column: Column, field: Mapping[str, Any] | None, *, as_text: bool) -> Convert | None:
    """Returns the conversion for a column, or None if its values need none.

    Args:
        column: The target's column.
        field: The column's Kafka Connect schema, if the record has one.
        as_text: Whether to produce PostgreSQL's text for binary values, floats and arrays, and not SQLite's values.
    """
    if column.kind in UNSUPPORTED:
        return partial(_refuse, f"The type {column.kind} is not supported")
    is_array = column.is_array if field is None else field["type"] == "array"
    if is_array:
        items = None if field is None else field["items"]
        element = _scalar(column, items, as_text=as_text, in_array=True)
        array = partial(_array_json, element)
        if as_text and column.is_array:
            array = partial(_array_text, _checked(element, fits(column, items)))
        return partial(_unless_only_nulls, array) if hides_dimensions(column) else array
    convert = _scalar(column, field, as_text=as_text, in_array=False)
    if convert is None and field is None and not as_text:
        return partial(_for_sqlite, fits(column, None), column.affinity == "text")
    return _checked(convert, fits(column, field))


def _checked(convert: Convert | None, is_exact: Fits | None) -> Convert | None:
    if is_exact is None:
        return convert

    def check(value: Any) -> Any:
        if not is_exact(converted := value if convert is None else convert(value)):
            raise Altered
        return converted

    return check


def _scalar(column: Column, field: Mapping[str, Any] | None, *, as_text: bool, in_array: bool) -> Convert | None:
    binary = _hex if as_text or in_array else _bytes
    # SQLite would turn a float into text with only 15 digits.
    real = str if as_text or (column.affinity == "text" and not in_array) else _float
    if is_unknown(column) and field is not None and field["type"] == "bytes" and "name" not in field:
        return _text
    if field is None:
        return _by_column(column, binary, real)
    name = field.get("name")
    if name == "org.apache.kafka.connect.data.Decimal":
        return partial(_decimal, int(field["parameters"]["scale"]))
    if name is not None:
        return _NAMED.get(name, partial(_refuse, f"The encoding {name} is not supported"))
    if field["type"] == "bytes" and (column.kind == "bytea" or not as_text):
        return binary
    if column.kind == "bytea" and as_text:
        return partial(_refuse, f"Give the column the source's type, or set binary.handling.mode=bytes. {RESYNC}")
    if field["type"] in ("bytes", "struct", "map"):
        return partial(_refuse, "Give the column the source's type")
    if column.kind == "numeric" and field["type"] == "string":
        return _decimal_string
    return real if field["type"] in ("float", "double") else None


def _by_column(column: Column, binary: Convert, real: Convert) -> Convert | None:
    if is_unknown(column):
        return partial(_refuse, f"This type needs value.converter.schemas.enable=true. {RESYNC}")
    if column.kind in _PLAIN_KINDS:
        return None
    unit_us = 1000 if column.digits is not None and column.digits <= 3 else 1
    known: dict[str, Convert] = {
        "numeric": partial(_decimal, column.digits),
        "money": partial(_decimal, 2),
        "float4": real,
        "float8": real,
        "bytea": binary,
        "date": _date,
        "time": partial(_time, unit_us),
        "timestamp": partial(_timestamp, unit_us),
        "timestamptz": _iso,
        "interval": _interval,
    }
    return known[column.kind]


def _refuse(remedy: str, _value: Any) -> None:
    raise UnknownEncoding(remedy)


def _for_sqlite(is_exact: Fits | None, is_text: bool, value: Any) -> Any:
    """Converts a value whose encoding neither a schema nor the column's type shows."""
    if type(value) in (int, bool, bytes):
        return value
    if isinstance(value, dict):
        raise UnknownEncoding(f"Declare the column with the source's type, or enable the converter's schemas. {RESYNC}")
    if isinstance(value, list):
        return _unless_only_nulls(partial(_array_json, None), value)
    if type(value) is float and not is_text:
        return _float(value)
    if is_exact is not None and not is_exact(str(value)):
        raise Altered
    return str(value)


def _unless_only_nulls(convert: Convert, values: Any) -> Any:
    if _list(values) and values[0] is None and values.count(None) == len(values):
        raise OnlyNulls
    return convert(values)


def _array_text(element: Convert | None, values: list[Any]) -> str:
    def quoted(value: Any) -> str:
        text = str(value if element is None else element(value))
        return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'

    return "{" + ",".join("NULL" if value is None else quoted(value) for value in _list(values)) + "}"


def _array_json(element: Convert | None, values: list[Any]) -> str:
    converted = [value if value is None or element is None else element(value) for value in _list(values)]
    return json.dumps(converted, ensure_ascii=False, separators=(",", ":"), default=str)


def _list(values: Any) -> list[Any]:
    if not isinstance(values, list):
        raise UnknownEncoding("The value is not an array. Give the column the source's type")
    if values and type(values[0]) is str and _JAVA_ARRAY.fullmatch(values[0]):
        raise UnknownEncoding("The connector cannot send an array of several dimensions")
    return values


def _bytes(value: Any) -> bytes:
    return value if isinstance(value, bytes) else b64decode(value, validate=True)


def _text(value: Any) -> str:
    return _bytes(value).decode()


def _hex(value: Any) -> str:
    return "\\x" + _bytes(value).hex()


def _float(value: Any) -> float | str:
    number = float(value)
    return number if number == number else "NaN"  # SQLite would store NaN as null.


def _decimal(scale: int | None, value: Any) -> str:
    if type(value) is int or isinstance(value, Decimal):
        return f"{Decimal(value):f}"
    if isinstance(value, dict):
        scale, value = value["scale"], value["value"]
    try:
        return f"{Decimal(f'{int.from_bytes(_bytes(value), signed=True)}e{-scale}'):f}"  # type: ignore[operator]
    except FAILURES:
        raise UnknownEncoding(
            _DEFAULT_MODES.format("decimal.handling.mode") + f", including its scale. {RESYNC}"
        ) from None


def _decimal_string(value: str) -> str:
    return {"NAN": "NaN", "POSITIVE_INFINITY": "Infinity", "NEGATIVE_INFINITY": "-Infinity"}.get(value, value)


def _date(days: Any) -> str:
    if type(days) is not int:
        return _iso(days)
    return _INFINITE_DAYS.get(days) or _calendar(days, "")


def _timestamp(unit_us: int, count: Any) -> str:
    if type(count) is not int:
        return _iso(count)
    us = count * unit_us
    try:
        return (_EPOCH + timedelta(microseconds=us)).isoformat(" ")
    except OverflowError:
        if abs(us) >= _INFINITE_US:
            return "infinity" if us > 0 else "-infinity"
        return _calendar(us // _DAY_US, " " + _time(1, us % _DAY_US))


def _calendar(days: int, clock: str) -> str:
    """Formats a day of any year, and a time. Python's dates cover only the years 1 to 9999."""
    cycles, rest = divmod(days, _CYCLE_DAYS)
    day = _EPOCH + timedelta(days=rest)
    return _with_year(day.year + 400 * cycles, f"-{day.month:02}-{day.day:02}{clock}")


def _with_year(year: int, rest: str) -> str:
    return f"{year:04}{rest}" if year > 0 else f"{1 - year:04}{rest} BC"


def _time(unit_us: int, count: Any) -> str:
    if type(count) is not int:
        return _iso(count)
    if not 0 <= count * unit_us <= _DAY_US:
        raise UnknownEncoding(_DEFAULT_MODES.format("time.precision.mode") + f". {RESYNC}")
    seconds, us = divmod(count * unit_us, 1_000_000)
    return f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}" + (f".{us:06}" if us else "")


def _iso(value: Any) -> str:
    if isinstance(value, date | time):  # Avro's logical types
        return str(value)
    if not isinstance(value, str):
        raise UnknownEncoding("Give the column the source's type, with or without a time zone")
    if value.startswith(("+", "-", "0000-")) and (
        found := _SIGNED_YEAR.fullmatch(value if value[0] != "0" else f"+{value}")
    ):
        return _with_year(int(found[1]), found[2])
    return value


def _interval(value: Any) -> str:
    if not isinstance(value, str):
        raise UnknownEncoding(f"Set interval.handling.mode=string, because the default approximates months. {RESYNC}")
    return value


_NAMED: dict[str, Convert | None] = {
    **{f"io.debezium.data.{name}": None for name in ("Uuid", "Json", "Xml", "Enum", "Ltree", "Tsvector")},
    "io.debezium.data.VariableScaleDecimal": partial(_decimal, None),
    **{
        f"io.debezium.time.{name}": _iso
        for name in ("ZonedTimestamp", "ZonedTime", "IsoDate", "IsoTime", "IsoTimestamp")
    },
    **{f"io.debezium.time.{name}": _interval for name in ("Interval", "MicroDuration")},
    "io.debezium.time.MicroTime": partial(_time, 1),
    "io.debezium.time.MicroTimestamp": partial(_timestamp, 1),
    **{
        f"{package}.{name}": convert
        for package in ("io.debezium.time", "org.apache.kafka.connect.data")
        for name, convert in (("Date", _date), ("Time", partial(_time, 1000)), ("Timestamp", partial(_timestamp, 1000)))
    },
}
