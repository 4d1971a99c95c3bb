"""The lineage job refuses a history in Kafka that does not continue its tables."""

from copy import deepcopy
from dataclasses import replace

import pytest
from builders.growing_tables import MemoryFiles
from builders.lineage_log import MemoryLog, MemoryTables, busy_world, run_once
from models.reference import Change

from totalorder.errors import StateError
from totalorder.sinks.audit.progress import AuditProgress, Checkpoint, ProgressFiles
from totalorder.sinks.audit.window import Boundary
from totalorder.sinks.reading.history import HistoryGuard, check_floor

KINDS = ("cuts", "stamps", "grants", "receipts")


def continued(world, topic, batches):
    world = deepcopy(world)
    for number in range(batches):
        world.batch(Change(f"{topic}{number}", frozenset(topic)), (topic, b"more"))
        world.report(world.deliver(f"{topic}{number}", topic))
    return world


def guard_of(world, *, is_running=False, limit=None):
    tables = MemoryTables()
    if not is_running:
        run_once(world, tables, limit=limit)
    guard = HistoryGuard("d", tables, tables.marks())
    for kind, records in world.logs.items() if is_running else ():
        guard.advance(f"d.{kind}", records)
    return guard


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_a_restore_is_named_however_far_a_topic_has_grown(kind, is_running):
    backup = busy_world()
    lost = continued(backup, "a", 2)
    for batches, found in ((1, "it ends at"), (2, "another record"), (5, "another record")):
        logs = lost.logs | {kind: continued(backup, "b", batches).logs[kind]}
        guard = guard_of(lost, is_running=is_running)
        for _ in range(2):
            with pytest.raises(StateError, match=rf"restored from a backup.* d\.{kind}\[.*{found}.*new root"):
                guard.check(MemoryLog(logs))
        guard.check(MemoryLog(continued(lost, "b", batches).logs))


def test_receipts_of_a_process_that_outlived_the_restore_are_noticed():
    lost, restored = busy_world(), busy_world()
    lost.report(lost.deliver("t", "b", count=1))
    restored.report(restored.deliver("t", "b", first=2))
    with pytest.raises(StateError, match=r"d\.receipts\[0\]"):
        guard_of(lost).check(MemoryLog(restored.logs))


def test_duplicates_retention_compaction_and_copied_records_are_no_restore():
    world = busy_world(max_part_bytes=1)
    world.send(world.effects[-1])
    world = continued(world, "a", 2)
    logs = {kind: [replace(one, time_ms=1) for one in records] for kind, records in world.logs.items()}
    del logs["grants"][2]
    for limit in range(1, len(logs["stamps"]) + 1):
        guard_of(world, limit=limit).check(MemoryLog(logs, earliest=limit % 4))


def test_audit_state_from_after_the_end_of_the_tables_is_refused():
    files, tables = ProgressFiles(MemoryFiles()), MemoryTables()
    files.write(AuditProgress(floor=Checkpoint(at=Boundary(batch=4, g=13, cut=4), file="baseline-4")))
    run_once(busy_world(), tables, limit=6)
    with pytest.raises(StateError, match=r"they end at batch 3, .* start after batch 4"):
        check_floor(files, tables.marks())
    run_once(busy_world(), tables)
    check_floor(files, tables.marks())
