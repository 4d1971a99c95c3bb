"""Rows that tasks build from plans equal those that the driver builds, whatever goes wrong."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
from builders.lineage_log import (
    CrashedHere,
    DomainWorld,
    MemoryTables,
    busy_world,
    contents,
    reads,
    run_once,
    world_made_anew,
)

from totalorder.errors import Error
from totalorder.kafka.block import KEY_SIZE, TIMESTAMP, RecordBlock
from totalorder.sequencer.wire.receipts import Outcome
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord, encode_stamps
from totalorder.sinks.bulk import plan, rows
from totalorder.sinks.bulk.plan import BatchPlan, EventsTask, ReceiptsPlan


@pytest.fixture(autouse=True)
def _always_in_bulk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan, "BULK_BYTES", 1)


class Tasks:
    """Like `Executors`, but runs the tasks of three cores in this process. `rows` counts what they built."""

    def __init__(self, world: DomainWorld, tables: MemoryTables, *, can_run: bool = True) -> None:
        self._world, self._tables, self._can_run = world, tables, can_run
        self.rows = {"events": 0, "deliveries": 0}
        self.tasks: list[EventsTask] = []

    def append_events(self, plans: Sequence[BatchPlan]) -> int | None:
        assert not any(len(one.logged.stamped.rows) for one in plans), "the driver keeps no rows"
        if not self._can_run:
            return None
        self.tasks = plan.events_tasks(plans, 3)
        found = [part for task in self.tasks for part in rows.event_rows("d", task, self._records(task))]
        self._append("events", found)
        return sum(part.column("read_crc32").null_count for part in found)

    def append_deliveries(self, plans: Sequence[ReceiptsPlan]) -> bool:
        if not self._can_run:
            return False
        tasks = plan.deliveries_tasks(plans, 3)
        self._append("deliveries", [part for task in tasks for part in rows.delivery_rows("d", task)])
        return True

    def _append(self, name: str, parts: list[pa.Table]) -> None:
        if parts:
            self._tables.append(name, pa.concat_tables(parts))
            self.rows[name] += sum(map(len, parts))

    def _records(self, task: EventsTask) -> Iterator[tuple[Source, RecordBlock]]:
        for source, ends in reversed(list(task.ranges.items())):
            found = reads(self._world, {source: ends})
            offset, crc = (found.column(name).to_numpy() for name in ("offset", "read_crc32"))
            block = RecordBlock.without_contents(offset, crc)
            block.table[:, TIMESTAMP] = offset
            yield source, block


def same_as_on_the_driver(world: DomainWorld, *, size: int = 1000, can_run: bool = True) -> Tasks:
    expected, tables = MemoryTables(), MemoryTables()
    tasks = Tasks(world, tables, can_run=can_run)
    assert vars(run_once(world, tables, size=size, bulk=tasks)) == vars(run_once(world, expected, size=size))
    assert contents(tables) == contents(expected)
    return tasks


@pytest.mark.parametrize("size", [1, 3, 1000])
@pytest.mark.parametrize("max_part_bytes", [1, 1_000_000])
def test_tasks_build_all_rows_also_of_batches_in_several_parts(size: int, max_part_bytes: int) -> None:
    tasks = same_as_on_the_driver(busy_world(max_part_bytes=max_part_bytes), size=size)
    assert tasks.rows == {"events": 8, "deliveries": 11}


def test_events_without_a_record_get_nulls() -> None:
    assert same_as_on_the_driver(world_made_anew()).rows["events"] == 15


def test_no_event_is_read_by_two_tasks() -> None:
    tasks = same_as_on_the_driver(busy_world()).tasks
    assert len(tasks) > 1
    assert sum(end - first for task in tasks for first, end in task.ranges.values()) == 8


def test_the_driver_writes_the_rows_if_the_tasks_fail() -> None:
    assert same_as_on_the_driver(busy_world(), can_run=False).rows == {"events": 0, "deliveries": 0}


@pytest.mark.parametrize("size", [2, 1000])
def test_repeated_conflicting_and_invalid_records_are_handled_as_on_the_driver(size: int) -> None:
    world = busy_world()
    world.send(world.effects[-1])
    world.batch(("a", b"9"))
    again = world.deliver("s", "bc")
    world.append("receipts", 0, WireRecord(value=b"nonsense", headers=()))
    world.report(again)
    world.report(replace(again, g=again.g + 1))
    world.report(world.deliver("t", "a"))
    same_as_on_the_driver(world, size=size)


def test_a_batch_whose_parts_are_interleaved_with_another_attempt_is_written_once() -> None:
    world = DomainWorld(max_part_bytes=1)
    stamped = max(world.batch(("a", b"1"), ("a", b"2"), ("a", b"3")).stamps, key=lambda one: len(one.rows))
    world.logs["stamps"].clear()
    first, second, third = encode_stamps(stamped, 1)
    for part in (first, second, first, third):
        world.append("stamps", stamped.partition, part)
    assert same_as_on_the_driver(world).rows["events"] == 0


@pytest.mark.parametrize("writes", range(1, 7))
def test_a_crash_between_any_two_commits_heals(writes: int) -> None:
    world, expected, tables = busy_world(), MemoryTables(), MemoryTables()
    run_once(world, expected)
    tables.crash_after = writes
    with suppress(CrashedHere):
        run_once(world, tables, bulk=Tasks(world, tables))
    tables.crash_after = None
    run_once(world, tables, bulk=Tasks(world, tables))
    assert contents(tables) == contents(expected)


def test_a_timestamp_beyond_the_column_is_null() -> None:
    world, tables = busy_world(), MemoryTables()
    tasks = Tasks(world, tables)
    run_once(world, tables, bulk=tasks)
    task = tasks.tasks[0]
    far = list(tasks._records(task))
    for _, block in far:
        block.table[:, TIMESTAMP] -= 1_700_000_000_000_000_000
    (found,) = rows.event_rows("d", task, far)
    assert (found.column("event_time").null_count, found.column("read_crc32").null_count) == (len(found), 0)


def test_a_task_refuses_more_keys_than_it_may_hold() -> None:
    """The driver then takes over, as after any failed task."""
    world, tables = busy_world(), MemoryTables()
    tasks = Tasks(world, tables)
    run_once(world, tables, bulk=tasks)
    blocks = list(tasks._records(tasks.tasks[0]))
    for _, block in blocks:
        block.table[:, KEY_SIZE] = plan.CONTENTS_BYTES + 1
    assert list(rows.event_rows("d", tasks.tasks[0], blocks))
    with pytest.raises(Error, match="The keys and headers of one task exceed"):
        rows.event_rows("d", tasks.tasks[0], blocks, ["key"])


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
    assert same_as_on_the_driver(world).rows["deliveries"] == 5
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
