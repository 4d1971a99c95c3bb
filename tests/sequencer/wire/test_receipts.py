"""Receipts survive a round trip in any number of records, and invalid records give clear errors."""

import json
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from builders.sources import src
from hypothesis import given, strategies as st

from totalorder.errors import SettingsError, WireError
from totalorder.sequencer.wire import receipts as module
from totalorder.sequencer.wire.limits import MAX_TIME_MS
from totalorder.sequencer.wire.receipts import HEADERS, Outcome, Receipts, encode_receipts
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.sequencer.wire.stamps import Source

Row = tuple[object, ...]
BIG = 2**63 - 1
names = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=255)
ids = st.text("0-A", max_size=64)
sources = st.builds(Source, names, ids, st.integers(0, 2**31 - 1))


def ints(values: list[int]) -> Any:
    return np.array(values, dtype=np.int64)


@st.composite
def journals(draw: st.DrawFn) -> Receipts:
    """Generates deliveries, including unrealistic ones with numbers anywhere in the 64-bit range."""
    count = draw(st.integers(1, 30))

    def column(values: st.SearchStrategy[int]) -> list[int]:
        return draw(st.lists(values, min_size=count, max_size=count))

    topics = tuple(draw(st.lists(names, min_size=1, max_size=4, unique=True)))
    places = tuple(draw(st.lists(sources, min_size=1, max_size=4, unique=True)))
    positive = st.one_of(st.integers(1, 100), st.integers(1, 2**62 - 1))
    lost = np.array(draw(st.lists(st.booleans(), min_size=count, max_size=count)))
    n = np.where(lost & (ints(column(st.integers(0, 1))) == 0), 0, ints(column(positive)))
    outcomes = {
        "has_outcomes": True,
        "index": ints(draw(st.lists(positive, min_size=count, max_size=count, unique=True))),
        "outcome": ints(column(st.integers(0, len(Outcome) - 1))),
        "attempts": ints(column(st.sampled_from([0, 1, 1, 2**31 - 1]))),
        "errors": ("", "ValueError", "É" * 200),
        "error": ints(column(st.sampled_from([0, 0, 2, 1]))),
        "out_of_order": ints(column(st.integers(0, 1))) == 0,
        "inferred": ints(column(st.integers(0, 1))) == 0,
        "before_grant": np.full(count, draw(st.booleans())),
    }
    has_digest = ints(column(st.integers(0, 3))) > 0
    replica = {
        "replica_of": "ledger",
        "code_version": draw(names)[:100],
        **{name: np.where(has_digest, column(st.integers(0, 2**32 - 1)), -1) for name in module.DIGESTS},
    }
    return Receipts(
        **(replica if draw(st.booleans()) else {}),
        **(outcomes if draw(st.booleans()) else {}),
        domain="d.e-f",
        id=draw(st.sampled_from(["s", "a" * 128, "me@here:1"])),
        nonce="n0",
        topics=topics,
        sources=places,
        generation=ints(sorted(column(positive))),
        sequence=ints(sorted(draw(st.sets(positive, min_size=count, max_size=count)))),
        topic=ints(column(st.integers(0, len(topics) - 1))),
        source=ints(column(st.integers(0, len(places) - 1))),
        offset=ints(column(st.integers(0, BIG))),
        n=n,
        g=ints(column(positive)),
        redelivered=np.array(draw(st.lists(st.booleans(), min_size=count, max_size=count))),
        lost=lost,
        compacted=lost & (n > 0) & (ints(column(st.integers(0, 1))) == 0),
        delivered_ms=ints(column(st.integers(0, MAX_TIME_MS))),
    )


def rows(receipts: Receipts) -> list[Row]:
    """Returns all fields of each delivery, with the names resolved."""
    head = (receipts.domain, receipts.id, receipts.nonce, receipts.has_outcomes, receipts.replica_of)
    head += (receipts.code_version,)
    digests = (getattr(receipts, name).tolist() or [-1] * len(receipts) for name in module.DIGESTS)
    plain = ("generation", "sequence", "offset", "n", "g", "redelivered", "lost", "compacted", "delivered_ms")
    plain += ("index", "outcome", "attempts", "out_of_order", "inferred", "before_grant")
    return [
        (*head, receipts.topics[topic], receipts.sources[source], receipts.errors[error], *rest)
        for topic, source, error, *rest in zip(
            receipts.topic.tolist(),
            receipts.source.tolist(),
            receipts.error.tolist(),
            *(getattr(receipts, name).tolist() for name in plain),
            *digests,
            strict=True,
        )
    ]


def some(count: int = 3) -> Receipts:
    up = np.arange(1, count + 1, dtype=np.int64)
    return Receipts(
        domain="d",
        id="s",
        nonce="n",
        topics=("T", "X"),
        sources=(src("T", 0), src("X", 1)),
        generation=up * 0 + 1,
        sequence=up,
        topic=up % 2,
        source=up % 2,
        offset=up * 10,
        n=up,
        g=up * 2,
        redelivered=up > 2,
        lost=up == 2,
        delivered_ms=up * 1000,
    )


@pytest.mark.slow
@given(receipts=journals())
def test_receipts_round_trip(receipts: Receipts) -> None:
    (record,) = encode_receipts(receipts)
    out = decode_receipts(record.value, dict(record.headers))
    assert rows(out) == rows(receipts)
    assert out.redelivered.dtype == out.lost.dtype == np.bool_


def test_only_a_loss_may_lack_a_sequence_number() -> None:
    none = np.zeros(3, dtype=np.int64)
    with pytest.raises(ValueError, match="n is out of range"):
        replace(some(), n=none)
    assert len(replace(some(), n=none, lost=np.ones(3, dtype=np.bool_))) == 3


@pytest.mark.slow
@given(receipts=journals(), limit=st.integers(1, 2_000))
def test_each_receipts_record_decodes_independently(receipts: Receipts, limit: int) -> None:
    records = encode_receipts(receipts, max_part_bytes=limit)
    parts = [decode_receipts(record.value, dict(record.headers)) for record in records]
    assert all(len(record.value) <= limit or len(part) == 1 for record, part in zip(records, parts, strict=True))
    assert [row for part in parts for row in rows(part)] == rows(receipts)


def test_many_deliveries_go_in_several_records_and_take_few_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    many = some(10_000)
    (record,) = encode_receipts(many)
    assert len(record.value) < 2 * len(many)
    monkeypatch.setattr(module, "MAX_RECEIPTS_PER_RECORD", 3_000)
    records = encode_receipts(many)
    assert [len(decode_receipts(record.value, dict(HEADERS))) for record in records] == [2_500] * 4


def test_no_deliveries_make_no_record() -> None:
    assert encode_receipts(some(0)) == ()


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"id": "a/b"}, "is invalid"),
        ({"nonce": ""}, "is invalid"),
        ({"topics": ("T", "")}, "topics"),
        ({"topics": ("T",)}, "topic is out of range"),
        ({"sources": (src("T"), src("X", -1))}, "not a valid event partition"),
        ({"sources": (src("T"), src("X", 2**31))}, "not a valid event partition"),
        ({"sources": (src("T"), src("X", 1, "i" * 65))}, "not a valid event partition"),
        ({"sources": (src("T"),)}, "source is out of range"),
        ({"generation": ints([0, 1, 1])}, "generation is out of range"),
        ({"generation": ints([2, 2, 1])}, "generation decreases"),
        ({"sequence": ints([0, 1, 2])}, "sequence is out of range"),
        ({"sequence": ints([1, 1, 2])}, "sequence does not increase"),
        ({"offset": ints([-1, 0, 0])}, "offset is out of range"),
        ({"n": ints([1, 2, 0])}, "n is out of range"),
        ({"g": ints([1, 2, -BIG])}, "g is out of range"),
        ({"g": ints([1, 2, 2**62])}, "g is out of range"),
        ({"n": ints([1, 2, 2**62])}, "n is out of range"),
        ({"sequence": ints([1, 2, 2**62])}, "sequence is out of range"),
        ({"delivered_ms": ints([1, 2, MAX_TIME_MS + 1])}, "delivered_ms is out of range"),
        ({"offset": ints([1, 2])}, "differ in length"),
    ],
)
def test_invalid_receipts_cannot_be_constructed(wrong: dict[str, Any], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        replace(some(), **wrong)


def test_invalid_domain_is_refused() -> None:
    with pytest.raises(SettingsError, match="domain"):
        replace(some(), domain="a b")


@pytest.mark.parametrize(
    ("headers", "why"),
    [
        ({}, "no header kind=receipts"),
        ({"kind": b"stamps", "version": b"1"}, "no header kind=receipts"),
        ({"kind": b"receipts", "version": b"1"}, "version b'1'"),
        ({"kind": b"receipts"}, "version None"),
    ],
)
def test_foreign_headers_are_refused_by_name(headers: dict[str, bytes], why: str) -> None:
    (record,) = encode_receipts(some())
    with pytest.raises(WireError) as caught:
        decode_receipts(record.value, headers)
    assert why in str(caught.value)


def test_no_value_and_a_bomb_are_refused() -> None:
    with pytest.raises(WireError, match="no value"):
        decode_receipts(None, dict(HEADERS))
    bomb = bytes(pa.compress(bytes(70_000_000), codec="zstd", asbytes=True))
    with pytest.raises(WireError, match="more than 24000000 bytes"):
        decode_receipts(bomb, dict(HEADERS))


@given(junk=st.binary(max_size=200))
def test_junk_is_refused(junk: bytes) -> None:
    for value in (junk, bytes(pa.compress(junk, codec="zstd", asbytes=True))):
        with pytest.raises(WireError):
            decode_receipts(value, dict(HEADERS))


def decoded_or_refused(value: bytes) -> None:
    """Untrusted bytes must give consistent receipts or a WireError. Anything else fails the test."""
    try:
        out = decode_receipts(value, dict(HEADERS))
    except WireError:
        return
    assert 0 < len(rows(out)) == len(out)


@pytest.mark.slow
@given(receipts=journals(), cuts=st.lists(st.tuples(st.integers(0), st.integers(0, 255)), min_size=1, max_size=8))
def test_changed_bytes_never_raise_anything_else(receipts: Receipts, cuts: list[tuple[int, int]]) -> None:
    (record,) = encode_receipts(receipts)
    raw = pa.CompressedInputStream(pa.BufferReader(record.value), "zstd").read()
    for whole, pack in ((record.value, bytes), (raw, packed)):
        changed = bytearray(whole)
        for at, byte in cuts:
            changed[at % len(changed)] = byte
        decoded_or_refused(pack(bytes(changed)))
        decoded_or_refused(pack(bytes(changed[: cuts[0][0] % len(changed)])))


def packed(raw: bytes) -> bytes:
    return bytes(pa.compress(raw, codec="zstd", asbytes=True))


def forged(directory: object, batches: int = 1, **columns: pa.Array) -> bytes:
    """Builds a record from the columns of `some`, with overrides, and this directory (as text or as an object)."""
    (record,) = encode_receipts(some())
    with pa.ipc.open_stream(pa.CompressedInputStream(pa.BufferReader(record.value), "zstd").read()) as reader:
        batch = reader.read_next_batch()
    text = directory if isinstance(directory, bytes) else json.dumps(directory).encode()
    schema = batch.schema.with_metadata({b"totalorder": text})
    arrays = [columns.get(field.name, batch.column(field.name)) for field in schema]
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, schema) as writer:
        for _ in range(batches):
            writer.write_batch(pa.record_batch(arrays, schema=schema))
    return packed(sink.getvalue().to_pybytes())


DIRECTORY = {
    "domain": "d",
    "id": "s",
    "nonce": "n",
    "topics": ["T", "X"],
    "sources": [["T", "id-T", 0], ["X", "id-X", 1]],
}
json_values = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=5)),
    lambda inner: st.one_of(st.lists(inner, max_size=4), st.dictionaries(st.text(max_size=5), inner, max_size=4)),
    max_leaves=6,
)


def test_forged_record_with_a_valid_directory_is_decoded() -> None:
    assert rows(decode_receipts(forged(DIRECTORY), dict(HEADERS))) == rows(some())


@given(
    name=st.sampled_from([*DIRECTORY, *module.RUNS, *module.FLAGS, "errors", "index_shift", "other"]), value=json_values
)
def test_forged_directories_never_raise_anything_else(name: str, value: object) -> None:
    decoded_or_refused(forged(DIRECTORY | {name: value}))


@given(directory=json_values)
def test_foreign_directories_are_refused(directory: object) -> None:
    with pytest.raises(WireError):
        decode_receipts(forged(directory), dict(HEADERS))


@given(
    name=st.sampled_from(["generation", "sequence", "offset", "n", "g", "delivered_ms"]),
    values=st.lists(st.one_of(st.none(), st.integers(-BIG - 1, BIG)), min_size=3, max_size=3),
)
def test_forged_columns_never_raise_anything_else(name: str, values: list[int | None]) -> None:
    decoded_or_refused(forged(DIRECTORY, **{name: pa.array(values, pa.int64())}))


def test_columns_that_are_compressed_once_more_are_not_unpacked() -> None:
    """Arrow would decompress them without a limit, and 472 bytes can expand to a gigabyte."""
    (record,) = encode_receipts(some())
    with pa.ipc.open_stream(pa.CompressedInputStream(pa.BufferReader(record.value), "zstd").read()) as reader:
        schema = reader.schema
    size = 1_000_000
    arrays = [pa.array(np.zeros(size), field.type) for field in schema]
    for compression in ("zstd", "lz4", None):
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, schema, options=pa.ipc.IpcWriteOptions(compression=compression)) as writer:
            writer.write_batch(pa.record_batch([array[: size if compression else 200_000] for array in arrays], schema))
        before, why = pa.total_allocated_bytes(), "compressed twice" if compression else "200000 rows"
        with pytest.raises(WireError, match=why):
            decode_receipts(packed(sink.getvalue().to_pybytes()), dict(HEADERS))
        assert pa.total_allocated_bytes() - before < size


def test_receipts_that_a_reader_would_not_take_go_in_several_records(monkeypatch: pytest.MonkeyPatch) -> None:
    many = some(1_000)
    monkeypatch.setattr(module, "MAX_RAW_RECEIPTS_BYTES", 30_000)
    records = encode_receipts(many)
    assert len(records) > 1
    assert [row for record in records for row in rows(decode_receipts(record.value, dict(HEADERS)))] == rows(many)


def test_records_that_the_encoder_never_writes_are_refused() -> None:
    missing = pa.array([1, None, 1], pa.int64())
    for value, why in (
        (forged(DIRECTORY, n=missing), "a value is missing"),
        (forged(DIRECTORY, batches=0), "End of Arrow stream"),
        (forged(b"[" * 100_000), "nested too deep"),
    ):
        with pytest.raises(WireError, match=why):
            decode_receipts(value, dict(HEADERS))


@pytest.mark.parametrize("flags", ["01", "0000", "zz", 1])
def test_flags_of_compacted_events_must_fit_the_rows(flags: object) -> None:
    assert not decode_receipts(forged(DIRECTORY | {"compacted": "00"}), dict(HEADERS)).compacted.any()
    with pytest.raises(WireError, match="Cannot read a receipts record"):
        decode_receipts(forged(DIRECTORY | {"compacted": flags}), dict(HEADERS))


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ({"outcome": [2, 1]}, "do not cover"),
        ({"outcome": [4, 1, -1, 1]}, "do not cover"),
        ({"outcome": [3]}, "not pairs"),
        ({"outcome": [3, True]}, "not pairs"),
        ({"outcome": [3, 8]}, "outcome is out of range"),
        ({"attempts": [3, 2**31]}, "attempts is out of range"),
        ({"attempts": [3, 2**64]}, "Overflow"),
        ({"error": [3, 1]}, "error is out of range"),
        ({"errors": ["x" * 201]}, "invalid name"),
        ({"errors": "abc"}, "not a list"),
        ({"index_shift": [3, -1]}, "index is out of range"),
        ({"index_shift": [3, BIG]}, "index is out of range"),
        ({"index_shift": [1, 2, 2, 0]}, "same index"),
        ({"replica_of": "a b"}, "replica_of is invalid"),
        ({"code_version": "x" * 101}, "too long"),
        ({"code_version": 1}, "not text"),
        ({"digests": "AAAAAA=="}, "digest_base"),
        ({"digests": "AAAAAA==", "digest_base": [3, 0]}, "1 digests for 3 rows"),
        ({"digests": "AAAAAA==", "digest_base": [2, -1, 1, 2**32]}, "digest_base is out of range"),
        ({"digests": "AAAA", "digest_base": [2, -1, 1, 0]}, "multiple of element size"),
        ({"digests": "?", "digest_base": [3, -1]}, "base64"),
    ],
)
def test_invalid_outcomes_are_refused(keys: dict[str, object], why: str) -> None:
    with pytest.raises(WireError, match=why):
        decode_receipts(forged(DIRECTORY | keys), dict(HEADERS))


def test_a_digest_takes_little_more_than_its_four_bytes() -> None:
    digests = np.random.default_rng(1).integers(0, 2**32, 10_000)
    (plain,) = encode_receipts(some(10_000))
    (record,) = encode_receipts(replace(some(10_000), digest=digests, digest_sum=(np.cumsum(digests) + 9) % 2**32))
    assert len(record.value) < len(plain.value) + 45_000


def test_ordinary_outcomes_share_one_entry() -> None:
    ones = np.ones(10_000, np.int64)
    (plain,) = encode_receipts(some(10_000))
    (record,) = encode_receipts(replace(some(10_000), has_outcomes=True, outcome=ones, attempts=ones))
    assert len(record.value) < len(plain.value) + 100
