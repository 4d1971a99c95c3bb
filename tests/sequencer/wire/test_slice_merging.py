"""Merged slices of other readers' partitions are compared with the records that they replace."""

import random

import numpy as np
import pytest

from totalorder.sequencer.wire.limits import MAX_TIME_MS
from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.sequencer.wire.slices.merging import merge_foreign
from totalorder.sequencer.wire.slices.records import MAX_OFFSET, KeyRecord, Layout, SampleRecord, encode_record
from totalorder.sequencer.wire.stamps import KafkaTopic

TOPICS = ((KafkaTopic("own", "1"), 2), (KafkaTopic("other", "2"), 20))
LAYOUT = Layout(topics=TOPICS, backlog_above=60, heartbeat_ms=200, incarnation=0)
LARGER = Layout(topics=(*TOPICS, (KafkaTopic("new", "3"), 1)), backlog_above=60, heartbeat_ms=200, incarnation=0)


def is_own(place):
    return place < 2


def started():
    log = SliceLog()
    log.add(0, encode_record(KeyRecord(at=0, time_ms=5, layout=LAYOUT, ends=np.zeros(22, np.int64))))
    return log


def sample(time_ms, ends, *, is_standby=False):
    advances = LARGER.advances(np.array(list(ends), np.int64), np.array(list(ends.values()), np.int64))
    return encode_record(SampleRecord(time_ms=time_ms, advances=advances, is_standby=is_standby))


def random_records(rng):
    ends, records = [0] * 23, []
    for offset in range(1, 150):
        is_odd = rng.random() < 0.1
        places = rng.sample(range(0 if is_odd else 2, 23 if is_odd else 22), rng.choice([0, 1, 1, 2, 3, 15 * is_odd]))
        for place in places:
            ends[place] += rng.choice([-1, 0, 1, 70]) if is_odd else 1
        time_ms = rng.choice([3 * offset, 3 * offset, 0])
        value = sample(time_ms, {place: ends[place] for place in places}, is_standby=rng.random() < 0.2)
        if rng.random() < 0.04:
            invalid = [None, value[:-1], b"\2" + value[1:], value[:1] + b"\x08" + value[2:], sample(-1, {})]
            value = rng.choice([*invalid, sample(MAX_TIME_MS + 1, {}), sample(time_ms, {5: MAX_OFFSET + 1})])
        records.append((offset, value))
    return records


def described(piece):
    return piece.offset, piece.time_ms, piece.table.tolist(), piece.is_backlog


@pytest.mark.parametrize("seed", range(40))
def test_merging_changes_neither_the_state_of_the_log_nor_any_slice_that_matters(seed):
    records = random_records(random.Random(seed))
    plain, merging, start, saved = started(), started(), 0, 0
    while start < len(records):
        merged, stop = merge_foreign(merging, records, start, is_own)
        expected, found = [plain.add(*one) for one in records[start:stop]], [merging.add(*one) for one in merged]
        assert not any(piece.is_backlog or any(map(is_own, piece.indexes)) for piece in expected + found)
        assert sum(piece.size for piece in found) == sum(piece.size for piece in expected)
        last = [[described(piece) for piece in pieces if piece.size][-1:] for pieces in (expected, found)]
        assert last[0] == last[1]

        states = [(log.ends.tolist(), log.time_ms, log.next_offset, log.invalid) for log in (plain, merging)]
        assert states[0] == states[1]
        for record in records[stop : stop + 1]:
            plain.add(*record)
            merging.add(*record)
        saved, start = saved + len(expected) - len(found), stop + 1
    assert saved > 20


def test_a_record_that_was_already_added_is_not_merged():
    log, records = started(), [(offset, sample(offset, {})) for offset in range(1, 6)]
    log.add(*records[0])
    assert merge_foreign(log, records, 0, is_own) == ([], 0)


def test_the_merged_time_stays_valid():
    log, records = started(), [(offset, sample(MAX_TIME_MS, {})) for offset in range(1, 6)]
    merged, stop = merge_foreign(log, records, 0, is_own)
    assert (merged, stop) == (records[:1], 1)
