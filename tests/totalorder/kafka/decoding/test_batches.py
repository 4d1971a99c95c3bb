"""The decoder agrees with kafka-python's, as Python and compiled, and names what is wrong with a bad batch."""

import random
import struct
from types import SimpleNamespace
from typing import Any

import cramjam
import pytest
from builders.kernel_input import compare_builds
from builders.packed_batches import CODECS, HEAD_BYTES, packed, zeros
from builders.record_batches import (
    ALL,
    LOG_APPEND_TIME,
    SAMPLES,
    batch,
    control,
    decoded,
    decoded_both_ways,
    old_messages,
    resealed,
    using_build,
)
from hypothesis import given, settings, strategies as st
from kafka import TopicPartition
from kafka.consumer.fetcher import Fetcher
from kafka.protocol.consumer import IsolationLevel
from kafka.record import MemoryRecords

from totalorder.kafka.block import RecordBlock
from totalorder.kafka.decoding import batches, fallback
from totalorder.kafka.decoding.batches import Part, decode, header_spans
from totalorder.kafka.headers import encode_varint
from totalorder.kafka.transport import Record

SMALL = st.binary(max_size=3)
PAYLOADS = st.none() | SMALL | st.integers(0, 300).map(bytes)
NAMES = st.sampled_from(["", "h", "ü" * 70])
HEADERS: st.SearchStrategy[Any] = st.just([]) | st.lists(st.tuples(NAMES, PAYLOADS), max_size=3)
RECORDS = st.lists(
    st.tuples(
        st.sampled_from([0, 0, 0, 1, 90, 20_000]),
        st.integers(0, 3) | st.integers(0, 1 << 45),
        *(PAYLOADS, PAYLOADS, HEADERS),
    ),
    min_size=1,
    max_size=12,
)
BATCHES = st.lists(
    st.tuples(
        RECORDS,
        st.sampled_from([0, 0, 0, 1, 2, 3, 3, 3, 4]),
        st.sampled_from([-1, 5, 6]),
        st.sampled_from([0, LOG_APPEND_TIME]),
        st.sampled_from([None, True, False]),
    ),
    min_size=1,
    max_size=5,
)


def log_of(batches: list[Any]) -> tuple[bytes, int]:
    """Returns the concatenated batches, including transaction markers, and their end offset."""
    content, end = b"", 0
    for records, compression, producer, attributes, commits in batches:
        content += batch(end, records, compression=compression, producer=producer, attributes=attributes)
        end += sum(skipped + 1 for skipped, *_ in records)
        if producer >= 0 and commits is not None:
            content += control(end, producer, commits=commits)
            end += 1
    return content, end


def reference(content, offset=0, aborted=()):
    part = Fetcher.PartitionRecords(
        offset,
        TopicPartition("a", 0),
        MemoryRecords(content),
        isolation_level=IsolationLevel.READ_COMMITTED,
        aborted_transactions=[SimpleNamespace(producer_id=who, first_offset=at) for who, at in aborted],
    )
    records = [
        (one.offset, one.key, one.value, tuple(one.headers), -1 if one.timestamp is None else one.timestamp)
        for one in part.take(ALL)
    ]
    return records, max(offset, part.next_fetch_offset), ""


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(BATCHES, st.integers(0, 9), st.lists(st.tuples(st.integers(5, 6), st.integers(0, 30))), st.integers(0, 70))
def test_a_log_decodes_as_in_kafka_python(written, offset, aborted, cut):
    content = log_of(written)[0][: -cut or None]
    assert decoded_both_ways(content, offset, aborted) == reference(content, offset, aborted)


@pytest.mark.parametrize(("magic", "codec"), [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2), (1, 3)])
@settings(max_examples=15, deadline=None)
@given(RECORDS, st.integers(40, 43))
def test_old_formats_decode_as_in_kafka_python(magic, codec, records, offset):
    content = old_messages(40, [record[1:4] for record in records], magic, codec) + batch(60, records)
    assert decoded_both_ways(content, offset) == reference(content, offset)


@given(BATCHES, st.integers(0, 20), st.integers(0, 2), st.booleans())
def test_only_offsets_without_a_record_or_a_marker_are_holes(written, offset, removed, aborts):
    """The skipped offsets of `log_of` stand for compacted records. Those in an aborted batch were never events."""
    written = [(records, *rest[:-1], None if rest[-1] is None else not aborts) for records, *rest in written]
    content, end = log_of(written)
    content += batch(end + removed, [(0, 0, None, None, [])])
    aborted = [(5, 0)] if aborts else []

    explained, at, is_aborting = {end + removed}, 0, aborts
    for records, _, producer, _, commits in written:
        for skipped, *_ in records:
            explained |= set(range(at if is_aborting and producer == 5 else at + skipped, at + skipped + 1))
            at += skipped + 1
        if producer >= 0 and commits is not None:
            explained.add(at)
            at, is_aborting = at + 1, is_aborting and producer != 5

    (found,) = decode(content, [Part(0, len(content), offset, aborted)])
    assert found.has_holes == (not explained >= set(range(offset, end + removed)))


def test_format_0_has_a_wrong_lz4_header_checksum():
    frame = b"\x04\x22\x4d\x18\x60\x40\x1a" + CODECS["lz4"][1](old_messages(4, [(0, None, b"v")], 0, 0))[15:]
    content = resealed(struct.pack(">qiIBBii", 4, 0, 0, 0, 3, -1, len(frame)) + frame)
    assert decoded_both_ways(content) == ([(4, None, b"v", (), -1)], 5, "")


def changed(content, at, form, value):
    content = bytearray(content)
    struct.pack_into(form, content, at, value)
    return bytes(content)


def record(*fields):
    content = b"".join(encode_varint(field) if isinstance(field, int) else field for field in (0, *fields))
    return encode_varint(len(content)) + content


def second(content, codec=0, count=1):
    return changed(packed(content, codec, count), 0, ">q", 1)


GOOD, ONE = record(0, 0, -1, 1, b"v", 0), [(0, 5, None, b"v", [])]
FAULTS = [
    (changed(second(GOOD), 8, ">i", -12), "impossible length"),
    (changed(second(GOOD), 8, ">i", 30), "impossible length"),
    (changed(second(GOOD), 16, "b", 3), "unknown message format"),
    (second(GOOD)[:-2] + b"w\0", "checksum"),
    (old_messages(1, [(0, None, b"v")], 1, 0)[:-1] + b"w", "checksum"),
    (second(GOOD, 5), "unknown compression"),
    (packed(GOOD, 0), "invalid offsets"),
    (second(GOOD * 2, count=2), "invalid offsets"),
    (second(record(0, 1, -1, -1, 0)), "invalid offsets"),
    (second(GOOD, count=1 << 30), "more than 4,194,304 records"),
    (second(GOOD, count=2), "lengths"),
    (second(GOOD + b"\0"), "lengths"),
    (second(record(0, 0, (1 << 63) - 1, -1, 0)), "lengths"),
    (second(record(0, 0, -1, 99, 0)), "lengths"),
    (second(record(0, 0, -1, -1, 1 << 60)), "lengths"),
    (second(record(0, 0, -1, -1, -1)), "lengths"),
    (second(record(b"\xff" * 10 + b"\0", 0, -1, -1, 0)), "lengths"),
    (second(b"\xff\xff\xff\xff\x07", 2), "bytes when decompressed"),
    *((second(b"rubbish", codec), "cannot be decompressed") for codec in range(1, 5)),
]


@pytest.mark.parametrize(("bad", "words"), FAULTS, ids=[words for _, words in FAULTS])
def test_decoding_stops_before_a_bad_batch(bad, words):
    records, after, fault = decoded_both_ways(batch(0, ONE) + bad + batch(9, ONE))
    assert (records, after) == ([(0, None, b"v", (), 5)], 1)
    assert words in fault


@settings(max_examples=300, deadline=None)
@given(st.lists(st.sampled_from(bytes.fromhex("41808f909fa0bfc1c2e0edeff0f4f5")), max_size=4).map(bytes))
def test_decoding_stops_at_the_record_whose_header_name_is_not_utf8(name):
    records, after, fault = decoded_both_ways(packed(GOOD + record(0, 1, -1, -1, 1, len(name), name, -1), 0, 2))
    is_valid = name.decode(errors="ignore").encode() == name
    assert (len(records), after, "UTF-8" in fault) == ((2, 2, False) if is_valid else (1, 1, True))


def test_a_header_name_that_is_not_utf8_can_be_accepted():
    content = packed(GOOD + record(0, 1, -1, -1, 1, 1, b"\xff", -1), 0, 2)
    for is_compiled in (False, True):
        with using_build(is_compiled=is_compiled):
            (found,) = decode(content, [Part(0, len(content), 0)], checks_names=False)
        assert (len(found.block), found.fault) == (2, "")


@settings(deadline=None)
@given(st.lists(st.lists(st.tuples(NAMES | st.sampled_from(["g", "hh"]), PAYLOADS), max_size=4), min_size=1), NAMES)
def test_the_last_header_with_a_name_is_found(rows, name):
    block = RecordBlock.of([Record("", 0, 0, b"h", b"h", tuple(headers), 0) for headers in rows])
    for is_compiled in (False, True):
        with using_build(is_compiled=is_compiled):
            found = [block.data[begin:end] for begin, end in header_spans(block, name.encode()).tolist()]
        assert found == [dict(headers).get(name) or b"" for headers in rows]


@pytest.mark.parametrize("sample", range(len(SAMPLES)))
def test_both_ways_agree_on_damage_to_any_byte(sample):
    content = SAMPLES[sample]
    damaged = [changed(content, at, "B", byte) for at in range(len(content)) for byte in (0, 127, 255)]
    assert len({decoded_both_ways(resealed(each), 0, [(5, 0)])[2] for each in damaged}) > 2


def test_both_builds_of_each_function_agree_on_random_damage():
    assert sum(compare_builds(random.Random(seed)) for seed in range(1_000)) > 500


def test_both_builds_compute_the_checksums_of_every_length():
    for size in range(300):
        content = batch(0, [(0, 5, None, random.Random(size).randbytes(size), [])])
        assert decoded_both_ways(content) == reference(content)


@pytest.mark.parametrize("is_compiled", [False, True])
@pytest.mark.parametrize("span", [(-1, 5), (5, 4), (0, 101)])
def test_a_part_outside_the_response_is_refused(span, is_compiled):
    with using_build(is_compiled=is_compiled), pytest.raises(ValueError, match="outside its buffer"):
        decode(bytes(100), [Part(*span, 0)])


def test_only_the_aborted_transaction_of_a_producer_is_dropped():
    content, end = log_of([(ONE, 0, 5, 0, commits) for commits in (True, False, True)])
    records, after, _ = decoded_both_ways(content, 0, [(5, 2)])
    assert ([each[0] for each in records], after) == ([0, 4], end)


@pytest.mark.parametrize("content", [batch(3, ONE), control(3, 5, commits=False)])
def test_a_batch_that_compaction_has_emptied_is_passed(content):
    assert decoded_both_ways(resealed(changed(content[:HEAD_BYTES], 57, ">i", 0)), 0, [(5, 0)]) == ([], 4, "")


def test_snappy_needs_no_framing():
    assert decoded_both_ways(packed(bytes(cramjam.snappy.compress_raw(GOOD)), 2))[0][0][2] == b"v"


@pytest.mark.parametrize(("records", "unused"), [(40, "decompress"), (400, "_inflate")])
def test_only_large_lz4_batches_get_a_library_call(records, unused, monkeypatch):
    content = batch(0, [(0, 5, b"%d" % number, b"abc" * number, []) for number in range(records)], compression=3)
    monkeypatch.delattr(batches, unused)
    assert decoded(content, is_compiled=True) == reference(content)


def test_compiled_lz4_reads_a_large_batch_among_small_ones(monkeypatch):
    content = batch(0, [(0, 5, b"%d" % number, b"abc" * number, []) for number in range(400)], compression=3)
    content += b"".join(batch(offset, [(0, 5, b"k", b"v", [])], compression=3) for offset in range(400, 420))
    monkeypatch.delattr(batches, "decompress")
    assert decoded(content, is_compiled=True) == reference(content)


@pytest.mark.parametrize("codec", sorted(CODECS))
def test_partitions_share_the_decompression_limit_of_a_response(codec, monkeypatch):
    monkeypatch.setattr(batches, "UNPACKED_BYTES", 6_000)
    content = b"".join(changed(zeros(1_000, codec), 0, ">q", offset) for offset in range(50))
    found = decode(content, [Part(0, len(content), 0)] * 2)
    assert [(len(each.block), each.next_offset, each.fault) for each in found] == [(3, 3, "")] * 2


@pytest.mark.parametrize("factor", [1, 2])
def test_only_a_high_rate_without_the_compiled_kernel_warns_and_only_once(factor, caplog):
    warning = fallback.FallbackWarning(iter(range(100)).__next__)
    for _ in range(99):
        warning.count(factor * fallback.RATE)
    assert ["Install a C compiler" in message for message in caplog.messages] == [True] * (factor - 1)
