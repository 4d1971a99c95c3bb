"""`Transactions` on a real broker, with the model's records."""

import logging
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime

import pytest
import sqlalchemy
from debezium import model
from debezium.checker import check, expected_changes
from debezium.published import WAIT_S, delete_records, poll_until, published, take
from debezium.scripted import Script, contents

import totalorder as to
from totalorder.cdc import Cursor, IncompleteTransaction, Transaction, Transactions, transactions, watch
from totalorder.subscriber.delivery import ack_tracker

pytestmark = [pytest.mark.broker, pytest.mark.slow]


@pytest.fixture
def source(broker, kafka_admin, unique_name, monkeypatch):
    monkeypatch.setattr(transactions, "_CHECK_S", 0.1)
    with published(broker, kafka_admin, unique_name("cdc")) as found:
        yield found


@pytest.fixture
def database(tmp_path):
    with closing(sqlite3.connect(tmp_path / "app.db")) as connection:
        yield connection


@pytest.fixture
def store(tmp_path):
    return to.SqlitePositions(tmp_path / "app.db")


def ids(items):
    return [item.id if isinstance(item, Transaction) else item.value for item in items]


@pytest.mark.parametrize("live", [False, True])
def test_each_item_takes_effect_once_through_restarts(source, tmp_path, live):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/app.db")
    runs = source.connector.runs(source.commits, crashes=2)
    for run in runs:
        source.send([*run, source.click()])
    source.send([source.click(b"last")])
    committed = []

    def commit(item):
        with engine.begin() as connection:
            stream.ack(item, within=connection)
        committed.append(item)

    for most in (3, 7, None):
        with source.stream(also=[source.clicks], positions=to.SqlAlchemyPositions(engine), live=live) as stream:
            poll_until(stream, lambda items, most=most: len(items) == most or b"last" in ids(items), commit)
            if most is not None:
                take(stream, 1)  # not acknowledged, so it comes again
    check(source.commits, list(model.TABLES), [item for item in committed if isinstance(item, Transaction)])
    assert [item.offset for item in committed if isinstance(item, to.Event)] == [0, 1, 2, 3]
    engine.dispose()


def test_a_cursor_in_kafka_or_in_the_application_resumes_among_interleaved_records(source):
    one, two, three = source.busy(3)
    first, second = source.records(one), source.records(two)
    rows = [each for each in second if not each.topic.endswith(".transaction")]
    with source.stream(live=True) as stream:
        source.send(first[:-1])
        source.send(rows[:1])  # the cursor after the first transaction lies before its END
        source.send(first[-1:])
        (delivered,) = take(stream, 1)
        text = str(stream.cursor_after(delivered))
        stream.ack(delivered)
        assert str(stream.cursor) == text
    source.send([each for each in second if each is not rows[0]] + source.records(three))
    with source.stream() as stream:
        assert ids(take(stream, 2)) == [source.id(two), source.id(three)]
        with pytest.raises(to.ForeignEvent):
            stream.ack(delivered)
    with source.stream(id="other", start=Cursor.parse(text)) as stream:
        assert ids(take(stream, 2)) == [source.id(two), source.id(three)]
    with source.stream(start="earliest") as stream:
        assert ids(take(stream, 1)) == [source.id(one)]


def test_rollbacks_repeats_and_a_takeover_are_detected(source, database, store):
    source.send(source.records(*source.busy(4)))
    with source.stream(positions=store) as stream:
        first, second, third, fourth = take(stream, 4)
        with pytest.raises(to.SettingsError, match="needs a connection"):
            stream.ack(first)
        stream.ack(first, within=database)
        database.rollback()
        with pytest.raises(to.NotCommitted), database:
            stream.ack(second, within=database)
        with database:
            stream.ack(first, within=database)
            stream.ack([first, second], within=database)
        with pytest.raises(to.AlreadyDone), database:
            stream.ack(second, within=database)
        with source.stream(positions=store) as successor:
            with pytest.raises(to.Fenced), database:
                stream.ack(third, within=database)
            assert ids(take(successor, 2)) == ids([third, fourth])


def test_a_standby_reads_the_cursor_when_it_becomes_active(source, database, store, caplog):
    caplog.set_level(logging.INFO, "totalorder.subscriber")
    one, two = source.busy(2)
    source.send(source.records(one, two))
    with ThreadPoolExecutor(1) as pool:
        with source.stream(positions=store, standby=True) as active:
            waiting = pool.submit(source.stream, positions=store, standby=True)
            first, _ = poll_until(active, lambda items: len(items) == 2 and "is a standby" in caplog.text)
            with database:
                active.ack(first, within=database)
        with waiting.result(WAIT_S) as successor:
            assert ids(take(successor, 1)) == [source.id(two)]


def test_a_missing_row_is_reported_then_stops_delivery_and_only_an_operator_skips_it(source, caplog):
    connector, stalls, commits = source.connector, [], source.commits
    for at, keys in ((1, [1, 2]), (2, range(10, 30))):
        rows = [({"id": key}, None, {"id": key}) for key in keys]
        commits[at].writes = [
            model.Write(commits[at].lsn - 99 + n, model.CHILD, "insert", *r) for n, r in enumerate(rows)
        ]
    begin, _, *rest = connector.transaction(commits, 1, commits[0].lsn)
    source.send([begin, *rest])
    with source.stream(stalled_after_s=0.3, on_stalled=stalls.append) as stream:
        assert poll_until(stream, lambda _: stalls) == []
        assert (stream.metrics().stalled, stalls[0].wait.kind) == (True, "transaction")
        assert f"{source.id(1)}: public.child has 1 of 2 rows" in caplog.text
        source.send(source.records(2))
        with pytest.raises(IncompleteTransaction, match=r"public\.child has 1 of 2 rows") as caught:
            take(stream, 1)
        with pytest.raises(IncompleteTransaction):
            stream.poll()
    with source.stream(skip=[caught.value.id]) as stream:
        assert ids(take(stream, 1)) == [source.id(2)]
    assert f"Discarded transaction {source.id(1)}" in caplog.text


def test_an_idle_source_gets_its_snapshot_and_the_cursor_passes_other_tables(source, database, store, monkeypatch):
    monkeypatch.setattr(watch, "SILENCE_S", 0.3)
    source.send(source.connector.snapshot(source.commits, 0))
    with source.stream(tables={source.name: [model.PARENT]}, positions=store) as stream:
        (snapshot,) = take(stream, 1)
        check(source.commits[:1], [model.PARENT], [snapshot])
        with database:
            stream.ack(snapshot, within=database)
        source.commits[9].writes = [model.Write(1, model.CHILD, "truncate")]
        source.send(source.records(9))

        def saved():
            return Cursor.parse(database.execute("SELECT state FROM totalorder_cursors").fetchall()[0][0])

        assert poll_until(stream, lambda _: saved().marks[f"commit/{source.name}"] == source.commits[9].lsn) == []


def test_a_transaction_may_exceed_the_limit_on_unacknowledged_events(source, monkeypatch):
    monkeypatch.setattr(ack_tracker, "MAX_UNACKNOWLEDGED", 1_000)
    monkeypatch.setattr(transactions, "_MAX_UNSAVED", 100)
    commit = source.commits[1]
    commit.writes = [model.Write(100 + n, model.CHILD, "insert", {"id": n}, None, {"id": n}) for n in range(1_500)]
    source.send(source.records(1))
    with source.stream(max_buffered=20, max_memory_bytes=100_000) as stream:
        (transaction,) = take(stream, 1)
    assert [change[:5] for change in transaction.changes] == expected_changes(commit, model.TABLES)


@pytest.mark.long
@pytest.mark.parametrize(("live", "has_events"), [(False, False), (True, False), (False, True)])
def test_a_resync_passes_deleted_records_and_continues_without_its_argument(source, live, has_events):
    script = Script(source.connector)
    options = {"tables": {source.name: ["*"]}, "live": live, "also": [source.clicks] * has_events}
    source.send(script.insert(parent=[1]))
    with source.stream(**options) as stream:
        stream.ack(take(stream, 1))
    source.send(script.insert(parent=[2]))
    with source.stream(id="stamped") as stream:
        take(stream, 2)
    delete_records(source.servers, source.topics)
    with pytest.raises(to.EventsLost, match="--resync TIME") as caught, source.stream(**options) as stream:
        take(stream, 1)
    time, start = datetime.now(UTC), "earliest" if 'start="earliest"' in caught.value.remedy else "saved"
    with source.stream(resync=time, start=start, **options) as stream:
        assert stream.awaits_snapshot
    source.connector.now_ms = round(time.timestamp() * 1000)
    source.send(script.insert(parent=[3]) + script.snapshot(parent=[1, 2, 3]) + script.insert(child=[4]))
    with source.stream(**options) as stream:
        stream.ack(items := take(stream, 2))
    source.send(script.insert(child=[5]))
    with source.stream(resync=time, **options) as stream:
        assert contents(items + take(stream, 1)) == {"parent": [1, 2, 3], "child": [4, 5]}


@pytest.mark.parametrize("expired", ["records", "stamps"])
def test_a_new_id_is_refused_after_the_snapshot_has_expired(source, expired):
    script, tables = Script(source.connector), {source.name: [model.PARENT]}
    source.send(script.snapshot(parent=[1]) + script.insert(parent=[2]))
    with source.stream(id="early", tables=tables) as stream:
        assert contents(take(stream, 2)) == {"parent": [1, 2]}
    delete_records(source.servers, source.topics if expired == "records" else [f"{source.name}.stamps"])
    source.send(script.insert(parent=[3]))

    for start in ("saved", "earliest"):
        with pytest.raises(
            to.EventsLost, match=r"History is incomplete.*require_snapshot=True.*require_snapshot=False"
        ):
            source.stream(tables=tables, start=start).close()
    with source.stream(id="changes", tables=tables, require_snapshot=False) as stream:
        assert contents(take(stream, 1)) == {"parent": [3]}

    with source.stream(tables=tables, require_snapshot=True) as stream:
        assert poll_until(stream, lambda _: f"sent/{source.name}" in stream.cursor.marks) == []
    source.send(script.snapshot(parent=[1, 2, 3]) + script.insert(parent=[4]))
    with source.stream(tables=tables) as stream:  # The wait continues without the argument.
        items = take(stream, 2)
    assert (items[0].is_snapshot, contents(items)) == (True, {"parent": [1, 2, 3, 4]})


@pytest.mark.parametrize("remedy", ["resync", "skip"])
def test_an_added_table_is_refused_until_a_resync_or_a_confirmation(source, remedy):
    script, both = Script(source.connector), {source.name: [model.PARENT, model.CHILD]}
    source.send(script.insert(parent=[1], child=[2] * (remedy == "resync")))
    with source.stream(tables={source.name: [model.PARENT]}) as stream:
        stream.ack(take(stream, 1))
    with pytest.raises(to.SettingsError, match=rf"without public\.child .*--resync.*--skip {source.name}:tables"):
        source.stream(tables=both).close()

    given = {"resync": datetime.now(UTC)} if remedy == "resync" else {"skip": [f"{source.name}:tables"]}
    source.connector.now_ms = round(datetime.now(UTC).timestamp() * 1000)
    source.send(script.snapshot(parent=[1], child=[2]) * (remedy == "resync") + script.insert(child=[3]))
    with source.stream(tables=both, **given) as stream:
        stream.ack(items := take(stream, 1 + (remedy == "resync")))
    source.send(script.insert(child=[4]))
    with source.stream(tables=both) as stream:
        assert contents(items + take(stream, 1))["child"] == [2] * (remedy == "resync") + [3, 4]


def test_a_new_id_is_refused_if_the_snapshot_expired_before_the_domain_began(source, unique_name):
    script = Script(source.connector)
    source.send(script.snapshot(parent=[1]))
    delete_records(source.servers, source.topics)
    with pytest.raises(to.EventsLost, match=r"History is incomplete.*\.notification"):
        source.stream(domain=unique_name("later"), start_timeout_s=1)


@pytest.mark.parametrize("live", [False, True])
def test_a_cursor_of_the_last_release_continues_under_a_wildcard(source, live):
    script = Script(source.connector)
    with source.stream(tables={source.name: [model.PARENT]}, live=live) as stream:
        source.send(script.insert(parent=[1]))
        (first,) = take(stream, 1)
        cursor = Cursor(position=stream.cursor_after(first).position, marks={f"commit/{source.name}": first.lsn})
    source.send(script.insert(parent=[2], child=[3]))
    with source.stream(tables={source.name: ["*"]}, live=live, start=cursor, require_snapshot=True) as stream:
        assert contents(take(stream, 1)) == {"parent": [2], "child": [3]}


def test_unsuitable_topics_are_refused_together(broker, kafka_admin, unique_name):
    name = unique_name("cdc")
    topics = {
        f"{name}.transaction": {"num_partitions": 2},
        f"{name}.public.a": {"num_partitions": 2, "configs": {"cleanup.policy": "compact"}},
    }
    kafka_admin.create_topics(topics)
    kafka_admin.wait_for_topics(list(topics), timeout_ms=60_000)
    with pytest.raises(to.SettingsError, match=r"transaction has 2 partitions.*public\.a is compacted"):
        Transactions({name: ["public.a"]}, id="x", domain=name, bootstrap_servers=broker.bootstrap_servers)
