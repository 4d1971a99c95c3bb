"""Tests the encoding and decoding of chunks, and the rejection of invalid ones."""

import json
import struct
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, strategies as st

from totalorder.errors import StateError
from totalorder.jobs.reading.chunk import _HEAD, COLUMNS, Chunk, decode, encode
from totalorder.sequencer.wire.stamps import Source

TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=5)


def ints(values: Any) -> Any:
    return np.array(values, dtype=np.int64)


@st.composite
def made(draw: st.DrawFn) -> Chunk:
    """Draws arbitrary chunks, both small ones and ones large enough to use narrow column types."""
    rows = draw(st.one_of(st.integers(0, 20), st.just(600)))
    names, count = draw(st.lists(TEXTS, max_size=4)), draw(st.integers(1, 3))
    sources = [Source(draw(TEXTS), draw(TEXTS), draw(st.integers(0, 2**31 - 1))) for _ in range(count)]
    chance = np.random.default_rng(draw(st.integers(0, 99)))
    span = draw(st.sampled_from([1, 3, 2**8, 2**16, 2**32, 2**40]))
    places = draw(st.sets(st.integers(0, rows - 1), max_size=3)) if rows else set()
    return Chunk(
        cut=draw(st.integers(0, 2**40)),
        topic_order=tuple(draw(st.lists(TEXTS, max_size=3))),
        sources=tuple(sources),
        names=tuple(names),
        source=np.sort(chance.integers(0, count, rows)),
        offset=draw(st.sampled_from([0, 2**33, 2**62])) + np.cumsum(chance.integers(1, 1 + span, rows)),
        timestamp_ms=chance.integers(-span, span, rows),
        crc=chance.integers(0, 2**32, rows),
        slice=chance.integers(0, min(span, 2**31), rows),
        topic=chance.integers(-1, len(names), rows),
        control={place: draw(st.binary(max_size=9)) for place in places},
    )


def assert_equal(one: Chunk, other: Chunk) -> None:
    for name in ("cut", "topic_order", "sources", "names", "control"):
        assert getattr(one, name) == getattr(other, name)
    for name in COLUMNS:
        column = getattr(other, name)
        assert np.can_cast(column.dtype, np.int64)
        assert getattr(one, name).tolist() == column.tolist()


@given(made())
def test_chunk_round_trips(chunk: Chunk) -> None:
    assert_equal(chunk, decode(encode(chunk)))
    assert encode(decode(encode(chunk))) == encode(chunk)


@given(made(), st.data())
def test_damaged_chunk_is_refused_or_decodes_to_a_valid_one(chunk: Chunk, data: st.DataObject) -> None:
    """Decoding damaged bytes must either return a well-formed chunk or raise StateError."""
    packed = bytearray(encode(chunk))
    for _ in range(data.draw(st.integers(1, 3))):
        packed[data.draw(st.integers(0, len(packed) - 1))] = data.draw(st.integers(0, 255))
    cut = data.draw(st.integers(0, len(packed)))
    for damaged in (bytes(packed), bytes(packed[:cut]), bytes(packed) + b"x"):
        try:
            found = decode(damaged)
        except StateError:
            continue
        assert_equal(found, decode(encode(found)))


def test_no_memory_is_taken_for_rows_that_are_not_there() -> None:
    columns: dict[str, Any] = {name: np.tile(getattr(small(), name), 200) for name in COLUMNS}
    packed = bytearray(encode(replace(small(), control={}, **columns)))
    magic, version, _, length = _HEAD.unpack_from(packed)
    _HEAD.pack_into(packed, 0, magic, version, 2**29, length)
    with pytest.raises(StateError, match="536870912 rows do not fit"):
        decode(bytes(packed))


def small() -> Chunk:
    return Chunk(
        cut=3,
        topic_order=("b", "a"),
        sources=(Source("a", "id-a", 0), Source("b", "id-b", 4)),
        names=("x", "y"),
        source=ints([0, 0, 1]),
        offset=ints([5, 9, 2]),
        timestamp_ms=ints([-1, 0, 7]),
        crc=ints([0, 2**32 - 1, 5]),
        slice=ints([0, 3, 1]),
        topic=ints([-1, 0, 1]),
        control={2: b"ask"},
    )


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"source": ints([0, 0, 2])}, "column source"),
        ({"source": ints([-1, 0, 1])}, "column source"),
        ({"offset": ints([5, 5, 2])}, "not ascending"),
        ({"offset": ints([9, 5, 2])}, "not ascending"),
        ({"offset": ints([-1, 5, 2])}, "column offset"),
        ({"crc": ints([0, 2**32, 5])}, "column crc"),
        ({"slice": ints([0, -1, 1])}, "column slice"),
        ({"topic": ints([-2, 0, 1])}, "column topic"),
        ({"topic": ints([-1, 0, 2])}, "column topic"),
        ({"control": {3: b""}}, "a row that does not exist"),
        ({"cut": -1}, "out of range"),
        ({"cut": "x"}, "wrong type"),
        ({"names": ("x", 5)}, "wrong type"),
        ({"topic_order": (None,)}, "wrong type"),
        ({"sources": (("a", "id-a", 0), ("b", 5, 4))}, "wrong type"),
        ({"sources": (("a", "id-a", 0), ("b", "id-b", -4))}, "out of range"),
        ({"sources": (("a", "id-a", 0), ("b", "id-b", True))}, "wrong type"),
        ({"control": {0: bytes(1_000_002)}}, "invalid control record size 1000002"),
    ],
)
def test_inconsistent_chunk_is_refused(change: dict[str, Any], reason: str) -> None:
    assert_equal(small(), decode(encode(small())))
    with pytest.raises(StateError, match=reason):
        decode(encode(replace(small(), **change)))


def test_bytes_that_are_not_a_chunk_are_refused() -> None:
    packed = encode(small())
    version = struct.pack("<4sH", b"TOCH", 2) + packed[6:]
    for data in (b"", b"TOCH", b"XXXX" + packed[4:], version, packed[:-1], packed + b"x"):
        with pytest.raises(StateError, match="Cannot decode a chunk from the source"):
            decode(data)
    for text in (b"[" * 5_000, b"{}", b"3", json.dumps({"columns": [["<i8", "x"]] * 6}).encode()):
        with pytest.raises(StateError):
            decode(struct.pack("<4sHII", b"TOCH", 1, 0, len(text)) + text)
