"""Finds the values that a column of the target would round, cut or otherwise alter without an error. It has no I/O."""

import math
import re
import struct
from collections.abc import Callable, Mapping
from decimal import Decimal
from functools import partial
from typing import Any

from totalorder.cdc.replica.exactness import INTEGERS, STRINGS, TEXTS, is_unknown
from totalorder.cdc.replica.tables import Column

Fits = Callable[[Any], bool]
"""Returns whether a column stores a converted value exactly."""

_NUMBERS = INTEGERS | {"numeric", "money", "float4", "float8"}
_KINDS = {
    encoding: TEXTS | kinds
    for encodings, kinds in {
        "int8 int16 int32 int64 float double Decimal VariableScaleDecimal": _NUMBERS,
        "boolean": {"bool"},
        "string": STRINGS - {"uuid", "jsonb", "timetz", "tsvector"} | {"numeric", "money"},
        "Uuid": {"uuid"},
        "Json": {"json", "jsonb"},
        "Date IsoDate": {"date", "timestamp"},
        "Time MicroTime IsoTime": {"time"},
        "ZonedTime": {"timetz"},
        "Timestamp MicroTimestamp IsoTimestamp": {"timestamp"},
        "ZonedTimestamp": {"timestamptz"},
        "Interval": {"interval"},
    }.items()
    for encoding in encodings.split()
}
"""The kinds of PostgreSQL columns that keep the meaning of each encoding."""
_BYTES = {"name": 63, "char": 1}
_FRACTION = re.compile(r"\.(\d*[1-9])")
_NUMBER = re.compile(r"\s*[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?\s*", re.ASCII)
_INTERVAL_FIELDS = ("year", "month", "day", "hour", "minute")
_FLOAT_DIGITS = 9
"""The most digits that Java writes for a 32-bit float."""


def fits(column: Column, field: Mapping[str, Any] | None) -> Fits | None:
    """Returns the test for the values or array elements with the schema `field`, or None if all of them fit."""
    encoding = "" if field is None else field.get("name", field["type"]).rpartition(".")[2]
    return _in_sqlite(column, encoding) if column.affinity else _in_postgres(column, encoding)


def _in_postgres(column: Column, encoding: str) -> Fits | None:
    kind, length = column.kind, column.length
    if encoding in _KINDS and kind not in _KINDS[encoding] and not is_unknown(column):
        return lambda _: False
    if kind in ("float4", "float8"):
        return _in_float(kind, encoding)
    if kind in ("varchar", "bpchar") and length is not None:  # PostgreSQL cuts trailing spaces.
        return lambda value: len(text := str(value)) <= length or not text.endswith(" ")
    if kind in _BYTES:
        return lambda value: len(str(value).encode()) <= _BYTES[kind]
    if kind == "interval" and (last := column.declared.removesuffix("[]").split()[-1]) in _INTERVAL_FIELDS:
        return partial(_has_fields, _INTERVAL_FIELDS.index(last) + 1)
    digits = 2 if kind == "money" else column.digits
    return None if digits is None else partial(_has_scale if kind in _NUMBERS else _has_fraction, digits)


def _in_float(kind: str, encoding: str) -> Fits | None:
    if encoding == "float" or (kind == "float8" and encoding in ("", "double")):
        return None
    return _is_double if kind == "float8" else partial(_is_single, may_be_float=not encoding)


def _in_sqlite(column: Column, encoding: str) -> Fits | None:
    if column.affinity in ("text", "blob") or encoding in ("float", "double", "boolean", "int16", "int32"):
        return None
    has_integers = column.affinity == "numeric"
    is_number = encoding.endswith("Decimal") or column.kind in ("numeric", "money")

    def is_kept(value: Any) -> bool:
        if type(value) is not str:
            return has_integers or type(value) is not int or float(value) == value
        if not _NUMBER.fullmatch(value):
            return True
        is_whole = value.lstrip("-").isdecimal() and -(2**63) <= Decimal(value) < 2**63
        stored: float = int(value) if has_integers and is_whole else float(value)
        if has_integers and abs(stored) < 2**63 and stored == int(stored):
            stored = int(stored)
        return Decimal(str(stored)) == Decimal(value) if is_number else str(stored) == value

    return is_kept


def _has_scale(scale: int, value: Any) -> bool:
    text = str(value)
    whole, _, fraction = (f"{Decimal(text):f}" if "e" in text or "E" in text else text).partition(".")
    return not (fraction[scale:] if scale >= 0 else whole[scale:] + fraction).strip("0")


def _has_fraction(digits: int, value: Any) -> bool:
    found = _FRACTION.search(value)
    return found is None or len(found[1]) <= digits


def _has_fields(count: int, value: str) -> bool:
    """The connector writes all six fields of an interval."""
    return not any(map(float, re.findall(r"[\d.]+", value)[count:]))


def _is_double(value: Any) -> bool:
    return Decimal(repr(float(value))) == Decimal(value)


def _is_single(value: Any, *, may_be_float: bool) -> bool:
    number = Decimal(value)
    if not number.is_finite() or (may_be_float and len(number.normalize().as_tuple().digits) <= _FLOAT_DIGITS):
        return True
    (single,) = struct.unpack("f", struct.pack("f", float(number)))
    return math.isfinite(single) and number in (Decimal(repr(single)), Decimal(f"{single:.6g}"))
