"""Tests the reader's requests, topic id checks and errors, on brokers whose responses the test controls."""

import time
from dataclasses import replace
from types import SimpleNamespace
from uuid import UUID

import pytest
from builders.event_topics import chunks, plan_of, reader_of, rows_of, whole
from fakes.brokers import FETCH, METADATA
from fakes.round_trips import BOUND_S, ID, SOURCE, TOPIC, cluster

from totalorder.errors import BrokerUnavailable, Error, StateError, TopicChanged
from totalorder.jobs.reading import reader as reading, task
from totalorder.kafka.fetching import ranges

OTHER_ID = UUID(int=6)


@pytest.fixture(params=[11, 13], ids=["by name", "by id"])
def brokers(request, monkeypatch):
    monkeypatch.setattr(reading, "QUIET_S", 0.05)
    with cluster(2) as made:
        made.versions[FETCH] = (4, request.param)
        yield made


@pytest.fixture
def reader(brokers):
    with reader_of(brokers.bootstrap_servers) as made:
        yield made


def plan(brokers, begin, end, silence_s=BOUND_S):
    return plan_of(brokers.bootstrap_servers, [whole(*SOURCE, begin, end, topic_id=str(ID))], silence_s=silence_s)


def offsets(brokers, reader, *span):
    return [row.offset for row in rows_of(chunks(plan(brokers, *span), reader))]


def add(brokers, count):
    for _ in range(count):
        brokers.add(SOURCE, b"value")


def fetched(brokers):
    """Returns the offset of each fetch so far."""
    return [part.fetch_offset for fetch in brokers.fetches for topic in fetch.topics for part in topic.partitions]


def at_fetch(brokers, number, action):
    """Calls `action` while the broker handles that fetch."""
    brokers.limit = lambda *_: action() if len(brokers.fetches) == number else None


def one_batch_per_fetch(brokers):
    def limit(_request, topics):
        for part in (part for topic in topics for part in topic.partitions):
            part.records = part.records[: 12 + int.from_bytes(part.records[8:12])]

    brokers.limit = limit


def test_a_small_batch_takes_one_fetch_and_leaves_no_long_poll(brokers, reader):
    for begin in range(0, 9, 3):
        add(brokers, 3)
        assert offsets(brokers, reader, begin, begin + 3) == [begin, begin + 1, begin + 2]
    assert fetched(brokers) == [0, 3, 6]


def test_records_after_a_range_are_kept_for_the_next_one_but_not_for_long(brokers, reader, monkeypatch):
    add(brokers, 6)
    assert offsets(brokers, reader, 0, 2) + offsets(brokers, reader, 2, 4) == [0, 1, 2, 3]
    assert fetched(brokers) == [0]
    monkeypatch.setattr(ranges, "IDLE_S", 0)
    assert offsets(brokers, reader, 4, 6) == [4, 5]
    assert fetched(brokers) == [0, 4]


def test_a_backlog_is_read_ahead_until_that_is_wasted(brokers, reader):
    add(brokers, 9)
    one_batch_per_fetch(brokers)
    for offset in (0, 1, 5, 7, 8):
        assert offsets(brokers, reader, offset, offset + 1) == [offset]
    assert fetched(brokers) == [0, 1, 2, 5, 7, 8]


def test_an_abandoned_read_leaves_no_state(brokers, reader):
    add(brokers, 4)
    one_batch_per_fetch(brokers)
    abandoned = reader.read(plan(brokers, 0, 3))
    next(abandoned)
    assert offsets(brokers, reader, 3, 4) == [3]
    abandoned.close()
    assert offsets(brokers, reader, 0, 3) == [0, 1, 2]


def test_an_unused_topic_is_released_and_reopened_on_demand(brokers, reader, monkeypatch):
    monkeypatch.setattr(ranges, "FORGOTTEN_S", 0)
    add(brokers, 2)
    assert offsets(brokers, reader, 0, 1) == [0]
    assert list(task.read(replace(plan(brokers, 0, 0), ranges=()), reader=reader)) == []
    assert not reader._fetcher._buffers.flows
    assert offsets(brokers, reader, 1, 2) == [1]


@pytest.mark.parametrize("did", ["deleted", "deleted and recreated"])
def test_topic_deleted_during_a_read_is_reported_before_the_timeout(brokers, did):
    """A fetch by name does not fail here, so the reader notices at its next periodic metadata request."""
    add(brokers, 3)
    at_fetch(brokers, 2, lambda: brokers.ids.clear() if did == "deleted" else brokers.ids.update({TOPIC: OTHER_ID}))
    message = f"Topic was {did} before all of its records were stamped: {TOPIC} .planned"
    with (
        reader_of(brokers.bootstrap_servers, {"metadata.max.age.ms": "500"}) as reader,
        pytest.raises(TopicChanged, match=message),
    ):
        offsets(brokers, reader, 0, 4)


def test_topic_id_is_accepted_only_if_the_leader_confirms_it(brokers, reader):
    """A lagging broker still reports the old id after the leader of the new topic has returned its records."""
    add(brokers, 1)
    assert offsets(brokers, reader, 0, 1) == [0]
    brokers.stale[1], brokers.ids[TOPIC] = dict(brokers.ids), OTHER_ID
    add(brokers, 1)
    with pytest.raises(TopicChanged, match=f"current id {OTHER_ID}"):
        offsets(brokers, reader, 1, 2)


def test_topic_missing_from_one_response_is_checked_again(brokers, reader):
    def learn(_number, key, answer):
        if key == METADATA:
            brokers.ids[TOPIC] = ID
        return answer

    add(brokers, 1)
    brokers.ids, brokers.mangle = {}, learn
    assert offsets(brokers, reader, 0, 1) == [0]


def test_the_end_of_a_partition_is_not_taken_for_a_record(brokers, reader):
    """The last record is not visible at first, as on a new leader."""
    add(brokers, 3)
    at_fetch(brokers, 3, lambda: add(brokers, 1))
    assert offsets(brokers, reader, 0, 4) == [0, 1, 2, 3]


def test_a_timeout_names_the_missing_offsets_and_the_next_read_works(brokers, reader):
    add(brokers, 1)
    assert offsets(brokers, reader, 0, 1) == [0]
    with pytest.raises(BrokerUnavailable, match=rf"sent no records for 0.2 s\. Still missing: {TOPIC}\[0\] 1 to 2"):
        offsets(brokers, reader, 1, 2, 0.2)
    add(brokers, 1)
    assert offsets(brokers, reader, 1, 2) == [1]


def test_the_callers_time_does_not_count_for_the_timeout(brokers, reader):
    add(brokers, 3)
    one_batch_per_fetch(brokers)
    assert offsets(brokers, reader, 0, 1) == [0]
    blocks = reader.read(plan(brokers, 1, 3))
    next(blocks)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reading, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 2 * BOUND_S))
        assert len(list(blocks)) == 1


@pytest.mark.parametrize(
    ("code", "kind", "text"),
    [
        (1, StateError, r"removed before they were stamped: orders\[0\], in offsets 1 to 2 .offset 1 is out of range"),
        (2, StateError, r"Cannot read a record: orders\[0\], offsets 1 to 1: the batch at .* is corrupt"),
        (29, Error, r"Not authorized to read orders\[0\]: .*Grant the job READ"),
        (76, Error, r"refused to return orders\[0\], offsets 1 to 2: UnsupportedCompressionType"),
    ],
)
def test_a_permanent_error_is_raised_only_within_a_range(brokers, reader, code, kind, text):
    def refuse(_request, topics):
        part = topics[0].partitions[0]
        if fetched(brokers)[-1] == 1:
            part.error_code, part.records = code, b""
        else:
            part.records = part.records[: len(part.records) // 2]

    add(brokers, 2)
    brokers.limit = refuse
    assert offsets(brokers, reader, 0, 1) == [0]
    with pytest.raises(kind, match=text):
        offsets(brokers, reader, 1, 2)
    brokers.limit = lambda *_: None
    assert offsets(brokers, reader, 1, 2) == [1]
