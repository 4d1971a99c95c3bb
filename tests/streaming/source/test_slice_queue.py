"""The queue of slices between the slice log and the planner."""

import random
from dataclasses import replace

import numpy as np
import pytest
from builders.slices import key_value, layout_of, sample_value

from totalorder.sequencer.wire.slices.records import decode_record
from totalorder.streaming.checkpoint.offset_log import MAX_SAMPLES, BatchEnd
from totalorder.streaming.source.planner import plan
from totalorder.streaming.source.slice_queue import SliceQueue

JOB = layout_of({"a": 2, "b": 1})
LOG = layout_of({"b": 1, "other": 1, "a": 2}, backlog_above=10)
"""The log lists the partitions in another order than the job, and has a topic that the job does not read."""


def queue_of(begins, values, **more):
    queue = SliceQueue({0: 2, 1: 1}, JOB.sources, np.array(begins), **more)
    for offset, value in enumerate(values):
        queue.add(offset, value)
    return queue


def advances(queue):
    found = queue.pending()
    rows = iter(zip(found.indexes.tolist(), (found.ends - found.counts).tolist(), found.ends.tolist(), strict=True))
    return [[next(rows) for _ in range(size)] for size in found.sizes.tolist()]


VALUES = [
    key_value(0, LOG, [0, 0, 0, 0]),
    sample_value(LOG, {0: 2, 3: 4}, 10),
    sample_value(LOG, {1: 9}, 20),
    sample_value(LOG, {}, 30),
    sample_value(LOG, {0: 3, 2: 1}, 40),
]


def test_slices_come_by_the_jobs_places_without_what_batches_have_taken():
    queue = queue_of([0, 0, 0], VALUES)
    assert advances(queue) == [[(1, 0, 4), (2, 0, 2)], [(0, 0, 1), (2, 2, 3)]]
    assert queue.pending().times == (10, 40)
    queue.take(np.array([0, 1, 2]))
    assert advances(queue) == advances(queue_of([0, 1, 2], VALUES)) == [[(1, 1, 4)], [(0, 0, 1), (2, 2, 3)]]
    assert not queue.has_gap


def test_a_batch_may_end_beyond_the_log():
    queue = queue_of([0, 0, 0], VALUES)
    queue.take(np.array([1, 4, 7]))
    queue.add(5, sample_value(LOG, {0: 5}))
    queue.add(6, sample_value(LOG, {0: 8}))
    assert advances(queue) == [[(2, 7, 8)]]


def test_an_ignored_topic_never_advances():
    queue = queue_of([0, 0, 0], VALUES, ignored={1})
    assert advances(queue) == [[(1, 0, 4)], [(0, 0, 1)]]
    assert queue.precedes(decode_record(key_value(0, LOG, [5, 5, 0, 0])))
    assert not queue.precedes(decode_record(key_value(0, LOG, [5, 5, 0, 1])))


def test_offsets_before_a_trimmed_log_are_one_backlog():
    queue = queue_of([0, 1, 2], [key_value(0, LOG, [2, 0, 3, 5], 77), sample_value(LOG, {2: 4}, 80)])
    assert advances(queue) == [[(0, 0, 3), (1, 1, 5)], [(0, 3, 4)]]
    assert (queue.has_gap, queue.pending().is_backlog, queue.pending().times) == (True, True, (77, 80))


def test_a_batch_ends_where_the_topic_order_changes():
    other = replace(LOG, topic_order=("b",))
    queue = queue_of([0, 0, 0], [*VALUES, key_value(5, other, [3, 9, 1, 4]), sample_value(LOG, {0: 4})])
    assert (len(advances(queue)), queue.pending().topic_order) == (2, ())
    queue.take(queue.pending().ends_after(2))
    assert (advances(queue), queue.pending().topic_order) == ([[(2, 3, 4)]], ("b",))


def test_a_slice_that_is_no_backlog_is_taken_whole_whatever_the_limit():
    waiting = queue_of([0, 0, 0], VALUES).pending()
    end = plan(BatchEnd(cut=0, ends={}), waiting, limit=2, times=None, now_ms=0).end
    assert (end.ends, end.times) == ({0: (0, 4), 1: (2,)}, (10,))


@pytest.mark.parametrize("seed", range(8))
def test_narrow_and_wide_slices_match_a_model(seed):
    rng, job = random.Random(seed), layout_of({"a": 30, "b": 25})
    log = layout_of({"b": 25, "other": 9, "a": 30})
    queue, reached, model = SliceQueue({0: 30, 1: 25}, job.sources, np.zeros(55, np.int64)), [0] * 55, []
    queue.add(0, key_value(0, log, logged := [0] * 64))
    for offset in range(1, 60):
        chosen = rng.sample(range(64), rng.choice([0, 1, 5, 16, 17, 40, 64]))
        for at in chosen:
            logged[at] += rng.randint(1, 3)
        queue.add(offset, sample_value(log, {at: logged[at] for at in chosen}))
        ends = [logged[log.sources.index(source)] for source in job.sources]
        model.append({(index, at) for index, end in enumerate(ends) for at in range(reached[index], end)})
        reached = list(map(max, reached, ends))
        if rng.random() < 0.3:  # A batch may end anywhere, also beyond the log.
            taken = [rng.randint(begin, end + 2) for begin, end in zip(queue.begins.tolist(), reached, strict=True)]
            queue.take(np.array(taken))
            reached = list(map(max, reached, taken))
            model = [{(index, at) for index, at in one if at >= taken[index]} for one in model]
        found = advances(queue)
        assert all(begin < end for one in found for _, begin, end in one)
        offsets = [[(index, at) for index, begin, end in one for at in range(begin, end)] for one in found]
        assert offsets == [sorted(one) for one in model if one]


def test_a_full_queue_fits_into_one_batch():
    queue = queue_of([0, 0, 0], VALUES[:1])
    while not queue.is_full:
        queue.add(len(queue) + 1, sample_value(LOG, {0: len(queue) + 1}))
    end = plan(BatchEnd(cut=0, ends={}), queue.pending(), limit=10**6, times=None, now_ms=0).end
    assert BatchEnd.decode(end.encode(), "here") == end
    assert len(end.times) == end.ends[1][0] == MAX_SAMPLES
