"""Positions, turns and bounds of the fetched blocks, and the waits of fetches."""

import pytest
from kafka.errors import KafkaError

from totalorder.kafka.block import RecordBlock
from totalorder.kafka.fetching.buffers import Buffers
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Record

A, B, ALL = NamedPartition("a", 0), NamedPartition("b", 0), 1 << 30


def block(*offsets):
    return RecordBlock.of([Record("", 0, offset, None, bytes(99), (), 0) for offset in offsets])


@pytest.fixture
def buffers():
    made = Buffers(lambda _: "")
    for at in (A, B):
        made.read(at, 0)
        made.keep(made.flows[at], block(0, 1, 4), 7)
    return made


def taken(buffers, each=ALL, total=ALL, size=ALL):
    return {at.topic: found.offsets.tolist() for at, found in buffers.take(each, total, size)}


def test_partitions_take_turns_within_the_limits(buffers):
    assert taken(buffers, total=1) == {"a": [0]}
    assert taken(buffers, size=200) == {"b": [0, 1]}
    assert taken(buffers, size=1) == {"a": [1]}
    assert taken(buffers) == {"b": [4], "a": [4]}


@pytest.mark.parametrize(("end", "offsets", "position"), [(0, [], 0), (1, [0], 1), (3, [0, 1], 4), (5, [0, 1, 4], 7)])
def test_the_records_after_an_offset_stay_buffered(buffers, end, offsets, position):
    found = buffers.take_below(buffers.flows[A], end)
    assert ([offset for each in found for offset in each.offsets], buffers.position(A)) == (offsets, position)
    assert offsets + taken(buffers).get("a", []) == [0, 1, 4]
    assert buffers._kept_bytes == 0


def test_a_gap_and_an_error_come_after_the_buffered_records(buffers):
    buffers.keep(buffers.flows[A], None, 9)
    buffers.fail(buffers.flows[A], KafkaError())
    for position in (0, 1, 2):
        assert (buffers.position(A), buffers.failed()) == (position, [])
        taken(buffers, each=1)
    assert (buffers.position(A), buffers.failed()) == (9, [buffers.flows[A]])


def test_only_one_fetch_runs_ahead(buffers):
    buffers.keep(flow := buffers.flows[A], block(7), 8)
    buffers.changed.clear()
    assert not buffers.is_wanted(flow)
    taken(buffers)
    assert (buffers.is_wanted(flow), list(buffers.changed)) == (True, [A])


def test_paused_partitions_keep_their_blocks_up_to_a_limit(buffers, monkeypatch):
    monkeypatch.setattr("totalorder.kafka.fetching.buffers.KEPT_BYTES", 400)
    taken(buffers, each=1)
    for at in (A, B):
        buffers.pause(at)
    assert (taken(buffers), buffers.positions_to_check()) == ({}, {A: 1})
    for at in (A, B):
        buffers.resume(at)
    assert taken(buffers) == {"b": [1, 4]}


@pytest.mark.parametrize(
    ("kafka", "partitions", "is_idle", "unchanged_s", "expected"),
    [
        ({}, 4, False, 9, (50, 99)),
        ({}, 500, False, 9, (100, 99)),
        ({}, 5_000, False, 9, (200, 99)),
        ({}, 4, True, 9, (500, 1)),
        ({}, 4, False, 0, (5, 99)),
        ({"fetch.max.wait.ms": "70"}, 500, True, 9, (70, 99)),
        ({"fetch.min.bytes": "2"}, 4, True, 9, (50, 2)),
    ],
)
def test_fetch_wait_depends_on_partitions_and_idleness(kafka, partitions, is_idle, unchanged_s, expected):
    limits = FetchLimits.of(kafka, wait_ms=50, min_bytes=99)
    assert limits.hold(partitions, is_idle=is_idle, unchanged_s=unchanged_s) == expected
