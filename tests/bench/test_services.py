"""`bench services` times the right interval, and its checks notice wrong results."""

import random
import sqlite3
from contextlib import ExitStack, closing
from types import SimpleNamespace

import numpy as np
import pytest

from totalorder.bench.harness.outcome import Size
from totalorder.bench.services import task
from totalorder.bench.services.command import result_of
from totalorder.bench.services.plan import PLANS
from totalorder.bench.services.process import check_no_gap
from totalorder.bench.services.stores import Stores
from totalorder.bench.services.transfers import UPDATE, leading_to, replay, updates
from totalorder.errors import Error, SettingsError

EVENTS = list(range(3_000))


def rows(**flags):
    return PLANS[Size.QUICK].narrowed(flags).rows()


def test_only_takes_rows_and_parts():
    assert [row.name for row in rows(only=["bank,sqlite", "cpu"])] == ["sqlite", "cpu", "bank-http", "bank-burst"]
    assert {row.part for row in rows()} == {"backlog", "live", "bank", "restart"}


def test_an_unknown_row_is_refused():
    with pytest.raises(SettingsError, match="Invalid --only: 'mysql'"):
        rows(only=["mysql"])


@pytest.mark.parametrize(("name", "holds"), [("postgresql", False), ("kafka", True), ("cpu", True)])
def test_a_rate_must_reach_its_target_and_a_cost_must_stay_below(name, holds):
    (row,) = rows(only=[name])
    values = {"this": (1, 4, 90), "baseline": (2, 40, 100)}
    result = result_of(row, {role: [{row.figure: value} for value in own] for role, own in values.items()})
    assert (result["ratio"], result["holds"]) == (0.5, holds)


@pytest.mark.parametrize(
    ("events", "handled", "began_s"), [(100, 8, 13), (5, 5, 13), (4, 4, 11), (3, 3, 11), (1, 1, 11)]
)
def test_the_clock_runs_from_the_end_of_the_warm_up_until_after_the_last_commit(monkeypatch, events, handled, began_s):
    now = [10.0]
    monkeypatch.setattr(task, "time", SimpleNamespace(time=lambda: now[0], process_time=lambda: now[0]))
    where = {"service": task.Service(way="run"), "id": "", "servers": "", "domain": "", "topics": ()}
    meter = task.Meter(task.Task(**where, events=events, seconds=5, warm_up_s=2 if events != 4 else 9))

    while not meter.is_done:
        now[0] += 1
        meter.note(task.HEAD.pack(0, 0))
    now[0] += 0.5
    meter.finish()

    report = meter.report()
    assert (len(report["rows"]) // 3, report["began_s"]) == (handled, began_s)
    assert report["seconds"] == now[0] - began_s


def test_a_store_with_a_missing_a_repeated_or_a_reordered_event_fails_the_run(tmp_path):
    stores = Stores(ExitStack(), SimpleNamespace(topics=["a"], processes=SimpleNamespace(folder=tmp_path)))
    service = task.Service(way="run", store="sqlite")

    def check(applied):
        address = stores.create(service)
        with closing(sqlite3.connect(address)) as connection, connection:
            connection.executemany(UPDATE, [update for number in applied for update in updates(number)])
        stores.check(service, address, EVENTS)

    check(EVENTS)
    for applied in (EVENTS[1:], [0, *EVENTS], EVENTS[::-1]):
        with pytest.raises(Error, match="differs from a replay"):
            check(applied)


def test_a_concurrent_service_may_stop_anywhere_but_may_not_pass_an_event_of_the_same_account():
    rng, blocked, applied, passed = random.Random(1), set(), [], []
    for number in EVENTS:
        accounts = {update["id"] for update in updates(number)}
        if accounts & blocked or rng.random() < 0.1:
            passed += [number] if accounts & blocked else []
            blocked |= accounts
        else:
            applied.append(number)

    assert leading_to(replay(applied), EVENTS) == applied
    wrong = replay(sorted([*applied, passed[0]]))
    assert replay(leading_to(wrong, EVENTS)) != wrong


@pytest.mark.parametrize("numbers", [[5, 6, 9], [5, 6, 6], [7, 6, 5], [6, 7]])
def test_a_gap_in_a_partition_fails_the_run(numbers):
    check_no_gap("service", np.array([6, 5, 8]), 2, 5)
    with pytest.raises(Error, match="missing, repeated or out of order"):
        check_no_gap("service", np.array(numbers), 2, 5)
