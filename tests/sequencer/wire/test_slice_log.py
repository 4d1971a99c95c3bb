"""The slice log's format and rules: every reader derives the same slices, wherever it starts and whoever wrote."""

import random
import struct
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pytest
import zstandard
from builders.slices import MemoryLog, key_value, layout_of, sample_value
from hypothesis import given, strategies as st

from totalorder.errors import WireError
from totalorder.sequencer.order import pi_order, ranks_by_name
from totalorder.sequencer.slice_author import Sample, SliceAuthor
from totalorder.sequencer.wire.limits import MAX_TIME_MS
from totalorder.sequencer.wire.slices.log import KEY_EVERY, SliceLog, find_key, slice_order_with_tau
from totalorder.sequencer.wire.slices.records import (
    ADVANCE,
    MAX_OFFSET,
    SampleRecord,
    decode_record,
    encode_record,
    topic_hash,
)

LAYOUT = layout_of({"b": 2, "a": 1})
YEAR_MS = 365 * 86_400_000


def slices(values, first=0):
    log = SliceLog()
    found = (log.add(offset, value) for offset, value in enumerate(values) if offset >= first)
    return [
        (piece.offset, piece.time_ms, [(part.source[::2], part.begin, part.end) for part in piece.ranges])
        for piece in found
        if piece is not None
    ]


def test_only_a_higher_end_counts_and_time_always_rises():
    values = [
        sample_value(LAYOUT, {0: 9}, 5),  # before the first key
        key_value(1, LAYOUT, [2, 0, 0], 10),
        sample_value(LAYOUT, {2: 1, 0: 5}, 100),
        sample_value(LAYOUT, {0: 4, 1: 3}, 90),
        sample_value(LAYOUT, {0: 5}, 101),
        sample_value(layout_of({"c": 1, "a": 2}), {0: 7, 2: 7}, 200),  # an unknown topic and an unknown partition
    ]
    assert slices(values) == [
        (2, 100, [(("b", 0), 2, 5), (("a", 0), 0, 1)]),
        (3, 101, [(("b", 1), 0, 3)]),
        (4, 102, []),
        (5, 200, []),
    ]


def test_a_key_at_another_offset_than_it_expected_is_void():
    other = layout_of({"b": 2})
    values = [key_value(0, LAYOUT, [0, 0, 0]), sample_value(LAYOUT, {0: 5}), key_value(1, other, [0, 0])]
    values.append(sample_value(LAYOUT, {0: 6, 2: 1}))
    assert slices(values)[-1][2] == [(("b", 0), 5, 6), (("a", 0), 0, 1)]
    assert slices(values, first=1) == []


def test_a_new_layout_keeps_known_ends_and_starts_new_partitions_at_the_key():
    grown = layout_of({"a": 2, "c": 1})
    values = [key_value(0, LAYOUT, [0, 0, 3]), key_value(1, grown, [9, 0, 4]), sample_value(grown, {0: 10, 2: 6})]
    assert slices([*values, sample_value(LAYOUT, {0: 1})]) == [
        (2, 1, [(("a", 0), 3, 10), (("c", 0), 4, 6)]),
        (3, 2, []),
    ]


def test_a_slice_is_a_backlog_by_its_size_in_the_log():
    log, layout = SliceLog(), replace(LAYOUT, backlog_above=5)
    log.add(0, key_value(0, layout, [0, 0, 0]))
    assert not log.add(1, sample_value(layout, {0: 3, 1: 2})).is_backlog
    assert log.add(2, sample_value(layout, {0: 6, 1: 5})).is_backlog


def key_with(head, ends=b"\0" * 8):
    text = head.encode()
    return struct.pack("<BBq", 1, 1, 0) + zstandard.compress(struct.pack("<I", len(text)) + text + ends)


HEAD = (
    '{"at":1,"incarnation":1,"heartbeat_ms":200,"backlog_above":9,"topic_by":"key","topic_order":[],'
    '"topics":[["a","i",1]]}'
)
INVALID = {
    "null": None,
    "empty": b"",
    "later version": b"\x02" + sample_value(LAYOUT, {0: 1})[1:],
    "unknown flag": b"\x01\x08" + sample_value(LAYOUT, {0: 1})[2:],
    "cut short": sample_value(LAYOUT, {0: 1})[:-1],
    "negative time": sample_value(LAYOUT, {0: 1}, -1),
    "time too late": sample_value(LAYOUT, {0: 1}, MAX_TIME_MS + 1),
    "end too high": sample_value(LAYOUT, {0: MAX_OFFSET + 1}),
    "bomb": struct.pack("<BBq", 1, 4, 0) + zstandard.compress(bytes(200_000_000)),
    "key: no ends": key_with(HEAD, b""),
    "key: negative end": key_with(HEAD, b"\xff" * 8),
    "key: no topics": key_with(HEAD.replace('[["a","i",1]]', "[]"), b""),
    "key: too many partitions": key_with(HEAD.replace('"i",1', '"i",100001')),
    "key: escape in a name": key_with(HEAD.replace('"a"', '"\\u001b"')),
    "key: topic_by": key_with(HEAD.replace('"key"', "7")),
    "key: not an object": key_with("[1]"),
}


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_record_is_named_and_changes_nothing(name):
    assert decode_record(key_with(HEAD)).layout.topic_by == "key"
    with pytest.raises(WireError, match="Invalid record in the slice log"):
        decode_record(INVALID[name])
    values = [key_value(0, LAYOUT, [0, 0, 0]), INVALID[name], sample_value(LAYOUT, {0: 2}, 7)]
    assert slices(values) == [(2, 7, [(("b", 0), 0, 2)])]


@given(st.binary(max_size=60), st.sampled_from([b"", b"\x01\x00", b"\x01\x01", b"\x01\x04"]))
def test_any_bytes_leave_the_log_readable(junk, head):
    values = [key_value(0, LAYOUT, [0, 0, 0]), head + junk, sample_value(LAYOUT, {0: 2})]
    assert slices(values)[-1][2] == [(("b", 0), 0, 2)]


def test_a_wide_sample_is_compressed():
    layout = layout_of({"a": 1_000})
    value = sample_value(layout, {place: 5_000 + place % 7 for place in range(1_000)})
    assert len(value) < 4_000
    assert decode_record(value).advances["end"].tolist() == [5_000 + place % 7 for place in range(1_000)]


def raced(seed, steps):
    """A log from three samplers with stale views and wrong clocks, whose records are late, repeated and lost."""
    rng, values, ends = random.Random(seed), [], np.zeros(3, np.int64)
    samplers = [(SliceAuthor(), SliceLog(), wrong_ms) for wrong_ms in (0, -YEAR_MS, 40)]
    samplers[0][0].want(LAYOUT, ends.copy())
    values.append(samplers[0][0].key(samplers[0][1]))
    flying = []
    for step in range(steps):
        ends[rng.randrange(3)] += rng.randint(0, 3)
        author, log, wrong_ms = rng.choice(samplers)
        for offset in range(log.next_offset, len(values)) if rng.random() < 0.8 or log.layout is None else ():
            log.add(offset, values[offset])
        clock_ms = 2 * YEAR_MS + 5 * step + wrong_ms
        author.keep_up(log.time_ms, clock_ms)
        flying += filter(None, [author.key(log), *author.samples(log, [Sample(LAYOUT.sources, ends.copy(), clock_ms)])])
        while flying and rng.random() < 0.8:
            values += [flying.pop(rng.choice([0, 0, -1]))] * rng.choice([0, 1, 1, 1, 2])
    return values


@pytest.mark.parametrize("seed", range(3))
def test_readers_agree_wherever_they_start(seed):
    values = raced(seed, 1_200)
    whole = slices(values)
    views = {later[0][0]: later for first in range(0, len(values), 200) if (later := slices(values, first))}
    assert len(views) >= 3
    for start, later in views.items():
        assert later == [piece for piece in whole if piece[0] >= start]
    reached = {}
    for _, _, ranges in whole:
        for source, begin, end in ranges:
            assert reached.get(source, 0) == begin < end
            reached[source] = end


@pytest.mark.parametrize("first", [0, 300])
def test_the_search_finds_the_newest_accepted_key_in_few_reads(first):
    count, beat = 200 * KEY_EVERY, sample_value(LAYOUT, {})
    keys = [at for at in range(0, count, KEY_EVERY) if not 20 <= at // KEY_EVERY < 30]
    values = [beat] * count
    for at in keys:
        values[at], values[at + 1] = key_value(at, LAYOUT, [at, 0, 0]), key_value(at, LAYOUT, [0, 0, 0])
    for most in (-1, 0, 400, 600, 25 * KEY_EVERY, 31 * KEY_EVERY, 150 * KEY_EVERY - 1, count):
        log = MemoryLog(values)
        found = find_key(log.read, first, count, lambda key, most=most: key.ends[0] <= most)
        assert (found and found.at) == max((at for at in keys if first <= at <= most), default=None)
        assert log.reads <= 30


class Stamped(NamedTuple):
    place: int
    offset: int
    timestamp_ms: int


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2), st.integers(-1, 3))), st.sampled_from([(), ("b",)]))
def test_a_live_reader_and_the_engine_order_slices_alike(drawn, topic_order):
    """Each record is (slice, place, timestamp). The engine sees all slices at once, and a live reader one at a time."""
    layout, log, drawn = replace(LAYOUT, topic_order=topic_order), SliceLog(), sorted(drawn, key=lambda each: each[0])
    records = [Stamped(place, offset, time_ms) for offset, (_, place, time_ms) in enumerate(drawn)]
    log.add(0, key_value(0, layout, [0, 0, 0]))
    live = []
    for number in range(3):
        own = [record for record in records if drawn[record.offset][0] == number]
        by_source = {layout.sources[at]: [record for record in own if record.place == at] for at in range(3)}
        piece = log.add(number + 1, sample_value(layout, {}))
        live += (record for _, record in slice_order_with_tau(piece, by_source))
    slice_, place, timestamp_ms = np.array(drawn, np.int64).reshape(-1, 3).T
    order = pi_order(
        slice_=slice_,
        rank=ranks_by_name([source.kafka_topic for source in layout.sources])[place],
        precedence=np.array([source.topic not in topic_order for source in layout.sources], np.int64)[place],
        partition=np.array([source.partition for source in layout.sources])[place],
        offset=np.arange(len(drawn)),
        timestamp_ms=timestamp_ms,
    )
    assert [record.offset for record in live] == order.tolist()


def test_a_slow_clock_keeps_up_with_the_log_and_does_not_overshoot_when_corrected():
    author, now_ms = SliceAuthor(), 50 * YEAR_MS
    assert author.keep_up(now_ms, now_ms - 20) == 0
    assert author.keep_up(now_ms, now_ms - YEAR_MS) == YEAR_MS
    assert decode_record(author.heartbeat(now_ms - YEAR_MS + 200)).time_ms == now_ms + 200
    author.keep_up(now_ms + 200, now_ms + 400)
    assert decode_record(author.heartbeat(now_ms + 400)).time_ms == now_ms + 400


def test_a_replaced_job_leaves_the_layout_of_its_successor_alone():
    author, log = SliceAuthor(), SliceLog()
    log.add(0, key_value(0, replace(LAYOUT, incarnation=2), [0, 0, 0]))
    author.want(LAYOUT, np.zeros(3, np.int64))
    assert author.key(log) is None
    author.want(replace(LAYOUT, incarnation=3), np.zeros(3, np.int64))
    assert decode_record(author.key(log)).layout.incarnation == 3


@pytest.mark.parametrize("seed", [0, 4, 8])
def test_arrays_and_the_loop_derive_the_same_slices(monkeypatch, seed):
    rng, layout = random.Random(seed), layout_of({"b": 40, "a": 7, "c": 1})
    hashes = [*(topic_hash(topic.topic_id) for topic, _ in layout.topics), -(2**63), 2**63 - 1]
    values = [key_value(0, layout, [3] * 48, 10)]
    for step in range(60):
        ends = [-1, MAX_OFFSET] if step == 59 else range(-1, 2 * step + 3)
        entries = [(rng.choice(hashes), rng.randrange(45), rng.choice(ends)) for _ in range(rng.randrange(200))]
        values.append(encode_record(SampleRecord(time_ms=step, advances=np.array(entries, ADVANCE))))

    def derived(few):
        monkeypatch.setattr("totalorder.sequencer.wire.slices.log.FEW_ADVANCES", few)
        log = SliceLog()
        return [piece and (piece.table.tolist(), piece.size) for piece in map(log.add, range(61), values)]

    assert derived(-1) == derived(1_000)
    assert sum(len(table[0]) for table, _ in derived(-1)[1:]) > 200


@pytest.mark.parametrize("flaw", [None, "repeated", "unordered", "unknown", "falls", "same", "huge", "key", "invalid"])
def test_many_records_at_once_give_the_slices_of_single_ones(flaw):
    rng, layout = random.Random(1), layout_of({"b": 40, "a": 7})
    values, ends = [key_value(0, layout, [3] * 47, 10)], np.full(47, 3)
    for step in range(1, 40):
        places = np.array(sorted(rng.sample(range(47), 20 if step == 25 else rng.randrange(47))), np.int64)
        ends[places] += np.array([rng.randint(1, 3) for _ in places], np.int64)
        entries, now = layout.advances(places, ends[places]), flaw if step == 25 else None
        if now == "repeated":
            entries[1] = (*entries[0].tolist()[:2], entries[0]["end"] + 1)
        elif now == "unordered":
            entries = entries[::-1]
        elif now == "unknown":
            entries["topic"][0] = 5
        elif now == "huge":
            entries["end"][0] = MAX_OFFSET
        elif now == "falls":
            entries["end"][4] = 1
        values.append(encode_record(SampleRecord(time_ms=step // 2, advances=entries)))
        other = key_value(len(values), layout_of({"c": 2, "a": 7, "b": 40}), [1] * 49, 10)
        values += {"same": values[-1:], "key": [other], "invalid": [b"x"]}.get(now, [])

    def summary(log, pieces):
        found = [(one.offset, one.time_ms, one.layout, one.table.tolist(), one.size) for one in pieces if one]
        return found, log.ends.tolist(), log.next_offset, log.invalid

    single, many, pieces = SliceLog(), SliceLog(), []
    for part in many.add_all(enumerate(values)):
        assert all(piece.layout is many.layout for piece in part)
        pieces += part
    assert summary(many, pieces) == summary(single, list(map(single.add, range(len(values)), values)))
    assert (pieces[0].table.base is pieces[1].table.base is not None) == (flaw in (None, "key", "invalid"))
