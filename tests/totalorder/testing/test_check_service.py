"""`check_handler` for a Service."""

import importlib
import itertools
import os
import sys
import uuid
from datetime import date, timedelta

import pytest
import sqlalchemy as sa
from services.running import Account, Base, deposit, model_with

import totalorder as to
from totalorder.testing import ReplicasDiffer, check_handler, make_event
from totalorder.testing.schedules import Schedule
from totalorder.testing.service_replica import Blueprint, ServiceCopies

START_MS = 1_700_000_000_000
EVENTS = [
    make_event("events", {"to": name, "amount": amount}, timestamp_ms=START_MS + 40_000 * number)
    for number, (name, amount) in enumerate([("ann", 5), ("bob", 0), ("ann", 2)])
]
QUICK = {"seeds": [1], "hash_seeds": ()}
COUNTER = itertools.count()


def pay(payment: dict, state) -> int:
    if not payment["amount"]:
        raise ValueError("No amount")
    state.set_timer("fee", payment["to"], timedelta(minutes=1))
    state.publish("receipts", payment)
    return deposit(payment, state)


def charge(name: str, state) -> None:
    state.get(Account, name).balance += int(state.time.timestamp())


@pytest.fixture
def shop(tmp_path):
    """Nothing may touch the service's own database or brokers."""

    def make(handler=pay, timer=charge, models=Base, **options):
        where = {"database": f"sqlite:///{tmp_path}/real.db", "domain": "real", "bootstrap_servers": "memory://none"}
        service = to.Service("shop", models=models, outputs=["receipts"], **where, **options)
        service.on("events", rejects=ValueError)(handler)
        service.on_timer("fee")(timer)
        return service

    yield make
    assert not (tmp_path / "real.db").exists()


@pytest.mark.slow
@pytest.mark.filterwarnings("error:check_handler")
def test_a_pure_service_passes(shop):
    check_handler(shop(replica="a"), EVENTS, seeds=range(4), hash_seeds=[1])


def test_a_copy_crashes_and_ends_with_everything_once(shop):
    def counted(payment: dict, state) -> int:
        calls.append(payment["amount"])
        return pay(payment, state)

    calls = []
    copies = ServiceCopies(blueprint=Blueprint.of(shop(counted)), events=EVENTS, state=lambda _: [])
    plain = copies.run([0, 1, 2], Schedule())
    before, calls[:] = calls.count(2), []
    assert copies.run([0, 1, 2], Schedule(crashes=frozenset([2]))) == plain
    assert calls.count(2) > before

    assert ("result", "events[1]", "ValueError", '"No amount"') in plain.state
    assert [item[0] for item in plain.state[:6]] == ["result"] * 3 + ["timer"] + ["output"] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("impure", "shown"),
    [
        (lambda _, state: date.today().year, "clock was over a century ahead"),  # noqa: DTZ011
        (lambda _, state: state.add(Account(uuid.uuid4().hex[:20], 0)).balance, "'accounts'"),
        (lambda _, state: next(COUNTER), "'result'"),
        (lambda _, state: state.publish("receipts", next(COUNTER)), "'output'"),
        (lambda _, state: state.set_timer("fee", "ann", timedelta(hours=1 + next(COUNTER))), "'timer'"),
    ],
    ids=["clock", "uuid", "counter", "output", "timer"],
)
def test_an_impure_handler_is_reported(impure, shown, shop):
    with pytest.raises(ReplicasDiffer, match=shown):
        check_handler(shop(impure, lambda name, state: None), EVENTS[:1], **QUICK)


@pytest.mark.slow
def test_the_timers_that_are_left_are_checked(shop):
    service = shop(timer=lambda name, state: state.publish("receipts", next(COUNTER)))
    with pytest.raises(ReplicasDiffer, match="after the timers"):
        check_handler(service, EVENTS[:1], **QUICK)


@pytest.mark.slow
def test_the_newest_rules_are_checked(shop):
    with pytest.raises(ReplicasDiffer):
        check_handler(shop(lambda _, state: state.rules == 2 and next(COUNTER), rules=2), EVENTS[:1], **QUICK)


MODULE = """
import os
import totalorder as to
from services.running import Base

shop = to.Service("shop", models=Base, database={url!r}, domain="real", bootstrap_servers="memory://none")

@shop.on("events")
def pick(payment: dict, state) -> list[str]:
    return list(set("abcdefghijklmnop"))

if os.getpid() != {test}:
    shop.start()
"""


@pytest.mark.slow
def test_the_order_of_a_set_is_reported_and_an_import_starts_no_worker(tmp_path, monkeypatch, request):
    (tmp_path / "set_shop.py").write_text(MODULE.format(url=f"sqlite:///{tmp_path}/real.db", test=os.getpid()))
    monkeypatch.syspath_prepend(tmp_path)
    request.addfinalizer(lambda: sys.modules.pop("set_shop"))
    with pytest.raises(ReplicasDiffer, match="PYTHONHASHSEED=1 and 2"):
        check_handler(importlib.import_module("set_shop").shop, EVENTS[:1], seeds=[0], hash_seeds=[1, 2])
    assert not (tmp_path / "real.db").exists()


@pytest.mark.parametrize("role", ["handler", "timer"])
def test_a_bug_is_raised(role, shop):
    with pytest.raises(to.HandlerFailed, match="ZeroDivisionError") as failed:
        check_handler(shop(**{role: lambda *_: 1 / 0}), EVENTS, **QUICK)
    assert isinstance(failed.value.__cause__, ZeroDivisionError)


def test_a_check_that_would_show_nothing_is_refused(shop):
    with pytest.raises(to.HandlerFailed, match=r"rejects every event.*No amount"):
        check_handler(shop(), EVENTS[1:2])
    with pytest.raises(to.SettingsError, match="no handler for 'other'"):
        check_handler(shop(), [make_event("other")])
    with pytest.raises(to.SettingsError, match="do not apply to a Service"):
        check_handler(shop(), EVENTS, park=True)
    with pytest.raises(to.SettingsError, match="Missing argument: store"):
        check_handler(pay, EVENTS)


def test_a_table_that_sqlite_cannot_create_is_refused(shop):
    with pytest.raises(to.SettingsError, match="SQLite cannot create"):
        check_handler(shop(models=[model_with(sa.CheckConstraint("id ~ 'a'"))]), EVENTS)
