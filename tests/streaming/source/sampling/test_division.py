"""The division of large offset samples, on a simulated log."""

from itertools import accumulate, pairwise

import numpy as np
from builders.slices import key_value, layout_of
from hypothesis import given, strategies as st
from sim.samplers import SimTimeClient
from structlog.testing import capture_logs

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.transport import Partition
from totalorder.sequencer.slice_author import Sample, SliceAuthor
from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.streaming.source.sampling import division
from totalorder.streaming.source.sampling.division import MAX_PARTS, SampleDivider
from totalorder.testing.kafka import SimKafka

NOW_MS = 1_790_000_000_000
AGES = st.integers(-3, 8) | st.integers(0, 10**9)


def slices_of(timestamps, limit, offsets_at=None):
    """Returns the slices of one sample. `timestamps` has those of the partitions b[0], b[1] and a[0]."""
    kafka, layout, log = SimKafka(), layout_of({"b": 2, "a": 1}, backlog_above=limit), SliceLog()
    kafka.topics, kafka.ids = {"b": 2, "a": 1}, {"b": "B", "a": "A"}
    for source, times in zip(layout.sources, timestamps, strict=True):
        for time_ms in times:
            kafka.append(Partition(source.topic, source.partition), timestamp_ms=time_ms)

    log.add(0, key_value(0, layout, [0, 0, 0]))
    sample = Sample(layout.sources, np.array(list(map(len, timestamps))), NOW_MS)
    client = SimTimeClient(kafka)
    if offsets_at is not None:
        client.offsets_at = lambda *given: offsets_at(kafka, *given)
    divide = SampleDivider(client)
    return [log.add(offset, value) for offset, value in enumerate(SliceAuthor().samples(log, [sample], divide), 1)]


@given(st.lists(st.lists(AGES, max_size=60), min_size=3, max_size=3), st.integers(1, 20))
def test_the_parts_cover_the_sample_in_time_order_and_only_an_old_start_is_a_backlog(ages, limit):
    timestamps = [[NOW_MS - age for age in each] for each in ages]
    running = [[min(time_ms, NOW_MS) for time_ms in accumulate(each, max)] for each in timestamps]
    slices, total = slices_of(timestamps, limit), sum(map(len, ages))
    assert sum(piece.size for piece in slices) == total
    assert all(piece.size for piece in slices)

    backlogs = [piece for piece in slices if piece.is_backlog]
    assert backlogs == slices[: total > MAX_PARTS * limit]
    assert total - sum(piece.size for piece in backlogs) >= min(total, MAX_PARTS * limit // 2)

    def keys(piece):
        ranges = piece.table.T.tolist()
        return [(running[at][o], piece.layout.sources[at], o) for at, begin, end in ranges for o in range(begin, end)]

    assert all(max(keys(earlier)) < min(keys(later)) for earlier, later in pairwise(slices))


def test_a_sample_within_the_limit_needs_no_lookup_and_a_long_history_few():
    times = []

    def offsets_at(kafka, asked, time_ms):
        times.append(time_ms)
        return kafka.offsets_at(asked, time_ms)

    assert len(slices_of([[5] * 5, [6] * 4, [7]], 10, offsets_at)) == 1
    assert not times
    history = range(NOW_MS - 3_000_000, NOW_MS, 1_000)
    assert len(slices_of([history, history, history], 10, offsets_at)) <= 1.25 * MAX_PARTS + 2
    assert len(times) < 4 * MAX_PARTS


def test_the_rest_is_a_backlog_after_a_failed_lookup_or_the_timeout(monkeypatch):
    history = [range(NOW_MS - 100, NOW_MS)] * 3
    answers = iter(range(25))

    def failing(kafka, *given):
        if next(answers, None) is None:
            raise BrokerUnavailable("no leader")
        return kafka.offsets_at(*given)

    with capture_logs() as logs:
        *parts, rest = slices_of(history, 10, failing)
        monkeypatch.setattr(division, "TIMEOUT_S", 0)
        (whole,) = slices_of(history, 10)
    assert [piece.is_backlog for piece in (*parts, rest, whole)] == [False] * max(1, len(parts)) + [True, True]
    assert sum(piece.size for piece in (*parts, rest)) == whole.size == 300
    assert [line["event"] for line in logs] == ["large offset sample not divided"] * 2
