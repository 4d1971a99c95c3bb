"""Timers fire at ticks, and rules change at a switch."""

import asyncio
import json
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa
from services.databases import ALL, on, sql
from services.running import Account, deposit, is_held, model_with, running, service_of
from waiting import wait_until

import totalorder as to
from totalorder.service.bookkeeping import own_topic, timers
from totalorder.testing import make_event, make_state

OWN, MESSAGES = "ledger.own", "shop.services"
TIMERS = "SELECT id FROM totalorder_ledger_timers ORDER BY id"


def schedule(steps: dict[str, float | None], state):
    for name, seconds in steps.items():
        if seconds is None:
            state.cancel_timer("pay", name)
        else:
            state.set_timer("pay", name, timedelta(seconds=seconds))
    if "rejected" in steps:
        raise to.EventRejected("no")


def number(name: str, state):
    state.add(Account(name, state.next_id()))


def timed(domain, url, timer=number, handler=schedule, **options):
    service = service_of(domain, url, handler, **options)
    service.on_timer("pay")(timer)
    return service


def fired(url):
    return [name for (name,) in sql(url, "SELECT name FROM accounts ORDER BY balance")]


def switch(domain, rules):
    domain.publish(MESSAGES, own_topic.encode("ledger", "switch", rules=rules))


@on(*ALL)
def test_timers_fire_on_idle_topics_by_their_time_and_then_as_they_were_set(domain, url):
    service = timed(domain, url)
    domain.publish("events", {"late": 7_200, "b": 600, "B": 600, "a": 600, "first": 300, "moved": 300, "gone": 300})
    domain.publish("events", {"moved": 900, "gone": None, "unknown": None})
    domain.publish("events", {"rejected": 300, "first": None})
    domain.run_until_idle(service.run, crash=True)
    assert fired(url) == []
    assert len(domain.records(MESSAGES)) <= 1, "one tick tells the broker's time"

    domain.advance(timedelta(hours=1))
    domain.run_until_idle(service.run)
    assert fired(url) == ["first", "b", "B", "a", "moved"]
    assert sql(url, TIMERS) == [('pay:"late"',)]


def test_a_replay_fires_each_timer_at_the_same_place(domain, databases):
    def alternate(name: str, state):
        number(name, state)
        state.set_timer("pay", f"after {name}", timedelta(minutes=90))

    urls = [databases.new("sqlite") for _ in range(2)]
    first = timed(domain, urls[0], handler=alternate, replica="first")
    for name in "abcd":
        domain.publish("events", json.dumps(name))
        domain.advance(timedelta(hours=1))
        domain.run_until_idle(first.run)
    assert fired(urls[0]) == ["a", "b", "after a", "c", "after b", "d", "after c"]

    domain.run_until_idle(timed(domain, urls[1], handler=alternate, replica="rebuilt").run)
    assert fired(urls[1]) == fired(urls[0])


def test_a_sync_after_advance_sees_the_timer_and_real_time_fires_one_too(domain, url):
    service = timed(domain, url)

    async def main():
        async with service.lifespan():
            await service.submit("events", {"far": 3_600, "near": 0.05})
            await asyncio.to_thread(wait_until, lambda: fired(url) == ["near"], "the timer fires")
            domain.advance(3_600)
            assert await service.get(Account, "far") == Account("far", 2)

    asyncio.run(main())


def test_an_event_that_is_dated_ahead_moves_only_its_own_timer(domain, url):
    domain.publish("events", {"other": 600})
    domain.publish("events", {"own": -600}, timestamp_ms=4_000_000_000_000)
    domain.run_until_idle((service := timed(domain, url)).run)
    assert fired(url) == []

    domain.advance(600)
    domain.run_until_idle(service.run)
    assert fired(url) == ["other"]


def test_a_timer_changes_those_of_its_tick_and_a_tick_has_a_limit(domain, url, monkeypatch):
    def interfere(name: str, state):
        number(name, state)
        if name == "a":
            schedule({"b": None, "c": -60, "new": -120}, state)

    monkeypatch.setattr(timers, "MAX_PER_TICK", 4)
    domain.publish("events", dict.fromkeys("abcde", -600))
    domain.run_until_idle(timed(domain, url, interfere).run)
    assert fired(url) == ["a", "d", "e", "new", "c"]


@pytest.mark.parametrize(
    ("url", "check"),
    [
        pytest.param(kind, check, marks=[pytest.mark.slow] * (kind != "sqlite"))
        for kind in ALL
        for check in ("handler", "check", "check before a query", "deferred")
        if (kind, check) != ("mariadb", "deferred")
    ],
    indirect=["url"],
)
def test_a_rejected_timer_is_dropped_alone_with_its_effects(check, domain, url):
    deferred = sa.ForeignKey("things.id", deferrable=True, initially="DEFERRED")
    rules = [sa.CheckConstraint("id <> 2")] if "check" in check else []
    thing = model_with(*rules, parent=sa.Column(sa.Integer, *[deferred] * (check == "deferred")))

    def add(key: int, state):
        state.add(thing(id=key, parent=99 if key == 2 else key))
        state.publish("added", key)
        state.set_timer("pay", 10 * key, timedelta(days=1))
        if check == "check before a query":
            state.query(sa.select(thing))
        if check == "handler" and key == 2:
            raise to.EventRejected("no")

    def schedule_all(keys: list[int], state):
        for key in keys:
            state.set_timer("pay", key, state.time)

    domain.publish("events", [1, 2, 3])
    domain.run_until_idle(timed(domain, url, add, schedule_all, models=[thing], outputs=["added"]).run)
    assert sql(url, "SELECT id FROM things ORDER BY id") == [(1,), (3,)]
    assert sql(url, TIMERS) == [("pay:10",), ("pay:30",)]
    assert [record.value for record in domain.records("added")] == [b"1", b"3"]


def test_the_rows_of_a_ticks_timers_are_loaded_together(domain, url):
    service = timed(domain, url)
    statements = []
    sa.event.listen(service.engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    domain.publish("events", {f"account{index}": 0 for index in range(50)})
    domain.run_until_idle(service.run)
    assert len(fired(url)) == 50
    assert sum("FROM accounts" in statement and "WHERE" in statement for statement in statements) == 2


@pytest.mark.parametrize("key", [5, "x" * 400])
def test_a_key_that_could_not_fire_rejects_the_event_that_sets_it(key, domain, url):
    service = timed(domain, url, handler=lambda payload, state: state.set_timer("pay", payload, timedelta(0)))

    async def main():
        async with service.lifespan():
            with pytest.raises(to.EventRejected, match=r"string_type|more than 400 bytes"):
                await service.submit("events", key)

    asyncio.run(main())


def test_code_without_a_timers_handler_is_held(domain, url, caplog):
    domain.publish("events", {"ann": 60})
    domain.run_until_idle(timed(domain, url).run)

    domain.advance(60)
    with running(service_of(domain, url, schedule)):
        wait_until(lambda: is_held(caplog, "The timer 'pay' has no handler"), "the replica is held")
    domain.run_until_idle(timed(domain, url).run)
    assert fired(url) == ["ann"]


def test_the_timers_outlast_an_own_topic_and_a_replay_reads_it(domain, url, databases):
    domain.publish("events", {"early": 60, "late": 600})
    domain.advance(60)
    domain.run_until_idle(timed(domain, url, own_topic=OWN).run)
    assert fired(url) == ["early"]
    assert domain.records(OWN)

    domain.run_until_idle(timed(domain, url).run)
    domain.advance(600)
    for each, replica in ((url, None), (databases.new("sqlite"), "new")):
        domain.run_until_idle(timed(domain, each, replica=replica).run)
        assert fired(each) == ["early", "late"]


def test_a_deadline_that_has_passed_in_an_outage_precedes_a_later_event(domain, url, databases):
    def order_or_pay(step: str, state):
        if step == "order":
            state.set_timer("pay", "expired", timedelta(minutes=30))
        else:
            number(step, state)

    domain.publish("events", '"order"')
    domain.run_until_idle(timed(domain, url, handler=order_or_pay).run)
    for step in ('"in time"', '"too late"'):
        domain.advance(timedelta(minutes=20))
        domain.publish("events", step)

    for each, replica in ((url, None), (databases.new("sqlite"), "new")):
        domain.run_until_idle(timed(domain, each, handler=order_or_pay, replica=replica).run)
        assert fired(each) == ["in time", "expired", "too late"]


@pytest.mark.parametrize(("topic", "own"), [(MESSAGES, None), (OWN, OWN)])
def test_other_records_than_ticks_fire_nothing_and_a_later_version_holds(topic, own, domain, url, caplog):
    domain.publish("events", {"ann": 60})
    values = [None, b"\xff", b"[]", b"[" * 10_000, own_topic.encode("other", "tick"), own_topic.encode("ledger", "tik")]
    for value in (*values, own_topic.encode("ledger", "switch", rules="2")):
        domain.publish(topic, value, timestamp_ms=4_000_000_000_000)
    domain.run_until_idle(timed(domain, url, own_topic=own).run)
    assert fired(url) == []

    domain.publish(topic, {"v": 2, "service": "ledger"})
    with running(timed(domain, url, own_topic=own)):
        wait_until(lambda: is_held(caplog, "Upgrade totalorder"), "the replica is held")


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda make: make().on_timer("a:b"), "Invalid timer name"),
        (lambda make: make(own_topic="events"), "cannot have a handler"),
        (lambda make: make(own_topic="a b"), "own_topic"),
        (lambda make: make(outputs="shipments"), "Invalid outputs"),
        (lambda make: make(outputs=["out"], export="eu", topics=["ordered"]), "each region would publish them"),
    ],
)
def test_a_wrong_setting_is_refused(mistake, message, domain, url):
    with pytest.raises(to.SettingsError, match=message):
        mistake(lambda **options: service_of(domain, url, **options))


def test_a_plain_test_sees_the_timers_and_chooses_the_rules():
    state = make_state(event=make_event("events", timestamp_ms=1_000), rules=3)
    schedule({"ann": 0.0001, "bob": 1}, state)
    schedule({"bob": None}, state)
    state.set_timer("pay", ("cy", 1), datetime(2030, 1, 1))  # noqa: DTZ001
    assert state.timers == {
        ("pay", "ann"): datetime(1970, 1, 1, 0, 0, 1, 1_000, UTC),
        ("pay", '["cy",1]'): datetime(2030, 1, 1, tzinfo=UTC),
    }
    assert state.rules == 3


# --- switches ---------------------------------------------------------------------------------------------------------


def with_fee(payment: dict, state):
    return deposit(payment | {"amount": payment["amount"] - (state.rules >= 2)}, state)


def test_rules_change_at_the_switch_and_old_code_waits_there(domain, url, caplog):
    for step in (10, "switch", 100, "switch back", 1_000):
        if isinstance(step, int):
            domain.publish("events", {"to": "ann", "amount": step})
        else:
            switch(domain, 2 if step == "switch" else 1)

    why = "switched to the rules 2, but this code knows only the rules 1"
    with running(service_of(domain, url)):
        wait_until(lambda: is_held(caplog, why), "the replica is held")
    assert sql(url, "SELECT balance FROM accounts") == [(10,)]

    domain.run_until_idle(service_of(domain, url, with_fee, rules=2).run)
    assert sql(url, "SELECT balance FROM accounts") == [(1_108,)]


def test_code_that_is_rolled_back_after_a_switch_waits(domain, url, caplog):
    switch(domain, 2)
    domain.run_until_idle(service_of(domain, url, with_fee, rules=2).run)
    domain.publish("events", {"to": "ann", "amount": 10})
    with running(service_of(domain, url)):
        wait_until(lambda: is_held(caplog, "Deploy the code with rules=2"), "the replica is held")
    assert sql(url, "SELECT balance FROM accounts") == []
