"""Both builds of the converters store what the columns' codecs do, although they skip them for common values."""

from enum import IntEnum, StrEnum

import pytest
import sqlalchemy as sa
from harness.native import interpreted

from totalorder.service.rows import converters
from totalorder.service.rows.columns import Unfit, codec_of

builds = pytest.mark.parametrize("build", [converters, interpreted(converters)], ids=["compiled", "python"])
INTEGERS = [sign * 2**bits + step for bits in (0, 15, 31, 63, 70) for sign in (1, -1) for step in (-1, 0, 1)]
TEXTS = [start + "a" * length for start in ("", "é", "€", "\0", "\ud800") for length in range(6)]
OTHERS = [None, True, 1.0, b"a", "a\0", IntEnum("Size", "ONE").ONE, StrEnum("Letter", "A").A]


def outcome_of(store, value):
    try:
        stored = store(value)
    except Unfit as unfit:
        return type(unfit), str(unfit)
    return type(stored), stored


@builds
@pytest.mark.parametrize(
    "codec",
    [
        *map(codec_of, (sa.SmallInteger(), sa.Integer(), sa.BigInteger(), sa.String(3), sa.Text(), sa.Float())),
        codec_of(sa.Text(), max_bytes=4),
    ],
    ids=lambda codec: codec.kind,
)
def test_a_column_stores_what_its_codec_does(build, codec):
    rule = build.ColumnRule("value", codec, codec.store, is_key=False)
    for value in (*INTEGERS, *TEXTS, *OTHERS):
        assert outcome_of(rule.stored, value) == outcome_of(codec.store, value), repr(value)


class KeyChanged(Exception):
    pass


def refuse_key():
    raise KeyChanged


def converter_of(build):
    codecs = {"name": codec_of(sa.Text()), "count": codec_of(sa.Integer()), "share": codec_of(sa.Float())}
    rules = [build.ColumnRule(name, codec, codec.store, is_key=name == "name") for name, codec in codecs.items()]
    return build.Converter(rules, refuse_key)


@builds
def test_each_new_row_has_the_columns_and_no_other_attribute(build):
    converter = converter_of(build)
    first = converter.stored({"name": "ann", "count": 1, "share": 2, "note": "unmapped"})
    second = converter.stored({"name": "bob", "count": 3, "share": 4})
    assert repr(first) == "{'name': 'ann', 'count': 1, 'share': 2.0}"
    assert repr(second) == "{'name': 'bob', 'count': 3, 'share': 4.0}"


@builds
def test_only_another_value_makes_a_new_row(build):
    converter = converter_of(build)
    before = {"name": "ann", "count": 1_000, "share": 2.0}
    assert converter.changed(before, {"name": "ANN".lower(), "count": int("1000"), "share": 2}) is before

    assert converter.changed(before, before | {"count": 5, "share": 6}) == {"name": "ann", "count": 5, "share": 6.0}
    assert before == {"name": "ann", "count": 1_000, "share": 2.0}
    with pytest.raises(KeyChanged):
        converter.changed(before, before | {"name": "bob"})
