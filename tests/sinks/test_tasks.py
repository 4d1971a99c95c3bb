"""The driver plans from headings alone, and the tasks verify what it has not seen."""

from dataclasses import replace

import numpy as np
import pytest
from builders.lineage_log import DomainWorld, MemoryTables, contents, executors_of, run_once

from totalorder.errors import EventsLost, StateError, WireError
from totalorder.sequencer.wire.receipts import Outcome
from totalorder.sequencer.wire.stamps_codec import decode_part, encode_stamps
from totalorder.sinks import chunking, decode
from totalorder.sinks.tasks import plan, rows


@pytest.fixture(autouse=True)
def _small_tasks(monkeypatch):
    monkeypatch.setattr(plan, "MIN_TASK_BYTES", 1)


def large_world():
    world = DomainWorld()
    for _ in range(6):
        world.batch(*(("abc"[at % 3], b"%d" % at) for at in range(50)))
    for first in range(1, 300, 50):
        world.report(world.deliver("r", "abc", first=first, count=50))
    return world


def executors_after(world, tables):
    executors = executors_of(world, tables)
    run_once(world, tables, executors=executors)
    return executors


def test_headings_have_no_stamps_or_receipts():
    world = large_world()
    executors = executors_of(world, MemoryTables())
    stamps, receipts = (executors.headings(kind, world.logs[kind]) for kind in ("stamps", "receipts"))
    assert {len(decode_part(heading.value).rows) for heading in stamps} == {0}
    assert {heading.value for heading in receipts} == {None}
    assert [heading.fingerprint for heading in stamps] == [record.fingerprint for record in world.logs["stamps"]]


def test_each_core_gets_an_equal_share():
    executors = executors_after(large_world(), MemoryTables())
    (events,), (deliveries,) = executors.plans.values()
    assert [sorted({place.batch for place in task}) for task in events.new] == [[1, 2], [3, 4], [5, 6]]
    assert [[heading.offset for heading in task] for task in deliveries.new] == [[0, 1], [2, 3], [4, 5]]
    assert events.compared == deliveries.compared == []


@pytest.mark.parametrize("batches", [(320,), (7, 200, 1, 112), (16,) * 20])
def test_the_events_of_one_topic_are_divided_evenly_whatever_their_batches(batches):
    world, expected, tables = DomainWorld(), MemoryTables(), MemoryTables()
    for events in batches:
        world.batch(*[("a", b"1")] * events)
    one, many = executors_of(world, expected), executors_of(world, tables)
    one.cores, many.cores = 1, 16
    for executors, written in ((one, expected), (many, tables)):
        run_once(world, written, executors=executors)

    (planned,) = many.plans["events"]
    sizes = [sum(map(len, rows.event_rows(many.own, task, many, rows.Report()))) for task in planned.new]
    assert len(sizes) == 16
    assert max(sizes) <= 21
    assert contents(tables) == contents(expected)


@pytest.mark.parametrize("cores", [3, 5, 16, 64])
def test_every_event_is_written_once_however_its_batch_is_divided(cores):
    world, tables = large_world(), MemoryTables()
    executors = executors_of(world, tables)
    executors.cores = cores
    run_once(world, tables, executors=executors)

    assert sorted(tables.rows("events").column("g").to_pylist()) == list(range(1, 301))
    assert sum(tables.rows("batches").column("events").to_pylist()) == 300


def test_the_receipts_of_one_subscriber_give_every_core_a_task():
    world = DomainWorld()
    world.batch(*[("a", b"1")] * 200)
    for first in range(1, 200, 10):
        world.report(world.deliver("r", "a", first=first, count=10))
    executors = executors_of(world, tables := MemoryTables())
    executors.cores = 16
    run_once(world, tables, executors=executors)

    (planned,) = executors.plans["deliveries"]
    assert sorted(map(len, planned.new)) == [1] * 12 + [2] * 4


def test_only_the_records_that_overlap_a_repeated_one_are_compared():
    world, expected, tables = large_world(), MemoryTables(), MemoryTables()
    run_once(world, expected)
    world.report(world.deliver("r", "abc", first=51, count=50))
    (planned,) = executors_after(world, tables).plans["deliveries"]
    assert [heading.offset for task in planned.compared for heading in task] == [1, 6]
    assert planned.stored == [("r", "n", 51, 100)]
    assert contents(tables) == contents(expected)


def test_a_task_builds_its_rows_in_chunks(monkeypatch):
    monkeypatch.setattr(plan, "MIN_TASK_BYTES", 10**9)
    executors = executors_after(large_world(), MemoryTables())
    monkeypatch.setattr(chunking, "AT_ONCE_BYTES", 2_000)
    (events,), (deliveries,) = (plans[0].new for plans in executors.plans.values())

    sizes = [len(part) for part in rows.event_rows(executors.own, events, executors, rows.Report())]
    assert sum(sizes) == 300
    assert max(sizes) < 25
    parts = rows.delivery_rows(executors.own, None, deliveries, executors, rows.Report())
    assert list(map(len, parts)) == [50] * 6


@pytest.mark.parametrize("has_events", [True, False])
def test_a_batch_that_does_not_match_its_digest_writes_nothing(has_events):
    world, tables = DomainWorld(), MemoryTables()
    stamped = (max if has_events else min)(world.batch(("a", b"1")).stamps, key=lambda one: len(one.rows))
    world.logs["stamps"].clear()
    world.append("stamps", stamped.partition, *encode_stamps(replace(stamped, time_ms=7)))
    with pytest.raises(WireError, match="batch 1 does not match its digest"):
        run_once(world, tables)
    assert tables.appended == ["cuts"]


@pytest.mark.parametrize(
    ("kind", "change", "error"),
    [
        ("stamps", "replaced", StateError),
        ("stamps", "deleted", StateError),
        ("receipts", "replaced", StateError),
        ("receipts", "deleted", EventsLost),
    ],
)
def test_a_record_that_changes_after_its_heading_was_read_stops_the_job(kind, change, error):
    world, later, tables = DomainWorld(), DomainWorld(), MemoryTables()
    for each, events in ((world, 1), (later, 2)):
        each.batch(*[("a", b"1")] * events)
        each.report(each.deliver("r", "a"))
    later.logs = world.logs | {kind: [] if change == "deleted" else later.logs[kind]}

    with pytest.raises(error, match=rf"while the lineage job was reading it: d\.{kind}"):
        run_once(world, tables, executors=executors_of(later, tables))
    assert {"stamps": "events", "receipts": "deliveries"}[kind] not in tables.appended


def test_the_events_of_a_batch_are_counted_in_the_attempt_that_matches_its_digest():
    """The first part is of a killed attempt, which had divided the batch differently."""
    world, tables = DomainWorld(), MemoryTables()
    stamped = max(world.batch(*[("a", b"1")] * 3).stamps, key=lambda one: len(one.rows))
    world.logs["stamps"].clear()
    for part, (start, end) in ((0, (0, 1)), (0, (0, 2)), (1, (2, 3))):
        (record,) = encode_stamps(replace(stamped, rows=stamped.rows.part(start, end)))
        headers = dict(record.headers) | {"part": b"%d" % part, "parts": b"2"}
        world.append("stamps", stamped.partition, replace(record, headers=tuple(headers.items())))

    assert run_once(world, tables).events == 3
    assert tables.rows("batches").column("events").to_pylist() == [3]


def test_a_batch_whose_parts_are_interleaved_with_another_attempt_is_written_once():
    world = DomainWorld()
    stamped = max(world.batch(("a", b"1"), ("a", b"2"), ("a", b"3")).stamps, key=lambda one: len(one.rows))
    world.logs["stamps"].clear()
    first, second, third = encode_stamps(stamped, 1)
    for part in (first, second, first, third):
        world.append("stamps", stamped.partition, part)
    written = run_once(world, MemoryTables())
    assert (written.batches, written.events) == (1, 3)


def test_a_timestamp_beyond_the_column_is_null():
    assert decode.event_times(np.array([-1_700_000_000_000_000_000, 5])).is_null().to_pylist() == [True, False]


def test_outcomes_reach_the_table_and_are_unknown_for_an_old_subscriber() -> None:
    """The second event came last, so the indexes do not ascend. Its record is then sent again."""
    world = DomainWorld()
    world.batch(*(("a", b"%d" % number) for number in range(4)))
    new = replace(
        world.deliver("new", "a"),
        has_outcomes=True,
        index=np.array([1, 5, 2, 3]),
        outcome=np.array([Outcome.UNKNOWN, Outcome.ACKNOWLEDGED, Outcome.PARKED, Outcome.FILTERED]),
        attempts=np.array([0, 1, 4, 0]),
        error=np.array([0, 0, 1, 0]),
        errors=("", "KeyError"),
        inferred=np.arange(4) == 0,
        redelivered=np.arange(4) == 0,
        out_of_order=np.arange(4) == 1,
    )
    world.report(world.deliver("old", "a", count=1))
    world.report(new)
    assert run_once(world, MemoryTables()).deliveries == 5
    world.report(new.select(new.out_of_order))

    tables = MemoryTables()
    run_once(world, tables, size=1)
    names = ("delivery_index", "tag", "outcome", "attempts", "error", "inferred", "out_of_order", "before_grant")
    assert [tuple(row.values()) for row in tables.rows("deliveries").select(names).to_pylist()] == [
        (1, None, None, None, None, None, None, None),
        (1, None, None, None, None, True, False, False),
        (5, "out_of_order", "acknowledged", 1, None, False, True, False),
        (2, None, "parked", 4, "KeyError", False, False, False),
        (3, None, "filtered", 0, None, False, False, False),
    ]
