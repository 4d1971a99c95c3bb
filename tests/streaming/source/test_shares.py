"""Tests that stamps do not depend on how a batch is divided among reading tasks and shards. It needs no Spark."""

import random
from dataclasses import replace
from itertools import groupby

import numpy as np
import pytest
from builders.chunks import chunk_of

from totalorder.config import make_settings
from totalorder.errors import StateError
from totalorder.jobs.reading import task
from totalorder.jobs.reading.chunk import encode
from totalorder.jobs.reading.ranges import Range, SliceEnd
from totalorder.jobs.reading.records import NONE, Records
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import EngineConfig, initial_state, step
from totalorder.sequencer.wire.control import Claim, Subscribe, encode_claim, encode_request
from totalorder.streaming.query.processor import received
from totalorder.streaming.source import shares
from totalorder.streaming.source.rows import read_share
from totalorder.streaming.source.settings import SourceSettings
from totalorder.streaming.source.shares import count_tasks, divide, share_rows

CONTROL, TIME_MS = "d.control", 1_003
CONFIG = EngineConfig(domain="d", identity="test", topic_by="key", stamps_partitions=4, keyframe_every=5)
SOURCE = SourceSettings.of(make_settings(topics=("a",), checkpoint_dir="x", domain="d", topic_by="key"), "folder")
PARTITIONS = [(CONTROL, 0), ("z", 0), ("z", 1), ("a", 0), ("a", 1), ("a", 10), ("m", 2)]


def request(rng, offset):
    if rng.random() < 0.1:
        return encode_claim(Claim(incarnation=1, owner="test"))
    topics = tuple(sorted(rng.sample("pqrstu", 3)))
    return encode_request(Subscribe(id=f"s{offset}", generation=1, nonce="n", topics=topics, lease_s=0, stamps_ends={}))


def drawn(rng, ends):
    """Returns a batch's rows and ranges, with tied and falling timestamps, and offsets that hold no record."""
    rows, ranges, slices = [], [], rng.choice([1, 2, 12])
    times = rng.choice([range(1_000, 1_003), range(900, 1_100), range(990, 1_010), (-1, 5, 1 << 62)])
    for topic, partition in PARTITIONS:
        begin, slice_ends, kept = ends.get((topic, partition), 0), [], rng.choice([0, 0.9, 1, 1])
        end = begin
        for number in range(slices):
            offsets = range(end, end := end + rng.choice([0, 1] if topic == CONTROL else [0, 3, 9]))
            slice_ends += [SliceEnd(number, end)] if offsets else []
            for offset in (offset for offset in offsets if rng.random() < kept):
                row = Row(topic, partition, offset, rng.choice(times), crc=rng.getrandbits(32), slice=number)
                name = rng.choice([*"pqrstu", ""])
                rows.append(
                    row._replace(control=request(rng, offset)) if topic == CONTROL else row._replace(topic=name)
                )
        if slice_ends:
            at = {"topic": topic, "topic_id": "", "partition": partition}
            ranges.append(Range(**at, begin=begin, end=end, slices=tuple(slice_ends)))
        ends[topic, partition] = end
    return rows, ranges


def serve(monkeypatch, rows, rng):
    """Makes reading tasks find these rows. Their ranges arrive interleaved."""

    def pieces(plan, names, _):
        left = {
            at: [row for row in rows if row[:2] == (one.topic, one.partition) and one.begin <= row.offset < one.end]
            for at, one in enumerate(plan.ranges)
        }
        while left := {at: found for at, found in left.items() if found}:
            at = rng.choice(list(left))
            row = left[at].pop(0)
            columns = row.offset, row.timestamp_ms, row.crc, names[row.topic.encode()] if row.topic else NONE
            control = {} if row.control is None else {0: row.control}
            yield task._Piece(at, Records(*(np.array([value]) for value in columns), control))

    monkeypatch.setattr(task, "_pieces", pieces)
    monkeypatch.setattr(task.pool, "of", lambda _: None)


def rows_of(plan, tasks):
    plans = divide(plan, tasks)
    assert len(plans) <= tasks
    assert all(each.ranges for each in plans)
    return [row for number, each in enumerate(plans) for row in read_share(each, number, len(plans))]


def batch_of(rows):
    return received([(row, TIME_MS) for row in rows], CONFIG, CONTROL, SOURCE)


def by_definition(rows, topic_order):
    """Returns the events of a cut from the slice log in total order."""
    keyed = []
    for _, run in groupby((row for row in rows if row.control is None), lambda row: (*row[:2], row.slice)):
        tau = -1
        for row in run:
            tau = max(tau, row.timestamp_ms)
            precedence = (*topic_order, row.kafka_topic).index(row.kafka_topic)
            keyed += [(row.slice, tau, precedence, *row[:3])] if row.topic else []
    return [key[3:] for key in sorted(keyed)]


def in_order(stamps):
    found = [
        (g, *stamped.sources[source][::2], offset)
        for stamped in stamps
        for g, source, offset in zip(stamped.rows.g, stamped.rows.source, stamped.rows.offset, strict=True)
    ]
    return [each[1:] for each in sorted(found)]


@pytest.mark.parametrize("seed", range(12))
def test_stamps_do_not_depend_on_reading_tasks_or_shards(seed, monkeypatch):
    rng, ends = random.Random(seed), {}
    monkeypatch.setattr(shares, "_ROW_BYTES", 900)
    whole = initial_state(CONFIG)
    states = [initial_state(replace(CONFIG, shards=count, shard=shard)) for count in (1, 3) for shard in range(count)]
    for cut in range(1, 7):
        rows, ranges = drawn(rng, ends)
        rule = {"cut": cut, "topic_order": tuple(rng.sample("azm", rng.randint(0, 2))), "by_slice": cut > 1}
        serve(monkeypatch, rows, rng)
        whole, expected = step(whole, Batch.of(TIME_MS, rows, **rule), {})
        if rule["by_slice"]:
            assert in_order(expected.stamps) == by_definition(rows, rule["topic_order"])
        for at, state in enumerate(states):  # Each has its own plan, as when a batch is replayed on another cluster.
            monkeypatch.setattr(shares, "_RANGE_EVENTS", rng.choice([0, 0, 2_000]))
            monkeypatch.setattr(shares, "_UNEVEN", rng.choice([1.25, 99]))
            found = rows_of(SOURCE.plan(ranges=ranges, **rule), (1, 2, 3, 9)[(at + cut) % 4])
            rng.shuffle(found)
            if (batch := batch_of(found)) is None:
                assert not rows
                continue
            states[at], effects = step(state, batch, {})
            own = [one for one in expected.stamps if one.partition in state.cold.config.own_partitions()]
            assert [one.digest for one in effects.stamps] == [one.digest for one in own]
            assert (effects.all_answers, effects.unroutable) == (expected.all_answers, expected.unroutable)


def test_the_timestamp_of_a_claim_does_not_delay_the_next_request():
    claim = Row(CONTROL, 0, 0, 9, control=encode_claim(Claim(incarnation=1, owner="test")))
    rows = [claim, Row(CONTROL, 0, 1, 1, control=b"?"), Row("a", 0, 0, 5, "p")]
    chunk = task.in_total_order(chunk_of(rows, by_slice=True))
    _, effects = step(initial_state(CONFIG), batch_of(share_rows(chunk, 0, 1)), {})
    assert [g for stamped in effects.stamps for g in stamped.rows.g] == [2]


def even_plan(partitions, slices, events, *, by_slice=True):
    ends = tuple(SliceEnd(number, (number + 1) * events) for number in range(slices))
    ranges = [
        Range(topic="a", topic_id="", partition=at, begin=0, end=slices * events, slices=ends)
        for at in range(partitions)
    ]
    return SOURCE.plan(cut=1, topic_order=(), ranges=ranges, by_slice=by_slice)


@pytest.mark.parametrize(
    ("plan", "ranges"),
    [
        (even_plan(4, 100, 250), [(4, 6_250)] * 4),
        (even_plan(1, 100, 1_000), [(1, 25_000)] * 4),
        (even_plan(4, 1, 25_000), [(1, 25_000)] * 4),
        (even_plan(4, 100, 250, by_slice=False), [(1, 25_000)] * 4),
        (even_plan(200, 100, 5), [(50, 500)] * 4),
        (even_plan(1, 1, 100_000), [(1, 100_000)]),
    ],
    ids=["slices", "one partition", "backlog", "version 1", "wide", "indivisible"],
)
def test_a_batch_is_divided_by_slices_unless_partitions_are_better(plan, ranges):
    assert [(len(each.ranges), each.ranges[-1].end - each.ranges[-1].begin) for each in divide(plan, 4)] == ranges


def test_tasks_follow_the_cores_and_the_events_unless_they_are_configured():
    def counts(configured, cores):
        return [count_tasks(events, configured=configured, cores=cores) for events in (19_999, 39_999, 100_000, 10**6)]

    assert counts(None, 0) == counts(None, 2) == counts(1, 64) == [1, 1, 1, 1]
    assert counts(None, 3) == [1, 1, 3, 3]
    assert counts(None, 16) == [1, 1, 5, 16]
    assert counts(8, 2) == [1, 8, 8, 8]


def test_a_shard_stops_if_a_row_is_missing_repeated_or_foreign(monkeypatch):
    monkeypatch.setattr(shares, "_ROW_BYTES", 100)
    chunks = [chunk_of([Row("a", 0, 0, 1, "p")]), None, chunk_of([Row("a", 0, 1, 1, "p")])]
    rows = [row for number, chunk in enumerate(chunks) for row in share_rows(chunk, number, 3)]
    assert len(rows) > 3
    assert batch_of(rows).offset.tolist() == [0, 1]
    wrong = [[*rows, encode(chunks[0])], [*rows, rows[0][:9]], share_rows(chunks[0], 0, 3)]
    wrong += [each for at, row in enumerate(rows) for each in (rows[:at] + rows[at + 1 :], [*rows, row])]
    for each in wrong:
        with pytest.raises(StateError, match="Batch is incomplete"):
            batch_of(each)


@pytest.mark.parametrize("second", [{"offset": 4}, {"offset": 5}, {"offset": 6, "slice": 0}])
def test_a_shard_stops_if_a_partition_is_out_of_order(second):
    first = Row("a", 3, 5, 1, "p", slice=1)
    chunks = [chunk_of([row], by_slice=True) for row in (first, first._replace(**second))]
    batch = batch_of([row for number, chunk in enumerate(chunks) for row in share_rows(chunk, number, 2)])
    with pytest.raises(StateError, match=rf"Batch is out of order: .* a\[3\]@{second['offset']} in cut 1"):
        step(initial_state(CONFIG), batch, {})
