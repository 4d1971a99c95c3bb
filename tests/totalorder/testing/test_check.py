"""`check_handler` passes a correct bank, and finds the handlers and keys with which replicas would differ."""

import gc
import json
import random
import sqlite3
import subprocess
import sys
import threading
import time
import warnings
from contextlib import closing
from datetime import UTC, date, datetime
from itertools import combinations
from time import time as seconds

import pytest
import sqlalchemy
from hypothesis import given, strategies as st

import totalorder as to
from totalorder.testing import ReplicasDiffer, check_handler, make_event
from totalorder.testing.schedules import Schedule, fewest

PAYMENTS = [
    make_event("deposits", {"target": "cid", "amount": 1}),
    make_event("deposits", {"target": "ann", "amount": 10}),
    make_event("deposits", {"target": "dan", "amount": 2}),
    make_event("transfers", {"source": "ann", "target": "bob", "amount": 7}),
    make_event("deposits", {"target": "dan", "amount": 3}),
]
_ADD = "INSERT INTO accounts VALUES (?1, ?2) ON CONFLICT DO UPDATE SET balance = balance + ?2"


def new_store(path):
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE accounts (name PRIMARY KEY, balance CHECK (balance >= 0))")
    return to.SqlitePositions(path)


def book(event, connection):
    payment = event.payload
    if "source" in payment:
        taken = "UPDATE accounts SET balance = balance - :amount WHERE name = :source AND balance >= :amount"
        if not connection.execute(taken, payment).rowcount:
            return
    connection.execute(_ADD, (payment["target"], payment["amount"]))


def rows(event):
    return [event.payload[side] for side in ("source", "target") if side in event.payload]


def only_target(event):
    return [event.payload["target"]]


def check(handler=book, events=PAYMENTS, **options):
    defaults = {"store": new_store, "deserializer": lambda e: json.loads(e.value), "hash_seeds": ()}
    check_handler(handler, events, **defaults | options)


def differences(*arguments, **options):
    with pytest.raises(ReplicasDiffer) as raised:
        check(*arguments, **options)
    return raised.value


def test_a_correct_bank_passes_although_it_crashes_and_is_reordered():
    calls = []
    check(lambda *arguments: calls.append(arguments[0].payload["amount"]) or book(*arguments), keys=rows, seeds=[0, 3])
    assert calls[:5] == [1, 10, 2, 7, 3]
    assert len(calls) >= 3 * 5 + 4
    assert calls[5] != 1


@pytest.mark.slow
def test_keys_without_the_source_account_are_found():
    error = differences(keys=only_target)
    assert (error.seed, error.events) == (0, [PAYMENTS[1], PAYMENTS[3]])
    assert "Their keys let the second replica commit them in the order [3, 1]" in error.what
    assert "only in the first replica: ('accounts', 'bob', 7)" in error.what
    assert "Make `keys` name every row" in error.remedy


@pytest.mark.slow
def test_a_random_number_is_found():
    error = differences(lambda event, connection: connection.execute(_ADD, ("x", random.random())), keys=rows)
    assert len(error.events) == 1
    assert "Both replicas handled them one at a time" in error.what
    assert "random numbers" in error.remedy


@pytest.mark.slow
def test_a_write_that_depends_on_the_process_is_found():
    error = differences(lambda event, connection: connection.execute(_ADD, ("x", event.tag is not None)))
    assert len(error.events) == 1
    assert "crashed before the commit" in error.what


@pytest.mark.slow
@pytest.mark.parametrize(
    ("park", "text"), [(False, "only in the second replica: the handler failed"), (True, "parked the events")]
)
def test_a_failure_that_depends_on_the_order_is_found(park, text):
    def strict(event, connection):
        if "source" in event.payload:
            connection.execute("SELECT 1 FROM accounts WHERE name = :source", event.payload).fetchall()[0]

    def handler(event, connection):
        strict(event, connection)
        book(event, connection)

    error = differences(handler, keys=only_target, park=park, state=lambda _: None)
    assert error.events == [PAYMENTS[1], PAYMENTS[3]]
    assert text in error.what


def writing(value_of):
    return lambda event, connection: connection.execute(_ADD, (str(value_of(event, connection)), 1))


CLOCKS = {
    "today": lambda event: date.today(),  # noqa: DTZ011
    "year": lambda event: datetime.now(UTC).year,
    "imported name": lambda event: seconds() // 86_400,
    "formatted": lambda event: time.strftime("%Y-%m"),
    "older than an hour": lambda event: time.time() - event.timestamp_ms / 1000 > 3_600,
    "younger than a century": lambda event: time.time_ns() / 1e6 - event.timestamp_ms < 100 * 365 * 86_400_000,
}


@pytest.mark.slow
@pytest.mark.parametrize("clock", CLOCKS.values(), ids=CLOCKS)
def test_a_write_that_depends_on_the_clock_is_found(clock):
    originals = time.time, vars(datetime)["now"]
    error = differences(writing(lambda event, _: clock(event)), events=PAYMENTS[:1])
    assert "The second replica's clock" in error.what
    assert "event.timestamp_ms" in error.remedy
    assert (time.time, vars(datetime)["now"]) == originals


@pytest.mark.slow
def test_a_limit_without_an_order_is_found():
    def handler(order):
        def handle(event, connection):
            book(event, connection)
            connection.execute(_ADD, connection.execute(f"SELECT name, 1 FROM accounts {order} LIMIT 1").fetchone())

        return handle

    error = differences(handler(""), events=PAYMENTS[:2])
    assert "ORDER BY" in error.remedy
    check(handler("ORDER BY name"), events=PAYMENTS[:2], seeds=range(4))


@pytest.mark.slow
@pytest.mark.parametrize(
    "columns",
    [
        "id INTEGER NOT NULL, n, PRIMARY KEY (id)",
        "id integer primary key autoincrement, n",
        "id INTEGER PRIMARY KEY, n",
    ],
)
def test_a_generated_id_is_found_unless_the_database_is_sqlite(columns):
    def store(kind):
        def new(path):
            with closing(sqlite3.connect(path)) as connection:
                connection.execute(f"CREATE TABLE lines ({columns})")
            return kind(path)

        return new

    def inserting(statement):
        return lambda event, connection: connection.execute(sqlalchemy.text(statement), {"n": event.payload["amount"]})

    stand_in = store(lambda path: to.SqlAlchemyPositions(sqlalchemy.create_engine(f"sqlite:///{path}")))
    options = {"events": PAYMENTS[:1], "seeds": range(2)}
    error = differences(inserting("INSERT INTO lines (n) VALUES (:n)"), store=stand_in, **options)
    assert "rolled back" in error.what
    check(inserting("INSERT INTO lines VALUES (:n, :n)"), store=stand_in, **options)
    own = store(to.SqlitePositions)
    check(lambda event, connection: connection.execute("INSERT INTO lines (n) VALUES (1)"), store=own, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "value_of",
    [
        pytest.param(lambda event, _: hash(event.topic) % 1000, id="hash"),
        pytest.param(lambda *_: next(iter({"ann", "bob"})), id="set", marks=pytest.mark.long),
    ],
)
def test_a_write_that_depends_on_the_hash_seed_is_found(value_of):
    error = differences(writing(value_of), seeds=[0], hash_seeds=range(1, 5))
    assert "PYTHONHASHSEED" in error.what
    assert "sort" in error.remedy


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
def test_a_correct_bank_passes_in_other_processes():
    with warnings.catch_warnings(action="ignore", category=ResourceWarning):
        gc.collect()  # Sockets that earlier tests have left open would otherwise warn during the check.

    check(keys=rows, seeds=[0], hash_seeds=range(1, 5))


@pytest.mark.long
def test_a_script_is_checked_in_other_processes_without_running_again(tmp_path):
    script = """
import sqlite3
import totalorder as to
from totalorder.testing import check_handler, make_event

def store(path):
    sqlite3.connect(path).execute("CREATE TABLE shards (n)")
    return to.SqlitePositions(path)

def shard(event, depth=2):
    return shard(event, depth - 1) if depth else hash(event.value)

def handle(event, connection):
    connection.execute("INSERT INTO shards VALUES (?)", (shard(event),))

open(__file__ + ".runs", "a").write("run")
check_handler(handle, [make_event("orders", "apple")], store=store, seeds=[0])
"""
    (tmp_path / "main.py").write_text(script)
    ended = subprocess.run([sys.executable, tmp_path / "main.py"], capture_output=True, text=True, check=False)
    assert "Replicas differ with PYTHONHASHSEED=1 and 2" in ended.stderr
    assert (tmp_path / "main.py.runs").read_text() == "run"


def test_no_process_is_started_for_another_database(tmp_path):
    def store(path):
        return new_store(tmp_path / path.parent.name)

    with pytest.warns(UserWarning, match="only with a store in the SQLite file"):
        check(store=store, state=lambda _: None, seeds=[0], hash_seeds=[1])


def test_a_check_without_other_hash_seeds_warns():
    lock = threading.Lock()
    with pytest.warns(UserWarning, match="has not varied the hash seed.*lock"):
        check(lambda *arguments: lock and book(*arguments), seeds=[0], hash_seeds=range(1, 5))


def test_a_handler_that_parks_everything_fails():
    with pytest.raises(to.HandlerFailed, match=r"parks every event.*ZeroDivisionError"):
        check(lambda event, connection: 1 / 0, park=True, state=lambda _: None)


def test_nothing_passes_unseen():
    with pytest.raises(to.SettingsError, match="have left no rows"):
        check(lambda event, connection: None)
    with pytest.raises(to.SettingsError, match="not a list of events"):
        check(events=[])
    with pytest.raises(to.SettingsError, match="seeds is empty"):
        check(seeds=[])
    with pytest.raises(to.SettingsError, match="Invalid keys"):
        check(keys=lambda event: "ann")
    with pytest.raises(to.HandlerFailed):
        check(lambda event, connection: 1 / 0)


@given(st.lists(st.none() | st.sets(st.integers(0, 3)), max_size=8), st.integers(0, 50))
def test_a_schedule_reorders_only_events_without_a_common_key(keys, seed):
    indexes = range(len(keys))
    order = Schedule.drawn(seed, len(keys), is_concurrent=True).order(indexes, keys)
    assert sorted(order) == list(indexes)
    for first, second in combinations(indexes, 2):
        if keys[first] is None or keys[second] is None or keys[first] & keys[second]:
            assert order.index(first) < order.index(second)


@given(st.sets(st.integers(0, 30), min_size=1, max_size=4))
def test_the_fewest_events_are_those_that_are_needed(needed):
    assert fewest(list(range(31)), needed.issubset) == sorted(needed)
