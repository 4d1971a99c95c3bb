"""`totalorder export --cdc`, with the model's records on a real broker."""

import json
import re
from datetime import UTC, datetime

import pytest
from debezium import model
from debezium.published import delete_records, published
from debezium.scripted import Script, advised
from ordered_topics.cdc import exporting, ids, settings_of, written
from ordered_topics.shop import advice, call
from waiting import wait_until

import totalorder as to
from totalorder.cdc import IncompleteTransaction
from totalorder.export import records
from totalorder.export.cdc import TRANSACTION
from totalorder.export.loop import Export
from totalorder.export.settings import load_export_settings
from totalorder.export.topic import Unwritable


def exported(source):
    """Return the transaction, table and LSN of each committed record."""
    found = written(source)
    assert [records.sequence_of(each.headers) for each in found] == list(range(1, len(found) + 1))
    rows = [(records.header(each.headers, TRANSACTION), json.loads(each.value)["source"]) for each in found]
    return [(transaction.decode(), f"public.{row['table']}", row["lsn"]) for transaction, row in rows]


def expected(source, indexes):
    commits = source.commits
    return [(source.id(at), w.table, w.lsn) for at in indexes for w in commits[at].writes for _ in model._events(w)]


@pytest.fixture
def source(broker, kafka_admin, unique_name):
    with published(broker, kafka_admin, unique_name("cdc")) as found:
        yield found


@pytest.mark.broker
@pytest.mark.slow
def test_all_tables_are_exported_once_in_commit_order_through_a_restart(source):
    snapshot = source.connector.snapshot(source.commits, 0)
    source.send([*snapshot, *source.records(*range(1, 20)), *source.records(17, 18, 19)])
    rows = [each for each in snapshot if each.headers]
    with exporting(source) as running:
        running.wait_for(len(rows) + len(expected(source, range(1, 20))))
    source.send(source.records(*range(15, 31)))
    with exporting(source) as running:
        running.wait_for(len(expected(source, range(20, 31))))
    found, wanted = exported(source), expected(source, range(1, 31))
    assert {each[0] for each in found[: len(rows)]} == {f"{source.name}:snapshot"}
    assert [each[1:] for each in found[len(rows) :]] == [each[1:] for each in wanted]
    assert found[-20:] == wanted[-20:]
    with pytest.raises(to.SettingsError, match="--cdc"):
        Export(settings_of(source, cdc=None, topics=[source.clicks])).run()


@pytest.mark.broker
@pytest.mark.slow
def test_half_a_transaction_is_never_committed(source):
    for at, texts in ((1, ["small"]), (2, ["small", "large" * 2_000])):
        rows = [({"id": n}, None, {"id": n, "large": text}) for n, text in enumerate(texts)]
        source.commits[at].writes = [model.Write(100 * at + n, model.CHILD, "insert", *r) for n, r in enumerate(rows)]
    given = {"topics": [f"{source.name}.{model.CHILD}"], "to_configs": {"max.message.bytes": "5000"}}
    source.send(source.records(1))
    with pytest.raises(Unwritable) as error, exporting(source, **given) as running:  # noqa: PT012
        running.wait_for(1)
        source.send(source.records(2))
        running.join()
    assert exported(source) == expected(source, [1])
    export(source, 2, **given | {"to_configs": dict([advice(error, "--to-config")[1].split("=")])})
    assert exported(source) == expected(source, [1, 2])


def export(source, rows, **given):
    with exporting(source, **given) as running:
        running.wait_for(rows)


def failure(source, kind, **given):
    with pytest.raises(kind) as error, exporting(source, **given) as running:
        running.join()
    return error


@pytest.mark.long
@pytest.mark.broker
def test_the_advised_flags_pass_a_repeated_table_a_damaged_record_and_a_foreign_record(source):
    script, given = Script(source.connector), {"to": f"{source.name}.rows"}  # its position topic looks like a table's
    source.send(script.snapshot(parent=[1], child=[1]))
    given["exclude_tables"] = advised(failure(source, IncompleteTransaction, **given).value, "--exclude-table")[:1]
    table = "child" if given["exclude_tables"] == [model.PARENT] else "parent"
    source.send(script.insert(**{table: [2]}))
    source.send([model.Record(f"{source.name}.public.{table}", 0, b"k", b"garbage", (), source.connector.now_ms)])
    source.send(script.insert(**{table: [3]}))
    given["skip"] = advised(failure(source, to.Error, commit_interval_ms=10_000, **given).value, "--skip")
    assert ids(source, given["to"]) == [1, 2]
    export(source, 1, **given)
    source.producer.send(given["to"], b"foreign").get(60)
    source.send(script.insert(**{table: [4]}))
    own = ["--cdc", source.name, "-d", source.name, "-b", source.servers, "--id", "export", "--to", given["to"]]
    reset = advice(failure(source, to.StateError, **given), "--reset")
    assert call(*own, "--exclude-table", *given["exclude_tables"], *reset) == 0
    export(source, 1, **given)
    assert ids(source, given["to"]) == [1, 2, 3, 4]


@pytest.mark.broker
@pytest.mark.long
def test_resync_continues_from_a_new_snapshot_after_records_were_deleted(source):
    script = Script(source.connector)
    source.send(script.insert(parent=[1]))
    export(source, 1)
    source.send(script.insert(parent=[2]))
    export(source, 2, id="stamped", to=f"{source.name}-other", live=False)
    delete_records(source.servers, source.topics)
    assert advised(failure(source, to.EventsLost).value, "--resync") == ["TIME"]
    time = datetime.now(UTC)
    source.connector.now_ms = round(time.timestamp() * 1000)
    with exporting(source, resync=time.isoformat(), standby=True) as running:
        running.wait(lambda: running.export.state == "waiting for a snapshot", "the export waits")
        source.send(script.insert(parent=[3]) + script.snapshot(parent=[1, 2, 3]))
        running.wait_for(3)
    source.send(script.insert(child=[4]))
    export(source, 1, resync=time.isoformat())
    first, *snapshot, last = ids(source)
    assert (first, sorted(snapshot), last) == (1, [1, 2, 3], 4)


@pytest.mark.long
@pytest.mark.broker
def test_resync_with_an_ordinary_topic_continues_after_the_advised_reset(source):
    script, given = Script(source.connector), {"topics": [source.clicks]}
    source.send(script.insert(parent=[1]))
    export(source, 1, **given)
    source.send(script.insert(parent=[2]))
    export(source, 2, id="stamped", to=f"{source.name}-other", live=False)
    delete_records(source.servers, source.topics)
    source.send([source.click()])
    error, time = failure(source, to.EventsLost, **given), datetime.now(UTC)
    reset = re.search(r"--resync TIME.*\((--start .*)\)", error.value.remedy)[1].split()
    source.connector.now_ms = round(time.timestamp() * 1000)
    source.send(script.insert(parent=[3]) + script.snapshot(parent=[1, 2, 3]) + script.insert(child=[4]))
    own = ["--cdc", source.name, "-d", source.name, "-b", source.servers, "--id", "export", source.clicks]
    assert call(*own, "--to", f"{source.name}-out", "--resync", time.isoformat(), *reset) == 0
    export(source, 5, resync=time.isoformat(), **given)
    first, *snapshot, last = ids(source)
    assert (first, sorted(snapshot), last) == (1, [1, 2, 3], 4)
    assert written(source)[1].value == b"click"


@pytest.mark.broker
@pytest.mark.slow
def test_a_lost_position_needs_a_new_topic(source, kafka_admin):
    script, new, position = Script(source.connector), f"{source.name}-new", settings_of(source).position_topic
    source.send(script.insert(parent=[1], child=[2]))
    export(source, 2)
    kafka_admin.delete_topics([position])
    wait_until(lambda: position not in kafka_admin.list_topics(), "the position is deleted")
    source.send(script.insert(parent=[3]))
    error = failure(source, to.StateError)
    error.match("Saved position is missing")
    export(source, 3, to=new, start=advice(error, "--to")[-1])
    assert ids(source, new) == [1, 2, 3]


@pytest.mark.parametrize("flags", [{"where": "true"}, {"start": "now"}, {"on_lost": "skip"}, {"pattern": "a.*"}])
def test_settings_that_would_split_transactions_are_refused(flags):
    with pytest.raises(to.SettingsError, match="Not available with --cdc"):
        load_export_settings(None, {"id": "x", "to": "out", "cdc": "shop", **flags})
    assert load_export_settings(None, {"id": "x", "to": "out", "cdc": "shop"}).cdc == "shop"
