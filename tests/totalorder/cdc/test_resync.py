"""The assembler when LSNs go back, when the first snapshot is gone, and during a resync."""

import re
from contextlib import nullcontext
from random import Random

import pytest
from debezium import model
from debezium.assembling import assembled, assembler_for, deliveries, drain, repaired, resynced
from debezium.checker import check
from debezium.model import events_of
from debezium.scripted import Script, contents

from totalorder.cdc import IncompleteTransaction, Transaction
from totalorder.cdc.assembly import backlog
from totalorder.cdc.assembly.choice import Choice
from totalorder.cdc.chosen import check_none_added, with_choices
from totalorder.cdc.resync import Resync
from totalorder.errors import SettingsError

TABLES = {"shop": ["public.a"]}
NEW_ID = Resync(TABLES, None, (), is_required=True, has_events=False).first_marks()


@pytest.fixture
def source():
    return Script()


def inserts(source, ids):
    return [record for each in ids for record in source.insert(a=[each])]


def crashes(events, marks):
    """Yield the delivered items and the cursor after each event."""
    assembler, items = assembler_for(TABLES, marks), []
    for event in events:
        assembler.feed([event])
        items += drain(assembler)
        yield list(items), assembler.point()


def of_last_release(point):
    return point[0], {key: value for key, value in point[1].items() if key.startswith(("commit/", "snapshot/"))}


@pytest.mark.parametrize("rows", [[1], []])
def test_all_transactions_are_delivered_after_the_snapshot_of_a_new_cluster(source, rows):
    records = source.snapshot(a=[1]) + inserts(source, [2, 3])
    source.restore()
    events = events_of(records + source.snapshot(a=rows) + inserts(source, range(10, 60)))
    items = assembled(events, TABLES, must_finish=True)
    assert (len(items), contents(items)) == (54, {"a": [*rows, *range(10, 60)]})
    for before, point in crashes(events[:30], {}):
        for start in (point, (None, point[1]), *[of_last_release(point)] * (point[0] in events[: len(records)])):
            after = assembled(events, TABLES, point=start, must_finish=True)
            assert [each.id for each in before + after] == [each.id for each in items]


def test_a_new_cluster_is_followed_after_its_empty_snapshot_was_delivered(source):
    records = source.snapshot(a=[1]) + inserts(source, [2, 3])
    source.restore()
    records += source.snapshot(a=[])
    *_, (_, point) = deliveries(events_of(records), TABLES)
    later = sorted(inserts(source, [4, 5]), key=lambda record: record.topic)  # the rows overtake BEGIN
    assert contents(assembled(events_of(records + later), TABLES, point=point, must_finish=True)) == {"a": [4, 5]}


def test_a_new_cluster_without_a_snapshot_stops_until_a_resync(source):
    records = source.snapshot(a=[1]) + inserts(source, [2, 3])
    *_, (_, point) = deliveries(events_of(records), TABLES)
    source.restore()
    records += [source.connector.notification("SKIPPED"), *inserts(source, [4, 5])]
    for start in ((None, {}), point):
        with pytest.raises(IncompleteTransaction, match=r"LSNs went back.*--resync TIME"):
            assembled(events_of(records), TABLES, point=start)
    upgraded = assembler_for(TABLES, of_last_release(point)[1])
    upgraded.feed(events_of(records)[point[0].g :])
    assert "--resync TIME" in upgraded.waiting()[1]
    time = source.now()
    events = events_of(records + source.snapshot(a=[4, 5]) + inserts(source, [6]))
    for start in (point, of_last_release(point)):
        assert contents(repaired(events, TABLES, time, point=start)) == {"a": [4, 5, 6]}


def test_a_cursor_of_the_last_release_continues_through_repeats(source):
    records = source.snapshot(a=[1]) + (repeated := inserts(source, [2, 3]))
    repeated = [record._replace(sent_ms=record.sent_ms + 9_000) for record in repeated]
    events = events_of(records + repeated + inserts(source, [4]))
    for before, point in crashes(events, {}):
        after = assembled(events, TABLES, point=of_last_release(point), must_finish=True)
        assert contents(before + after) == {"a": [1, 2, 3, 4]}


@pytest.mark.parametrize("deleted", range(1, 9))
def test_a_new_id_waits_if_retention_deleted_part_of_the_snapshot(source, deleted):
    records = (source.snapshot(a=[1, 2]) + inserts(source, [3, 4]))[deleted:]
    records += source.snapshot() + inserts(source, [5])  # snapshot.mode=no_data
    assembler = assembler_for(TABLES, NEW_ID)
    assembler.feed(events_of(records))
    assert drain(assembler) == []
    assert "delete its offsets and its replication slot" in assembler.waiting()[1]
    events = events_of(records + source.snapshot(a=[1, 2, 3, 4, 5]) + inserts(source, [6]))
    items = assembled(events, TABLES, point=assembler.point(), must_finish=True)
    assert (len(items), contents(items)) == (2, {"a": [1, 2, 3, 4, 5, 6]})


def test_a_resync_holds_none_of_the_discarded_transactions(source, monkeypatch):
    monkeypatch.setattr(backlog, "_MIN_HELD", 10)
    time, (begin, row, end) = source.now(), source.insert(a=[1])
    records = [begin._replace(value=b"?"), row._replace(value=b"?"), end, *inserts(source, range(2_000))]
    events = events_of(records + source.snapshot(a=[7]) + inserts(source, [8]))
    items = repaired(events, TABLES, time, max_memory_bytes=1_000)
    assert (len(items), contents(items)) == (2, {"a": [7, 8]})


def test_a_resync_survives_a_crash_at_any_record_with_or_without_its_argument(source):
    time, records = source.now(), inserts(source, [1, 2])[1:]
    records += source.snapshot(a=[1, 2])[:2]
    records += source.snapshot(a=[1, 2]) + source.insert(a=[3], overlaps=True) + inserts(source, [4, 5])
    events = events_of(records)
    for before, point in crashes(events, Resync(TABLES, time, (), is_required=False, has_events=False).marks({})):
        for after in (repaired(events, TABLES, time, point=point), assembled(events, TABLES, point=point)):
            assert (len(before + after), contents(before + after)) == (3, {"a": [1, 2, 3, 4, 5]})


def test_a_resync_keeps_ordinary_events_and_other_connectors(source):
    bank, time = Script(model.Debezium("bank")), source.now()
    click = model.Record("clicks", 0, None, b"click", (), model.START_MS)
    events = events_of([*inserts(source, [1]), click, *bank.insert(b=[1]), *source.snapshot(a=[1])])
    items = repaired(events, TABLES | {"bank": ["public.b"]}, {"shop": time}, also=["clicks"])
    names = [each.id if isinstance(each, Transaction) else each.topic for each in items]
    assert names == ["clicks", "bank:101", "shop:snapshot"]


def test_a_resync_refuses_a_snapshot_that_a_discarded_transaction_overtook(source):
    time, snapshot = source.now(), source.snapshot(a=[1])
    with pytest.raises(IncompleteTransaction, match="ordered after a transaction"):
        repaired(events_of(inserts(source, [2]) + snapshot), TABLES, time)


def test_a_resync_needs_a_snapshot_of_all_chosen_tables(source):
    both, time, records = {"shop": ["public.a", "public.b"]}, source.now(), source.snapshot(a=[1])
    with pytest.raises(IncompleteTransaction, match=r"lacks the chosen tables public\.b.*--resync TIME"):
        repaired(events_of(records), both, time)
    assert contents(repaired(events_of(records), TABLES, time)) == {"a": [1]}
    time = source.now()
    assert contents(repaired(events_of(records + source.snapshot(a=[1], b=[2])), both, time)) == {"a": [1], "b": [2]}


def test_a_worker_with_a_slow_clock_loses_no_transaction(source):
    records = source.snapshot(a=[1]) + inserts(source, [2])
    late = [record._replace(sent_ms=model.START_MS) for record in inserts(source, [3])]
    events, assembler = events_of(records + late), assembler_for(TABLES)
    assembler.feed(events[: len(records)])
    items = drain(assembler)
    assembler.feed(events[len(records) :])
    assert contents(items + drain(assembler)) == {"a": [1, 2, 3]}


@pytest.mark.parametrize("seed", range(20))
def test_a_new_cluster_is_followed_exactly_through_crashes_of_the_connector(seed):
    random, tables = Random(seed), {"shop": list(model.TABLES)}
    old = Script(model.Debezium(random=random))
    old.connector.now_ms, old.connector.run, old.lsn = model.START_MS - 60_000, 100, 10**9
    records, time = old.snapshot(parent=[1], child=[], keyless=[]) + old.insert(parent=[2]), old.now()
    commits = model.history(random, 30)
    runs = model.Debezium(version="3.4", random=random).runs(commits, crashes=random.choice([0, 1, 3]))
    events = events_of(model.total_order(random, [records, *runs], appends=random.random() < 0.3))
    check(commits, tables["shop"], assembled(events, tables, random=random, must_finish=True)[2:])
    items, point = [], (None, {})
    while found := next(resynced(events, tables, time, point=point, random=random), None):
        items, point = [*items, found[0]], found[1]
    check(commits, tables["shop"], items)


@pytest.mark.parametrize("tables", [TABLES, {"shop": ["*"]}])
def test_a_rewritten_table_stops_delivery_until_a_resync_or_a_confirmation(source, tables):
    records = source.snapshot(a=[1]) + inserts(source, [2]) + source.insert(totalorder_rewrites=[1], a=[3])
    with pytest.raises(IncompleteTransaction, match=r"shop:102 has rewritten a table.*--resync TIME") as raised:
        assembled(events_of(records), tables)
    assert contents(assembled(events_of(records), tables, skip=[raised.value.id])) == {"a": [1, 2, 3]}
    time = source.now()
    assert contents(repaired(events_of(records + source.snapshot(a=[100])), tables, time)) == {"a": [100]}


@pytest.mark.parametrize(
    ("old", "new", "added"),
    [
        (Choice(["public.a"]), Choice(["public.a", "public.b"]), "public.b"),
        (Choice(["public.a"]), Choice(["*"]), "*"),
        (Choice(["*"], ["public.b"]), Choice(["*"]), "public.b"),
        (Choice(["*"], ["public.b*"]), Choice(["public.b"]), "public.b"),
        (Choice(["*"], ["public.b"]), Choice(["*"], ["public.b*"]), None),
        (Choice(["*"], ["public.b"]), Choice(["public.a"]), None),
        (Choice(["public.a", "public.b"]), Choice(["public.b"]), None),
    ],
)
def test_a_cursor_refuses_tables_that_it_has_not_covered(old, new, added):
    marks = with_choices({}, {"shop": old})
    check_none_added({}, "shop", new)
    with pytest.raises(SettingsError, match=re.escape(f"without {added} of shop")) if added else nullcontext():
        check_none_added(marks, "shop", new)
