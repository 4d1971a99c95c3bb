"""The assembler's rules, one case at a time."""

import json
import tracemalloc
from contextlib import suppress
from datetime import UTC, datetime
from random import Random
from types import SimpleNamespace

import pytest
from debezium import model
from debezium.assembling import assembled, assembler_for, deliveries, drain, repaired
from debezium.model import CHILD, KEYLESS, PARENT, PLACEHOLDER, Commit, Debezium, Write, events_of
from debezium.scripted import Script, contents

import totalorder as to
from totalorder.cdc import Cursor, IncompleteTransaction, UnsupportedRecord
from totalorder.cdc.assembly import backlog
from totalorder.cdc.assembly.spill import Spill
from totalorder.cdc.watch import LONG_WAIT_S, Watch

TABLES = {"shop": list(model.TABLES)}


def insert(lsn, table, key, **columns):
    return Write(lsn, table, "insert", {"id": key}, None, {"id": key, **columns})


def commits_of(*writes):
    """Commit n has the xid n and the LSN 1000 * (n + 1). The initial state has one parent."""
    state = {PARENT: [{"id": 1, "large": "kept"}], CHILD: [], KEYLESS: []}
    lists = enumerate(([], *writes))
    return [Commit(n, each, 1000 * (n + 1), model.START_MS + 400 * n, state) for n, each in lists]


def stream(connector, commits, *indexes):
    return [each for at in indexes for each in connector.transaction(commits, at, commits[at - 1].lsn)]


def spread(lsn):
    """Rows for every partition of the child table."""
    return [insert(lsn + n, CHILD, 100 + n) for n in range(20)]


def click(ms=model.START_MS):
    return model.Record("clicks", 0, None, b"click", (), ms)


def keys(transaction):
    return [change.key and change.key["id"] for change in transaction.changes]


def rewritten(record, change):
    return record._replace(value=json.dumps(change(json.loads(record.value))).encode())


@pytest.fixture
def shop():
    return Debezium(version="3.4")


def test_a_transaction_takes_the_place_of_its_end_and_later_events_wait(shop):
    begin, parent, child, end = stream(shop, commits_of([insert(1001, PARENT, 1), insert(1002, CHILD, 2)]), 1)
    events, assembler = events_of([begin, click(), child, end, click(), parent]), assembler_for(TABLES)
    assembler.feed(events[:5])
    assert [event.g for event, _ in drain(assembler)] == [2]
    assert assembler.waiting() == ("shop:1", "public.parent has 0 of 1 rows")
    assembler.feed(events[5:])
    transaction, (event, _) = drain(assembler)
    assert ([change.table for change in transaction.changes], event.g) == ([PARENT, CHILD], 5)
    assert assembler.is_empty


def test_rows_from_before_a_second_begin_are_delivered_but_not_counted(shop):
    commits = commits_of([insert(1001 + n, CHILD, n) for n in range(6)])
    first = stream(shop, commits, 1)[:4]
    shop.run, shop.now_ms = 1, shop.now_ms + 9_000
    begin, *rows, end = shop.transaction(commits, 1, 1000, after=3, restarts=True)
    events, assembler = events_of([*first, begin, end, *rows]), assembler_for(TABLES)
    assembler.feed(events[:-1])
    assert drain(assembler) == []
    assembler.feed(events[-1:])
    assert [keys(each) for each in drain(assembler)] == [list(range(6))]


def three_runs(shop, *, restarts):
    """Two runs send a BEGIN. The third sends none, and continues the counts of the second or else of the first."""
    commits = commits_of([insert(1001 + n, CHILD, n) for n in range(4)], spread(2001))
    records = stream(shop, commits, 1)[:3]
    shop.run, shop.now_ms = 1, shop.now_ms + 9_000
    records += shop.transaction(commits, 1, 1000, after=2, restarts=True)[:1]
    shop.run, shop.now_ms = 2, shop.now_ms + 9_000
    records += shop.transaction(commits, 1, 1000, after=2, restarts=restarts)[restarts:]
    return records, stream(shop, commits, 2)


def test_counts_from_before_a_second_begin_are_accepted_once_all_partitions_have_later_rows(shop):
    records, later = three_runs(shop, restarts=False)
    assert assembled(events_of(records), TABLES) == []
    assert keys(assembled(events_of(records + later), TABLES)[0]) == [0, 1, 2, 3]
    with pytest.raises(IncompleteTransaction, match="Rows are missing"):
        assembled(events_of(records[:-2] + records[-1:] + later), TABLES)


def test_a_long_wait_stops_if_the_transaction_may_be_whole_and_the_remedy_delivers_it(shop):
    events = events_of(three_runs(shop, restarts=False)[0])
    assembler = assembler_for(TABLES)
    options = SimpleNamespace(stalled_after_s=1e9, on_stalled=None)
    watch = Watch(assembler, SimpleNamespace(hold=None, is_stalled=False), options)
    assembler.feed(events)
    for now in range(int(LONG_WAIT_S)):
        assert drain(assembler) == []
        watch.check(now)
    assert drain(assembler) == []
    watch.check(LONG_WAIT_S)
    with pytest.raises(IncompleteTransaction, match=r"shop:1 is whole.*child has 2 of 4.*--skip shop:1:begin"):
        drain(assembler)
    assert [keys(each) for each in assembled(events, TABLES, skip=["shop:1:begin"])] == [[0, 1, 2, 3]]


def test_rows_that_add_up_by_chance_are_not_delivered(shop):
    (*records, third, fourth, end), _ = three_runs(shop, restarts=True)
    assert assembled(events_of([*records, end]), TABLES) == []
    assert [keys(each) for each in assembled(events_of([*records, end, third, fourth]), TABLES)] == [[0, 1, 2, 3]]


def test_a_long_wait_goes_on_if_a_row_is_certainly_missing(shop):
    assembler = assembler_for(TABLES)
    assembler.feed(events_of(missing_row(shop)[:2]))
    assembler.check_long_wait()
    assert drain(assembler) == []


def test_a_long_wait_stops_after_a_restart_between_identical_keyless_rows(shop):
    commits = commits_of([Write(1001, KEYLESS, "insert", None, None, {"n": 1})] * 2)
    records = stream(shop, commits, 1)[:2]
    shop.run, shop.now_ms = 1, shop.now_ms + 9_000
    records += shop.transaction(commits, 1, 1000, after=1)
    with pytest.raises(IncompleteTransaction, match=r"keyless has 1 of 2.*new snapshot.*--skip shop:1\)"):
        assembled(events_of(records), TABLES, must_finish=True)


@pytest.mark.parametrize("leads_ms", [(900, 0), (30, 30)])
def test_with_append_times_the_run_id_identifies_rows_that_overtook_the_second_begin(shop, leads_ms):
    commits = commits_of([insert(1001 + n, CHILD, n) for n in range(4)])
    first = stream(shop, commits, 1)[:3]
    shop.run, shop.now_ms = 1, shop.now_ms + 9_000
    begin, *rows, end = shop.transaction(commits, 1, 1000, after=2, restarts=True)
    early = [each._replace(sent_ms=begin.sent_ms - ms) for each, ms in zip(rows, leads_ms, strict=True)]
    records = [*first, *early, begin, end]
    assert [keys(each) for each in assembled(events_of(records), TABLES)] == [[0, 1, 2, 3]]


def test_identical_keyless_rows_of_one_copy_are_kept_apart_from_repeats(shop):
    commits = commits_of([Write(1001, KEYLESS, "insert", None, None, {"n": 1})] * 3)
    begin, one, two, three, end = stream(shop, commits, 1)
    events, assembler = events_of([begin, one, one, two, end, three]), assembler_for(TABLES)
    assembler.feed(events[:-1])
    assert drain(assembler) == []
    assembler.feed(events[-1:])
    assert [keys(each) for each in drain(assembler)] == [[None] * 3]


@pytest.mark.parametrize(
    "placeholder",
    [PLACEHOLDER, "X19kZWJleml1bV91bmF2YWlsYWJsZV92YWx1ZQ==", [PLACEHOLDER], list(PLACEHOLDER.encode())],
)
def test_a_new_key_is_one_update_without_the_unchanged_large_value(shop, placeholder):
    commits = commits_of([Write(1001, PARENT, "update", {"id": 1}, None, {"id": 2, "a": [1], "large": placeholder})])
    (transaction,) = assembled(events_of(stream(shop, commits, 1)), TABLES)
    assert [change[:5] for change in transaction.changes] == [(PARENT, "update", {"id": 1}, None, {"id": 2, "a": [1]})]


def test_changes_share_the_schema_of_their_columns_also_after_spilling():
    records = stream(Debezium(schemas=True), commits_of(spread(1001)), 1)
    (transaction,) = assembled(events_of(records), TABLES, max_memory_bytes=2_000)
    first, *others = transaction.changes
    assert (first.key, first.schema["id"]) == ({"id": 100}, {"type": "int32", "field": "id"})
    assert [change.schema is first.schema for change in others] == [True] * 19
    assert list(transaction.changes) == [first, *others]


def test_a_snapshot_is_merged_with_the_transactions_that_overlap_it(shop):
    move = Write(1001, PARENT, "update", {"id": 1}, None, {"id": 2, "large": "kept"}, ("large",))
    commits = commits_of([move], [insert(2001, CHILD, 7)], [insert(3001, CHILD, 8)])
    commits[3].time_ms += 5_000
    snapshot, later = assembled(events_of(shop.snapshot(commits, 0) + stream(shop, commits, 1, 2, 3)), TABLES)
    rows = [(change.table, change.after) for change in snapshot.changes if change.op == "insert"]
    assert rows == [(PARENT, {"id": 2, "large": "kept"}), (CHILD, {"id": 7})]
    assert (snapshot.id, snapshot.lsn, later.id) == ("shop:snapshot", commits[2].lsn, "shop:3")


def test_a_snapshot_whose_completed_was_lost_ends_with_the_next_runs_skipped(shop):
    records = [*shop.snapshot(commits_of(), 0)[:-1], shop.notification("SKIPPED")]
    assert [keys(each) for each in assembled(events_of(records), TABLES)] == [[None, None, None, 1]]


def test_a_snapshot_without_data_delivers_nothing_and_merges_nothing(shop):
    records = [shop.notification("STARTED"), shop.notification("COMPLETED")]
    items = assembled(events_of(records + stream(shop, commits_of([insert(1001, CHILD, 1)]), 1)), TABLES)
    assert [item.id for item in items] == ["shop:1"]


def missing_row(shop):
    records = stream(shop, commits_of([insert(1001, CHILD, 1)], spread(2001)), 1, 2)
    return [records[0], *records[2:]]


def missing_end(shop):
    records = stream(shop, commits_of([insert(1001, CHILD, 1)], spread(2001)), 1, 2)
    return [*records[:2], *records[3:]]


def missing_begin_and_end(shop):
    records = stream(shop, commits_of([insert(1001, CHILD, 1)], spread(2001)), 1, 2)
    return [records[1], *records[3:]]


def start_inside(shop):
    return stream(shop, commits_of([insert(1001, CHILD, 1)], spread(2001)), 1, 2)[1:]


def surplus(shop):
    commits = commits_of([insert(1001, CHILD, 1), insert(1002, CHILD, 2)], spread(2001))
    return [*stream(shop, commits, 1)[:-1], shop.boundary(commits[1], 2000, {CHILD: 1}), *stream(shop, commits, 2)]


def unannounced_snapshot(shop):
    commits = commits_of([], spread(2001))
    rows = [each for each in shop.snapshot(commits, 0) if each.topic != "shop.notification"]
    return rows + stream(shop, commits, 2)


def snapshot_without_its_row(shop):
    commits = commits_of([], spread(2001))
    commits[0].state[CHILD].append({"id": 1})
    return [each for each in shop.snapshot(commits, 0) if each.topic != f"shop.{CHILD}"] + stream(shop, commits, 2)


def blocking_snapshot(shop):
    commits = commits_of([insert(1001, CHILD, 1)], spread(2001))
    return stream(shop, commits, 1) + shop.snapshot(commits, 1) + stream(shop, commits, 2)


def overtaken_snapshot(shop):
    commits = commits_of([], spread(2001))
    snapshot = shop.snapshot(commits, 0)
    return stream(shop, commits, 1) + snapshot + stream(shop, commits, 2)


def with_bad_row(change):
    def records(shop):
        row = shop.row(CHILD, "c", {"id": 1}, None, {"id": 1}, lsn=5, block={"id": "9:5", "total_order": 1})
        return [change(row), *stream(shop, commits_of([], spread(2001)), 2)]

    return records


def with_source(**fields):
    return lambda row: rewritten(row, lambda value: value | {"op": "r", "source": value["source"] | fields})


def with_notification(kind, change):
    def records(shop):
        commits = commits_of([], spread(2001))
        snapshot = [rewritten(each, change) if kind in each.value else each for each in shop.snapshot(commits, 0)]
        return [*snapshot, shop.notification("SKIPPED"), *stream(shop, commits, 2)]

    return records


def with_scan(**data):
    return with_notification(b"TABLE_SCAN", lambda value: value | {"additional_data": value["additional_data"] | data})


def uncounted(shop):
    begin, row, end, *later = stream(shop, commits_of([insert(1001, CHILD, 1)], spread(2001)), 1, 2)
    return [begin, rewritten(end, lambda value: value | {"data_collections": None}), *later, row]


def shared_key(shop):
    commits = commits_of([], spread(2001))
    commits[0].state[PARENT].append({"id": 1, "large": "other"})
    return shop.snapshot(commits, 0) + stream(shop, commits, 2)


def unidentified(shop):
    commits = commits_of([Write(1001, KEYLESS, "delete")], spread(2001))
    commits[2].time_ms += 5_000
    return shop.snapshot(commits, 0) + stream(shop, commits, 1, 2)


ROW = r"shop\.public\.child:\d:0"
BAD_INPUT = {
    "missing row": (missing_row, r"missing from shop:1: public\.child has 0 of 1 rows"),
    "missing END": (missing_end, r"shop:1 \(rows of public\.child\) has no END"),
    "missing BEGIN and END": (missing_begin_and_end, r"shop:1 \(rows of public\.child\) has no END"),
    "start inside": (start_inside, r"inside transaction shop:1 \(rows of public\.child\)"),
    "surplus": (surplus, r"Too many rows in shop:1: public\.child has 2 of 1"),
    "no notifications": (unannounced_snapshot, r"public\.parent, but no notifications.*notification\.enabled"),
    "missing snapshot row": (snapshot_without_its_row, r"missing from shop:snapshot: public\.child has 0 of 1"),
    "blocking snapshot": (blocking_snapshot, "started by a signal"),
    "overtaken snapshot": (overtaken_snapshot, "ordered after a transaction that followed it"),
    "failed scan": (with_scan(status="SQL_EXCEPTION"), "not usable.*SQL_EXCEPTION"),
    "scan without a count": (with_scan(total_rows_scanned=""), "not usable.*'' rows"),
    "aborted snapshot": (with_notification(b'"COMPLETED"', lambda value: value | {"type": "ABORTED"}), "aborted"),
    "END without tables": (uncounted, "shop:1 has no counts per table"),
    "key that is not unique": (shared_key, r"Different rows of public\.parent"),
    "overlapping delete of no row": (unidentified, "neither a key nor the old row"),
    "insert of no row": (with_bad_row(lambda row: rewritten(row, lambda v: v | {"after": None})), "without a new row"),
    "flattened": (with_bad_row(lambda row: rewritten(row, lambda v: v["after"])), f"{ROW}.*ExtractNewRecordState"),
    "incremental": (with_bad_row(with_source(snapshot="incremental")), r"public\.child is from an incremental"),
    "no metadata": (
        with_bad_row(lambda row: rewritten(row, lambda value: value | {"transaction": None})),
        r"public\.child has no transaction metadata.*provide\.transaction\.metadata",
    ),
    "Avro": (with_bad_row(lambda row: row._replace(value=b"\0\0\0\0\1\2")), f"Unknown encoding.*{ROW}.*magic byte"),
    "not UTF-8": (with_bad_row(lambda row: row._replace(value=b'{"op":"\xff"}')), f"Unknown encoding.*{ROW}"),
    "bad key": (with_bad_row(lambda row: row._replace(key=b"Struct{id=1}")), f"Unknown encoding.*{ROW}"),
}


@pytest.mark.parametrize("case", BAD_INPUT)
def test_bad_input_stops_delivery_until_the_operator_skips_what_the_error_names(shop, case):
    records, message = BAD_INPUT[case]
    events = events_of(records(shop))
    with pytest.raises((IncompleteTransaction, UnsupportedRecord), match=message) as caught:
        assembled(events, TABLES)
    named = str(caught.value).rpartition("--skip ")[2].removesuffix(")")
    assert keys(assembled(events, TABLES, skip=[named])[-1]) == list(range(100, 120))


DAMAGE = {name: records for name, (records, _) in BAD_INPUT.items()}
DAMAGE["ambiguous counts"] = lambda shop: three_runs(shop, restarts=False)[0]


@pytest.mark.parametrize("case", DAMAGE)
def test_a_resync_repairs_each_kind_of_bad_input(shop, case):
    records, source = DAMAGE[case](shop), Script(shop)
    with pytest.raises((IncompleteTransaction, UnsupportedRecord), match=r"--resync TIME|:begin"):
        assembled(events_of(records), TABLES, must_finish=True)
    time = source.now()
    records += source.snapshot(parent=[1], child=[2], keyless=[]) + source.insert(child=[3])
    assert contents(repaired(events_of(records), TABLES, time)) == {"parent": [1], "child": [2, 3]}


@pytest.mark.parametrize("case", BAD_INPUT)
def test_a_restart_from_the_cursor_stops_at_the_same_bad_input(shop, case):
    events, assembler, point = events_of(BAD_INPUT[case][0](shop)), assembler_for(TABLES), (None, {})
    with suppress(IncompleteTransaction, UnsupportedRecord):
        for event in events:
            assembler.feed([event])
            drain(assembler)
            point = assembler.point()
    with pytest.raises((IncompleteTransaction, UnsupportedRecord), match=BAD_INPUT[case][1]):
        assembled(events, TABLES, point=point)


def test_transactions_before_a_bad_record_are_delivered_first(shop):
    records = stream(shop, commits_of(spread(1001)), 1)
    items = deliveries(events_of([*records, records[1]._replace(value=b"[]")]), TABLES, random=Random(5))
    assert next(items)[0].id == "shop:1"
    with pytest.raises(UnsupportedRecord):
        next(items)


def test_a_row_is_not_given_up_while_a_partition_is_silent_or_was_written_by_another_run(shop):
    records = missing_row(shop)
    rows = [each for each in records if each.topic == f"shop.{CHILD}"]
    other_run = (("__debezium.context.runId", b"other"),)
    for last in ([], [each._replace(headers=other_run) for each in rows if each.partition == 0]):
        assert assembled(events_of(records[:2] + [each for each in rows if each.partition] + last), TABLES) == []


@pytest.mark.parametrize("name", ["mysql", "sqlserver", "mongodb"])
def test_other_connectors_are_refused_by_name(shop, name):
    row = stream(shop, commits_of([insert(1001, CHILD, 1)]), 1)[1]
    after, source = ('{"_id": 1}' if name == "mongodb" else {"id": 1}), {"connector": name, "pos": 4}
    row = rewritten(row, lambda value: value | {"after": after, "source": source})
    with pytest.raises(UnsupportedRecord, match=f"Debezium's {name} connector"):
        assembled(events_of([row]), TABLES)
    assert assembled(events_of([row]), {"shop": [PARENT]}, also=[row.topic]) == events_of([row])


@pytest.mark.parametrize("foreign", ["file=mysql-bin.000003,pos=4", "00000025:00000d08:0025", "571"])
def test_transaction_ids_of_other_connectors_are_refused(shop, foreign):
    begin = rewritten(stream(shop, commits_of([]), 1)[0], lambda value: value | {"id": foreign})
    with pytest.raises(UnsupportedRecord, match="Only the PostgreSQL connector"):
        assembled(events_of([begin]), TABLES)
    assert assembled(events_of([begin]), {"bank": [PARENT]}, also=[begin.topic]) == events_of([begin])


def test_memory_is_bounded_while_transactions_and_events_wait(shop, monkeypatch):
    commits = commits_of([insert(1001, CHILD, 1)], *([insert(2001 + 1000 * n, PARENT, n)] for n in range(60)))
    begin, row, end = stream(shop, commits, 1)
    later = [each for at in range(2, 62) for each in (*stream(shop, commits, at), click())]
    events, assembler = events_of([begin, end, *later, row]), assembler_for(TABLES, max_memory_bytes=5_000)
    for event in events[:-1]:
        assembler.feed([event])
        assert sum(len(each.recent) + len(getattr(each, "events", ())) for each in assembler._backlog.held) < 10
    assembler.feed(events[-1:])
    assert (len(drain(assembler)), assembler._backlog.size) == (121, 0)
    monkeypatch.setattr(backlog, "_MIN_HELD", 50)
    with pytest.raises(to.LimitExceeded, match=r"held back by shop:1: public\.child has 0 of 1"):
        assembled(events[:-1], TABLES, also=["clicks"], max_memory_bytes=5_000)
    assert len(assembled(events, TABLES, also=["clicks"], max_memory_bytes=50_000)) == 121


def test_an_unusable_spill_directory_is_named(tmp_path):
    with pytest.raises(to.EnvironmentProblem, match=r"absent.*spill_dir"):
        Spill(tmp_path / "absent").check()
    assert list(Spill(tmp_path).write([1, 2], 100)) == [1, 2]


def test_a_version_1_cursor_is_read_and_a_later_one_is_refused():
    text = '{"v":1,"position":"shop/log/42","marks":{"commit/shop":26597208,"offset/id/0":7}}'
    cursor = Cursor.parse(text)
    assert (cursor.position.g, cursor.marks["commit/shop"], str(cursor)) == (42, 26597208, text)
    with pytest.raises(to.SettingsError, match="version 2"):
        Cursor.parse(text.replace('"v":1', '"v":2'))
    for bad in (text[:-1], "shop/log/42", text.replace("7}", '"7"}'), None):
        with pytest.raises(to.SettingsError, match="Invalid cursor"):
            Cursor.parse(bad)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"tables": ["public.orders"]}, "Invalid tables"),
        ({"tables": {"shop": "public.orders"}}, "list of strings"),
        ({"tables": {"shop": ["orders"]}}, "public.orders"),
        ({"also": ["shop.public.parent"]}, "chosen twice"),
        ({"skip": "shop:1"}, "Invalid skip"),
        ({"exclude": ["public.child"]}, "Nothing to exclude"),
        ({"tables": {"shop": ["*"]}, "exclude": ["child"]}, "public.child"),
        ({"resync": True}, "not a time"),
        ({"resync": datetime.fromisoformat("2020-01-01")}, "not a time with a zone"),
        ({"resync": datetime(9000, 1, 1, tzinfo=UTC)}, "in the future"),
        ({"resync": {"bank": datetime(2020, 1, 1, tzinfo=UTC)}}, "unknown prefix"),
        ({"resync": datetime(2020, 1, 1, tzinfo=UTC), "skip": ["shop:snapshot"]}, "Remove shop:snapshot"),
        ({"start": "now"}, "inside a transaction"),
        ({"start": "earliest", "standby": True}, "standby cannot have a start"),
        ({"on_lost": "skip"}, "omit or reorder"),
        ({"bootstrap_server": "x"}, "does not take the argument"),
        ({"deserializer": to.payloads.json}, "given together"),
    ],
)
def test_wrong_arguments_are_refused_before_connecting(arguments, message):
    with pytest.raises(to.SettingsError, match=message):
        to.cdc.Transactions(**{"tables": TABLES, "id": "x", "domain": "d", **arguments})


def test_large_waiting_records_stay_on_disk_until_they_are_taken(shop):
    commits = commits_of([insert(1001, CHILD, 1)], *([insert(2001 + 1000 * n, PARENT, n)] for n in range(40)))
    begin, row, end = stream(shop, commits, 1)
    later = [each for at in range(2, 42) for each in (*stream(shop, commits, at), click())]
    assembler, taken = assembler_for(TABLES, max_memory_bytes=1 << 20), 0
    tracemalloc.start()
    try:
        for event in events_of([begin, end, *later, *[click()] * 40, row]):
            assembler.feed([event._replace(value=bytes(1 << 20)) if event.topic == "clicks" else event])
        while count := len(assembler.take(1_000)):
            taken += count
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert taken == 121
    assert peak < 16 << 20


def test_the_point_after_an_ordinary_event_does_not_keep_its_payload():
    ((event, (after, _)),) = deliveries(events_of([click()]), TABLES, also=["clicks"])
    assert (event.value, after.value, after.position) == (b"click", None, event.position)
