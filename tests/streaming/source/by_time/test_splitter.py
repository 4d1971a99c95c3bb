"""The splitter on partitions with wrong timestamps, against a record-by-record reference."""

from itertools import accumulate
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import given, strategies as st

from totalorder.streaming.source.by_time import scan, splitter
from totalorder.streaming.source.by_time.splitter import CLOCK_TOLERANCE_MS, MAX_BREAKS, Splitter

NOW_MS = 1_790_000_000_000
AHEAD_MS = NOW_MS + 1_800_000
HOLE = -(10**9)
"""Stands for an offset without a record."""


class Log:
    """Partitions with timestamps, which count the requests."""

    def __init__(self, partitions):
        self.partitions = [np.array(times, np.int64) for times in partitions]
        self.maxima = [np.maximum.accumulate(times) for times in self.partitions]
        self.lookups = self.reads = self.offsets_read = 0

    def offsets_at(self, indexes, time_ms):
        assert time_ms >= 0
        assert indexes
        self.lookups += 1
        found = [(self.maxima[index].searchsorted(time_ms), len(self.maxima[index])) for index in indexes]
        return np.array([-1 if offset == end else offset for offset, end in found])

    def timestamps(self, ranges):
        self.reads += 1
        for index, wanted in ranges.items():
            self.offsets_read += len(wanted)
            offsets = wanted.start + np.flatnonzero(self.partitions[index][wanted.start : wanted.stop] != HOLE)
            if len(offsets):
                yield index, offsets, self.partitions[index][offsets]

    def parts(self, begins, limit, ranks=None):
        """Yields the first and end offsets of each part."""
        begins, ends = np.array(begins), np.array([len(times) for times in self.partitions])
        split = Splitter(begins, ends, ranks=np.array(ranks or [0] * len(ends)), now_ms=NOW_MS)
        while (begins < ends).any():
            found = split.next_part(self, limit=limit, now_ms=NOW_MS).ends
            assert 0 < (found - begins).sum() <= limit
            assert (begins <= found).all()
            yield begins, found
            begins = found


def is_misdated(time_ms):
    return time_ms >= NOW_MS + CLOCK_TOLERANCE_MS


def running(times, longest):
    """The reference: each record's time in the order, by its index."""
    records = {at: time_ms for at, time_ms in enumerate(times) if time_ms != HOLE}
    listed, dated = list(records.values()), []
    for at in range(len(listed)):
        plausible = [(gap, time_ms) for gap, time_ms in enumerate(listed[at:]) if not is_misdated(time_ms)]
        dated.append(plausible[0][1] if plausible and plausible[0][0] < longest else NOW_MS)
    return {at: max(-1, min(time_ms, NOW_MS)) for at, time_ms in zip(records, accumulate(dated, max), strict=True)}


TIMES = st.integers(NOW_MS - 30, NOW_MS + 2) | st.sampled_from([AHEAD_MS, AHEAD_MS, HOLE, -1, 0, NOW_MS - 10**8])
PARTITION = st.tuples(st.lists(TIMES, max_size=2), st.lists(TIMES, max_size=25), st.integers(0, 1))


@given(st.lists(PARTITION, min_size=1, max_size=5), st.integers(1, 20), st.integers(1, 5), st.integers(2, 6))
def test_parts_follow_the_times_within_the_slice_and_end_after_misdated_records(partitions, limit, least, longest):
    earlier, sampled, ranks = zip(*partitions, strict=True)
    begins, log = list(map(len, earlier)), Log([[*before, *times] for before, times, _ in partitions])
    with patch.multiple(splitter, _LEAST_READ=least, MAX_BREAKS=1_000), patch.object(scan, "MAX_MISDATED", longest):
        parts = list(log.parts(begins, limit, ranks))

    order, times = [], [running(each, longest) for each in sampled]
    for firsts, ends in parts:
        part = []
        for index, (first, end) in enumerate(zip(firsts - begins, ends - begins, strict=True)):
            taken = [at for at in range(first, end) if at in times[index]]
            part += [(times[index][at], ranks[index], index, at) for at in taken]
            flags = [is_misdated(sampled[index][at]) for at in taken if times[index][at] < NOW_MS]
            assert flags == sorted(flags), "a misdated record delays the rest of its partition"
        order += sorted(part)
    assert order == sorted(order)
    assert len(order) == sum(map(len, times))
    assert log.offsets_read <= sum(map(len, sampled))


def history(count, step_ms=1):
    return np.arange(NOW_MS - count * step_ms, NOW_MS, step_ms)


def test_correct_timestamps_need_no_read():
    log = Log([history(50_000), history(50_000), history(5, 10_000), history(1_000, 50)])
    assert len(list(log.parts([10_000, 10_000, 1, 200], 5_000))) >= 16
    assert log.reads == 0


@pytest.mark.parametrize("wrong_ms", [AHEAD_MS, NOW_MS - 5])
@pytest.mark.parametrize("count", [1, 200])
def test_a_part_reads_a_few_times_its_size_however_long_the_backlog_is(wrong_ms, count):
    sizes = [1_000_000] + [10_000] * (count - 1)
    log = Log([np.append(wrong_ms, history(size, 1_000_000 // size)) for size in sizes] + [history(1_000_000)])
    _, ends = next(log.parts([1] * count + [0], 20_000))
    assert abs(ends[0] - ends[-1]) <= 2
    assert log.offsets_read <= 4 * 20_000
    assert log.reads <= 20


def test_a_partition_whose_clock_is_ahead_throughout_comes_last_and_is_not_read_to_its_end():
    log = Log([history(100_000) + 1_800_000, history(10_000)])
    assert all(ends[0] == 0 or ends[1] == 10_000 for _, ends in log.parts([0, 0], 2_000))
    assert log.offsets_read <= 2_000


def test_many_misdated_records_add_a_bounded_number_of_parts():
    times = history(10_000)
    times[::10] = AHEAD_MS
    parts = list(Log([times, history(10_000)]).parts([0, 0], 2_000))
    assert len(parts) <= MAX_BREAKS + 13
    assert all(abs(ends[0] - ends[1]) <= 2 for _, ends in parts)
