"""A table with the usual column types of PostgreSQL, and rows with ordinary, extreme and null values."""

COLUMNS = {
    # name: type, an ordinary value, an extreme value
    "small": ("smallint", "7", "-32768"),
    "big": ("bigint", "1234567890123", "9223372036854775807"),
    "single": ("real", "1.1", "NaN"),
    "wide": ("double precision", "0.1", "-Infinity"),
    "flag": ("boolean", "true", "false"),
    "price": ("numeric(10,2)", "-12.34", "99999999.99"),
    "whole": ("numeric(38)", "1234", "-12345678901234567890123456789012345678"),
    "free": ("numeric", "3.14159265358979323846264338327950288", "-0.0001"),
    "cash": ("money", "12.34", "-1000000.01"),
    "word": ("text", 'it\'s "naïve" %s :x \\ 😀', ""),
    "short": ("varchar(9)", "abc", "NULL"),
    "fixed": ("char(3)", "a", "xyz"),
    "day": ("date", "2024-02-29", "infinity"),
    "old_day": ("date", "1969-12-31", "-infinity"),
    "clock": ("time", "12:34:56.789012", "24:00:00"),
    "clock_ms": ("time(3)", "12:34:56.789", "00:00:00"),
    "clock_zone": ("timetz", "12:34:56.789+00", "00:00:00+00"),
    "moment": ("timestamp", "2024-02-29 12:34:56.789012", "infinity"),
    "old_moment": ("timestamp", "1969-12-31 23:59:59.999999", "-infinity"),
    "moment_ms": ("timestamp(3)", "2024-02-29 12:34:56.789", "-infinity"),
    "moment_s": ("timestamp(0)", "infinity", "12345-01-01 00:00:00"),
    "instant": ("timestamptz", "2024-02-29 12:34:56.789012+05:30", "infinity"),
    "old_instant": ("timestamptz", "1900-01-01 00:00:00+00", "-infinity"),
    "span": ("interval", "1 year 2 mons 3 days 04:05:06.789", "-1 day -00:00:01.5"),
    "uid": ("uuid", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "00000000-0000-0000-0000-000000000000"),
    "doc": ("json", '{"b": 1,  "a": [1.10, "x"]}', "null"),
    "docb": ("jsonb", '{"b": 1, "a": [1.10, "x"]}', '"text"'),
    "raw": ("bytea", "\\x00ff10", ""),
    "mood": ("mood", "happy", "so so"),
    "positive": ("positive", "5", "1"),
    "address": ("inet", "192.0.2.1/24", "2001:db8::1"),
    "markup": ("xml", "<a>b</a>", "<c/>"),
    "span_of": ("int4range", "[1,5)", "empty"),
    "numbers": ("int[]", "{1,NULL,3}", "{}"),
    "words": ("text[]", '{a,"b,c","d\\"e\\\\f",NULL,"NULL"}', '{""}'),
    "prices": ("numeric(6,2)[]", "{1.50,-2.25}", "{NULL}"),
    "frees": ("numeric[]", "{1.5,2.25}", "{}"),
    "days": ("date[]", "{2024-02-29}", "{}"),
    "moments": ("timestamp[]", '{"2024-02-29 12:34:56.789012"}', "{}"),
    "moments_ms": ("timestamp(3)[]", '{"2024-02-29 12:34:56.789"}', "{}"),
    "instants": ("timestamptz[]", '{"2024-02-29 12:34:56.789012+00"}', "{}"),
    "uids": ("uuid[]", "{a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11}", "{}"),
    "moods": ("mood[]", '{happy,"so so"}', "{}"),
    "docs": ("jsonb[]", '{"{\\"a\\": 1}"}', "{}"),
    "flags": ("boolean[]", "{t,f}", "{}"),
}
LARGE = {
    # name: type, a value that is stored out of line
    "word": ("text", "repeat('long', 1000)"),
    "raw": ("bytea", "decode(repeat('00ff', 2000), 'hex')"),
    "docb": ("jsonb", "to_jsonb(repeat('long', 1000))"),
    "numbers": ("int[]", "array(SELECT generate_series(1, 1000))"),
    "bigs": ("bigint[]", "array(SELECT generate_series(1, 1000))"),
    "words": ("text[]", "array_fill('long'::text, '{1000}')"),
    "uids": ("uuid[]", "array_fill(md5('')::uuid, '{300}')"),
}
TABLES = ("public.typed", "public.large")
SCHEMA = f"""
CREATE TYPE mood AS ENUM ('happy', 'so so');
CREATE DOMAIN positive AS int CHECK (VALUE > 0);
CREATE TABLE typed (id int PRIMARY KEY, {", ".join(f"{name} {kind}" for name, (kind, *_) in COLUMNS.items())});
ALTER TABLE typed ADD CHECK (array_ndims("prices") = 1);
CREATE TABLE large (id int PRIMARY KEY, n int, {", ".join(f"{name} {kind}" for name, (kind, _) in LARGE.items())});
ALTER TABLE large {", ".join(f"ALTER {name} SET STORAGE EXTERNAL" for name in LARGE)};
"""


def inserts(first: int) -> str:
    """Returns statements that insert three rows into `typed` and one into `large`, with ids from `first`."""
    rows = [", ".join(f"$v${column[at]}$v$" for column in COLUMNS.values()) for at in (1, 2)]
    return f"""
    INSERT INTO typed VALUES ({first}, {rows[0]}), ({first + 1}, {rows[1]});
    INSERT INTO typed (id) VALUES ({first + 2});
    INSERT INTO large VALUES ({first}, 0, {", ".join(value for _, value in LARGE.values())});
    """
