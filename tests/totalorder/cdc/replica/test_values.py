"""Debezium's encodings become the source's values, by schema and by the target's column."""

from datetime import UTC, date, datetime
from decimal import Decimal

import pytest

from totalorder.cdc import Change, Transaction
from totalorder.cdc.replica.database import choose_tables, connected
from totalorder.cdc.replica.writer import CannotApply, Writer


def named(name, kind="int64", **more):
    return {"type": kind, "name": name if name.startswith("org.") else f"io.debezium.{name}", **more}


def array_of(items):
    return {"type": "array", "items": items}


CENTS = named("org.apache.kafka.connect.data.Decimal", "bytes", parameters={"scale": "2"})
FREE = named("data.VariableScaleDecimal", "struct")
DAY, MICROS, MILLIS = named("time.Date", "int32"), named("time.MicroTimestamp"), named("time.Timestamp")
ZONED = named("time.ZonedTimestamp", "string")
PI = "3.14159265358979323846264338327950288"
CASES = [
    # The column's type, its schema, a value as the connector sends it, and the value in SQLite.
    ("numeric(10,2)", CENTS, "+y4=", -12.34),
    ("money", CENTS, "BNI=", 12.34),
    ("numeric", FREE, {"scale": 4, "value": "/w=="}, -0.0001),
    ("double precision", {"type": "double"}, "-Infinity", float("-inf")),
    ("real", {"type": "float"}, "NaN", "NaN"),
    ("bigint", {"type": "int64"}, 2**63 - 1, 2**63 - 1),
    ("date", DAY, 19782, "2024-02-29"),
    ("date", DAY, -735160, "0044-03-15 BC"),
    *(("date", DAY, days, "infinity") for days in (2146033979, -2147472692, -622191234)),
    *(("date", DAY, days, "-infinity") for days in (-2147472691, -625821272)),
    ("time", named("time.MicroTime"), 86_400_000_000, "24:00:00"),
    ("time(3)", named("time.Time", "int32"), 45296789, "12:34:56.789000"),
    ("timestamp", MICROS, -1, "1969-12-31 23:59:59.999999"),
    ("timestamp", MICROS, -63517780800000000, "0044-03-15 12:00:00 BC"),
    ("timestamp", MICROS, 2**63 - 1, "infinity"),
    ("timestamp(3)", MILLIS, -9223372036832400, "-infinity"),
    ("timestamp(0)", MILLIS, 327403382400000, "12345-01-01 00:00:00"),
    ("timestamptz", ZONED, "2024-02-29T07:04:56.789012Z", "2024-02-29T07:04:56.789012Z"),
    ("timestamptz", ZONED, "-0043-03-15T12:00:00.000000Z", "0044-03-15T12:00:00.000000Z BC"),
    ("interval", named("time.Interval", "string"), "P1Y2M-3DT4H5M6.789S", "P1Y2M-3DT4H5M6.789S"),
    ("jsonb", named("data.Json", "string"), '{"a": [1.10]}', '{"a": [1.10]}'),
    ("bytea", {"type": "bytes"}, "AP8Q", b"\x00\xff\x10"),
]
AVRO = [
    ("numeric(10,2)", Decimal("-12.34"), -12.34),
    ("numeric", {"scale": 4, "value": b"\xff"}, -0.0001),
    ("double precision", float("nan"), "NaN"),
    ("bytea", b"AP8Q", b"AP8Q"),
    ("date", date(2024, 2, 29), "2024-02-29"),
    ("timestamptz", datetime(2024, 2, 29, tzinfo=UTC), "2024-02-29 00:00:00+00:00"),
]


def stored(new_target, kind, cases):
    """Inserts one row with a column for each (type, schema, value, expected), and checks its values."""
    columns = ", ".join(f"c{at} {case[0]}" for at, case in enumerate(cases))
    schema = {f"c{at}": case[1] for at, case in enumerate(cases) if case[1]} or None
    change = Change("public.t", "insert", None, None, {f"c{at}": case[2] for at, case in enumerate(cases)}, schema)
    with connected(new_target(f"CREATE TABLE t ({columns})")) as target:
        Writer(target, choose_tables(target)[0]).commit([Transaction("shop:1", "shop", 1, 0, [change])], bool)
        for at, (declared, _, _, expected) in enumerate(cases):
            if kind == "sqlite":
                assert target.run(f"SELECT c{at} FROM t").scalar() == expected
            else:
                query = f"SELECT c{at}::text, %s::{declared}::text FROM t"
                found, wanted = target.connection.exec_driver_sql(
                    query, (expected if isinstance(expected, bytes) else str(expected),)
                ).one()
                assert found == wanted


def test_values_are_converted_by_schema(new_target, kind):
    stored(new_target, kind, [*CASES, ("text", FREE, {"scale": 35, "value": "PIE/ZjbZhPJZW2o3KlPQ"}, PI)])


def test_values_are_converted_by_the_target_column(new_target, kind):
    stored(new_target, kind, [(declared, None, value, expected) for declared, _, value, expected in CASES])


def test_values_from_avro_are_converted(new_target, kind):
    stored(new_target, kind, [(declared, None, value, expected) for declared, value, expected in AVRO])


@pytest.mark.parametrize("has_schema", [True, False])
def test_arrays_are_converted(new_target, kind, has_schema):
    cases = [
        ("text[]", {"type": "string"}, ['a"\\', None, "NULL"], r'{"a\"\\",NULL,"NULL"}', r'["a\"\\",null,"NULL"]'),
        ("date[]", DAY, [19782], "{2024-02-29}", '["2024-02-29"]'),
        ("numeric[]", FREE, [{"scale": 2, "value": "AOE="}], "{2.25}", '["2.25"]'),
        ("bytea[]", {"type": "bytes"}, ["AP8="], r'{"\\x00ff"}', r'["\\x00ff"]'),
    ]
    at = -1 if kind == "sqlite" else -2
    stored(new_target, kind, [(case[0], has_schema and array_of(case[1]), case[2], case[at]) for case in cases])


@pytest.mark.parametrize(
    ("declared", "field", "value", "remedy"),
    [
        ("numeric(10,2)", None, "12.34", "decimal.handling.mode"),
        ("numeric(10,2)", None, 12.34, "decimal.handling.mode"),
        ("numeric", None, "BNI=", "including its scale"),
        ("time(3)", None, 45296789012, "time.precision.mode"),
        ("timestamptz", None, 1709210096789012, "with or without a time zone"),
        ("interval", None, 14706789000, "interval.handling.mode=string"),
        ("interval", named("time.MicroDuration"), 14706789000, "interval.handling.mode=string"),
        ("bytea", None, "not base64", "cdc check"),
        ("point", None, {"x": 1.0, "y": 2.0}, "source's type|not supported"),
        ("timestamp", named("time.NanoTimestamp"), 1, "NanoTimestamp is not supported"),
    ],
)
def test_an_unknown_encoding_stops(new_target, kind, declared, field, value, remedy):
    with pytest.raises(CannotApply, match=f"shop:1 to public.t: unknown encoding in the column 'c0'.*({remedy})"):
        stored(new_target, kind, [(declared, field, value, None)])
