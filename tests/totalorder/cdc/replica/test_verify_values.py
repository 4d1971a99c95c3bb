"""`cdc verify` ignores how SQLite stores a value, but not the smallest change of it."""

import pytest

from totalorder.cdc.replica.tables import Column
from totalorder.cdc.verify.values import normalizer


@pytest.mark.parametrize(
    ("kind", "source", "equal", "different"),
    [
        ("bool", "t", 1, 2),
        ("int8", "9007199254740993", 9007199254740993, 9007199254740992.0),
        ("numeric", "100.00", 100, 1),
        ("numeric", "0.00000010", 1e-7, 1e-6),
        ("numeric", "0.12345678901234567890", "0.1234567890123456789", 0.12345678901234568),
        ("money", "-$1,000.10", -1000.1, 1000.1),
        ("float4", "1.1", 1.100000023841858, 1.1000001),
        ("float8", "NaN", "NaN", "x"),
        ("bytea", "\\x00ff", b"\x00\xff", b"\x00"),
        ("text", "007", "007", 7),
        ("timestamptz", "2024-01-01 00:00:10+00", "2024-01-01T00:00:10.000000Z", "2024-01-01T00:00:10.000001Z"),
        ("timetz", "01:00:00+02", "23:00:00Z", "01:00:00Z"),
        ("interval", "P1MT-1.5S", "P0Y1M0DT0H0M-1.5S", "P0Y0M30DT0H0M-1.5S"),
        ("text[]", '{"a,b",NULL,"NULL",""}', '["a,b",null,"NULL",""]', '["a,b",null,null,""]'),
        ("int4[]", "{{1},{2}}", "{{1},{2}}", "[1,2]"),
        ("int4[]", "[0:1]={1,2}", "[0:1]={1,2}", "[1,2]"),
    ],
)
def test_only_equal_values_get_the_same_text(kind, source, equal, different):
    column = Column(name="v", kind=kind.removesuffix("[]"), is_array=kind.endswith("[]"))
    normalize = normalizer(column, with_sqlite=True)
    assert normalize(source) == normalize(equal) != normalize(different)
