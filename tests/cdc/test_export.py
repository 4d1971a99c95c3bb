"""`totalorder export --cdc`, with the model's records on a real broker."""

import json
from contextlib import closing, contextmanager

import pytest
from debezium import model
from debezium.published import published
from ordered_topics.shop import Running

import totalorder as to
from totalorder.export import records
from totalorder.export.cdc import TRANSACTION, CdcExport
from totalorder.export.loop import Export
from totalorder.export.settings import ExportSettings, load_export_settings
from totalorder.export.topic import Unwritable
from totalorder.kafka.librdkafka.inspector import TopicInspector


def settings_of(source, **given):
    own = {"id": "export", "to": f"{source.name}-out", "domain": source.name, "bootstrap_servers": source.servers}
    return ExportSettings(**own | {"cdc": source.name, "commit_interval_ms": 20} | given)


@contextmanager
def exporting(source, **given):
    running = Running(CdcExport(settings_of(source, **given)))
    try:
        yield running
    finally:
        running.export.stop()
        running.join()


def exported(source):
    """Return the transaction, table and LSN of each committed record."""
    with closing(TopicInspector(source.servers, {})) as inspector:
        topic = f"{source.name}-out"
        (found,) = (list(each) for each in inspector.read(topic, dict(enumerate(inspector.settled_ranges(topic, 1)))))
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
    with pytest.raises(Unwritable), exporting(source, **given) as running:  # noqa: PT012
        running.wait_for(1)
        source.send(source.records(2))
        running.join()
    assert exported(source) == expected(source, [1])


@pytest.mark.parametrize("flags", [{"where": "true"}, {"start": "now"}, {"on_lost": "skip"}, {"pattern": "a.*"}])
def test_settings_that_would_split_transactions_are_refused(flags):
    with pytest.raises(to.SettingsError, match="Not available with --cdc"):
        load_export_settings(None, {"id": "x", "to": "out", "cdc": "shop", **flags})
