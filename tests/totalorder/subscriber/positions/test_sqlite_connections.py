"""The transactions of SqlitePositions share a connection, but nothing that a handler has left in it."""

import os
import shutil
import sqlite3
from contextlib import closing

import pytest
from live_delivery.domain import CutSimulation

import totalorder as to
from totalorder.subscriber.positions.sqlite_connections import SqliteConnections
from totalorder.subscriber.positions.store import Holder


@pytest.fixture
def path(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.executescript("PRAGMA journal_mode = wal; CREATE TABLE effects (name TEXT UNIQUE)")
    return tmp_path / "shop.db"


@pytest.fixture
def connections(path):
    with (connections := SqliteConnections(str(path))).reserved():
        yield connections


def committed(connections, work=lambda _: None):
    with closing(connections.begin()) as connection:
        work(connection)
        connection.commit()
    return connection


def state(connection):
    queries = ("PRAGMA cache_size", "SELECT name FROM pragma_database_list WHERE name <> 'temp'", "SELECT upper('a')")
    queries += ("SELECT count(*) FROM effects WHERE name = 'temporary'", "SELECT last_insert_rowid()")
    limit = connection.getlimit(sqlite3.SQLITE_LIMIT_COLUMN)
    return [connection.execute(query).fetchall() for query in queries], connection.total_changes, limit


@pytest.mark.parametrize("batch_size", [None, 2])
def test_run_opens_one_connection_for_all_events_and_closes_it(path, batch_size):
    sim, seen = CutSimulation(), []

    def handle(event, connection):
        seen.append(connection)
        connection.row_factory = sqlite3.Row
        connection.execute("INSERT INTO effects VALUES (?)", (event.value,))
        if len(seen) == 5:
            subscriber.stop()

    with sim.subscriber("ab", positions=to.SqlitePositions(path)) as subscriber:
        for value in "01234":
            sim.write("a", value)
        subscriber.run(handle, batch_size=batch_size)
    assert len(set(seen)) == 1
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        seen[0].execute("SELECT 1")


@pytest.mark.parametrize(
    "change",
    [
        lambda connection: connection.execute("PRAGMA cache_size = 7"),
        lambda connection: connection.execute("ATTACH ':memory:' AS other"),
        lambda connection: connection.execute("CREATE TEMP TABLE effects AS SELECT 'temporary' AS name"),
        lambda connection: connection.execute("CREATE VIEW temp.effects AS SELECT 'temporary' AS name"),
        lambda connection: connection.execute("INSERT INTO effects VALUES ('moves lastrowid')"),
        lambda connection: connection.create_function("upper", 1, str),
        lambda connection: connection.set_authorizer(lambda action, *_: int(action == sqlite3.SQLITE_FUNCTION)),
        lambda connection: connection.setlimit(sqlite3.SQLITE_LIMIT_COLUMN, 50),
        lambda connection: setattr(connection, "row_factory", lambda *_: None),
        lambda connection: setattr(connection, "text_factory", bytes),
    ],
)
def test_a_transaction_sees_nothing_of_the_previous_ones_connection(connections, change):
    states = []
    committed(connections, lambda connection: states.append(state(connection)))
    committed(connections, lambda connection: connection.execute("INSERT INTO effects VALUES ('first')"))
    committed(connections)
    committed(connections, change)
    committed(connections, lambda connection: states.append(state(connection)))
    assert states[0] == states[1]


def test_a_connection_is_not_reused_after_a_rollback_or_a_fork(connections):
    first = committed(connections)
    with closing(connections.begin()) as same:
        same.rollback()
    second = committed(connections)
    if (child := os.fork()) == 0:
        os._exit(0)
    os.waitpid(child, 0)
    assert first is same is not second is not committed(connections)


def test_commits_go_to_a_file_that_has_replaced_the_first(connections, path):
    shutil.copy(path, backup := path.with_name("backup"))
    committed(connections)
    backup.replace(path)
    committed(connections, lambda connection: connection.execute("INSERT INTO effects VALUES ('after')"))
    connections.renew()
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT * FROM effects").fetchall() == [("after",)]


def test_the_position_takes_one_statement_that_is_prepared_once(path):
    store, holder = to.SqlitePositions(path), Holder(id="s", domain="d", generation=1, nonce="n")
    origin, statements, actions = to.Position.parse("d/log/0"), [], []
    store.claim(holder, origin)
    store.begin(holder, origin)
    with closing(sqlite3.connect(path)) as connection:
        connection.set_authorizer(lambda action, *_: actions.append(action) or sqlite3.SQLITE_OK)
        store.write(connection, holder, origin, origin.at(1))
        actions.clear()
        connection.set_trace_callback(statements.append)
        store.write(connection, holder, origin.at(1), origin.at(2))
    assert (len(statements), actions) == (1, [])
