"""`check_handler` passes a correct bank, and finds the handlers and keys with which replicas would differ."""

import json
import random
import sqlite3
from contextlib import closing
from itertools import combinations

import pytest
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
    check_handler(handler, events, **{"store": new_store, "deserializer": lambda e: json.loads(e.value)} | options)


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


def test_keys_without_the_source_account_are_found():
    error = differences(keys=only_target)
    assert (error.seed, error.events) == (0, [PAYMENTS[1], PAYMENTS[3]])
    assert "Their keys let the second replica commit them in the order [3, 1]" in error.what
    assert "only in the first replica: ('accounts', 'bob', 7)" in error.what
    assert "Make `keys` name every row" in error.remedy


def test_a_random_number_is_found():
    error = differences(lambda event, connection: connection.execute(_ADD, ("x", random.random())), keys=rows)
    assert len(error.events) == 1
    assert "Both replicas handled them one at a time" in error.what
    assert "random numbers" in error.remedy


def test_a_write_that_depends_on_the_process_is_found():
    error = differences(lambda event, connection: connection.execute(_ADD, ("x", event.tag is not None)))
    assert len(error.events) == 1
    assert "crashed before the commit" in error.what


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
