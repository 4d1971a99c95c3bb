"""Tests the job's start offset in each partition."""

from dataclasses import replace

import pytest

from totalorder.errors import EventsLost, PreflightFailed, StateError
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.sinks.decode import ChainEnd, LogRecord
from totalorder.sinks.reading.source import CatchUpProgress, check_present, starts
from totalorder.sinks.resume import Marks

KINDS = ("cuts", "stamps", "grants", "receipts")


def facts(earliest: int, latest: int) -> TopicFacts:
    return TopicFacts(topic_id="id", earliest={0: earliest, 1: earliest}, latest={0: latest, 1: latest}, configs={})


def marks(offset: int) -> Marks:
    end = ChainEnd(batch=1, digest="", g=1, incarnation=1, next_offset=offset)
    return Marks(
        chains={0: end},
        first_partitions=2,
        deliveries={},
        answered_g=0,
        grants_offset=offset,
        receipts_offsets={0: offset},
        newest_cut=1,
        cuts_offset=offset,
        cuts_end=offset,
    )


def all_topics(found: TopicFacts) -> dict[str, TopicFacts]:
    return {f"d.{kind}": found for kind in KINDS}


def test_reading_starts_where_the_tables_end_or_else_at_the_log_start() -> None:
    assert starts("d", marks(5), all_topics(facts(3, 9))) == {
        f"d.{kind}": {0: 5, 1: 3} for kind in KINDS if kind != "cuts"
    } | {"d.cuts": {0: 5}}


def test_cuts_are_reread_from_a_key_cut() -> None:
    again = replace(marks(5), cuts_offset=2)
    assert starts("d", again, all_topics(facts(0, 9)))["d.cuts"] == {0: 2}
    assert starts("d", again, all_topics(facts(3, 9)))["d.cuts"] == {0: 3}, "a missing cut is detected by its number"
    with pytest.raises(StateError, match=r"d\.cuts\[0\] up to offset 5, but it ends at 4"):
        starts("d", again, all_topics(facts(0, 9)) | {"d.cuts": facts(0, 4)})


def test_trimmed_stamps_are_read_from_the_log_start() -> None:
    found = all_topics(facts(0, 9)) | {"d.stamps": facts(7, 9)}
    assert starts("d", marks(5), found)["d.stamps"] == {0: 7, 1: 7}


def test_trimmed_start_of_a_newly_added_partition_is_an_error() -> None:
    split, whole = replace(marks(5), first_partitions=1), all_topics(facts(0, 9))
    trimmed = whole | {"d.stamps": facts(3, 9)}
    with pytest.raises(EventsLost, match=r"d\.stamps\[1\], which a split created, from offset 0 to 3"):
        starts("d", split, trimmed)
    assert starts("d", split, whole)["d.stamps"] == {0: 5, 1: 0}
    read = replace(split, chains=dict.fromkeys((0, 1), split.chains[0]))
    assert starts("d", read, trimmed)["d.stamps"] == {0: 5, 1: 5}
    empty = replace(split, chains={}, first_partitions=0)
    assert starts("d", empty, trimmed)["d.stamps"] == {0: 3, 1: 3}


def test_deleted_receipts_are_reported() -> None:
    found = all_topics(facts(0, 9)) | {"d.receipts": facts(7, 9)}
    with pytest.raises(
        EventsLost, match=r"Receipts are missing: Kafka has deleted d\.receipts\[0\] from offset 5 to 7"
    ):
        starts("d", marks(5), found)
    assert starts("d", marks(0), found)["d.receipts"] == {0: 7, 1: 7}


def test_a_topic_that_ends_before_the_stored_offset_is_refused() -> None:
    with pytest.raises(StateError, match=r"d\.grants\[0\] up to offset 5, but it ends at 4"):
        starts("d", marks(5), all_topics(facts(0, 9)) | {"d.grants": facts(0, 4)})


def test_a_missing_topic_is_named() -> None:
    found = all_topics(facts(0, 9))
    check_present("d", found)
    del found["d.receipts"]
    with pytest.raises(PreflightFailed, match=r"domain d has no topic d\.receipts"):
        check_present("d", found)


def test_the_backlog_is_what_was_there_at_the_start() -> None:
    found = {"d.stamps": facts(3, 9)}
    backlog = CatchUpProgress({"d.stamps": {0: 5, 1: 3}}, found)
    assert (backlog.total, backlog.left) == (4 + 6, 4 + 6)
    backlog.advance({"d.stamps": [record(partition=1, offset=7)]})
    assert backlog.left == 4 + 1
    backlog.advance({"d.stamps": [record(partition=1, offset=11), record(partition=0, offset=5)]})
    assert (backlog.total, backlog.left) == (10, 3)


def record(*, partition: int, offset: int) -> LogRecord:
    return LogRecord(partition=partition, offset=offset, time_ms=0, value=None, headers={})
