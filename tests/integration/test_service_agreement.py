"""What teams do to the replicas of a Service, on a real broker. `eu` has PostgreSQL, and the others SQLite."""

import asyncio
import itertools
import json
import sqlite3
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from typing import Literal
from uuid import UUID, uuid4

import pytest
import sqlalchemy as sa
from harness.thread_sequencer import ThreadSequencer
from pydantic import BaseModel, Field
from services.databases import Databases, sql
from services.running import Account, Base, deposit, model_with, running
from waiting import wait_until

import totalorder as to
from totalorder.cli.app import main
from totalorder.kafka.kafka_python import clients

pytestmark = pytest.mark.broker
BOUND_S = 60


class Shop(ExitStack):
    """A domain with the topics `events` and `refunds`, and the workers that run in it."""

    def __init__(self, job, producer, databases, capsys):
        super().__init__()
        self.events, self.refunds = job.event_topics[:2]
        self.where = {"domain": job.domain, "bootstrap_servers": job.servers}
        self.job = job
        self._producer = producer
        self._capsys = capsys
        self._workers = {}
        self.urls = {name: databases.new("postgresql" if name == "eu" else "sqlite") for name in ("eu", "us", "ap")}

    def service(self, replica, handler=deposit, release="1", *, refund=None, timer=None, **options):
        options = {"models": Base, "create_tables": True, "database": self.urls.get(replica), **self.where, **options}
        service = to.Service("ledger", replica=replica, code_version=release, **options)
        service.on(self.events, deserializer=getattr(handler, "deserializer", None))(handler)
        if refund is not None:
            service.on(self.refunds)(refund)
        if timer is not None:
            service.on_timer("due")(timer)
        return service

    def launch(self, *arguments, **options):
        service = self.service(*arguments, **options)
        self._workers[service] = self.enter_context(ExitStack())
        return self._workers[service].enter_context(running(service))

    def start(self, *arguments, **options):
        service = self.launch(*arguments, **options)
        wait_until(lambda: service.ready, f"{service} is ready", bound_s=BOUND_S)
        return service

    def stop(self, service):
        self._workers[service].close()

    def deploy(self, old, *arguments, **options):
        """Replace a worker as a rolling deploy does: the new one stands by first."""
        new = self.start(*arguments, **options)
        self.stop(old)
        return new

    def publish(self, payload, topic=None):
        self._producer.send(topic or self.events, json.dumps(payload).encode(), partition=0).get(BOUND_S)

    def submit(self, service, payload, topic=None, **options):
        return asyncio.run(service.submit(topic or self.events, payload, timeout_s=BOUND_S, **options))

    def balances(self, replica):
        return dict(sql(self.urls[replica], "SELECT name, balance FROM accounts"))

    def await_balances(self, replicas, **expected):
        for replica in replicas.split():
            wait_until(lambda: self.balances(replica) == expected, f"{replica} has {expected}", bound_s=BOUND_S)  # noqa: B023

    def copy(self, replica, target, *statements):
        """Restore a backup of a SQLite replica as another one's database."""
        source, copy = (sqlite3.connect(sa.make_url(self.urls[name]).database) for name in (replica, target))
        with closing(source), closing(copy):
            source.backup(copy)
        for statement in statements:
            sql(self.urls[target], statement)

    def command(self, *words, has_domain=True):
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in self.where.items()] * has_domain
        self._capsys.readouterr()
        with pytest.raises(SystemExit) as end:
            main([*words, *flags])
        return end.value.code or 0, "".join(self._capsys.readouterr())

    def await_status(self, text):
        wait_until(lambda: text in self.command("status")[1], f"status shows {text!r}", bound_s=BOUND_S, pause_s=1)

    def kept(self, replica):
        words = "service", "kept", "ledger", "--json", f"--database={self.urls[replica]}"
        return [json.loads(line) for line in self.command(*words, has_domain=False)[1].splitlines() if line[:1] == "{"]


@pytest.fixture(scope="module")
def databases(tmp_path_factory):
    with ExitStack() as stack:
        yield Databases(stack, tmp_path_factory.mktemp("databases"))


@pytest.fixture
def shop(broker, new_topic, unique_name, databases, capsys):
    servers, topics = broker.bootstrap_servers, [new_topic("events"), new_topic("refunds")]
    with (
        ThreadSequencer(servers, unique_name("shop"), topics, partitions=1) as job,
        clients.producer(servers) as producer,
    ):
        job.wait_for_slice_log()
        with Shop(job, producer, databases, capsys) as shop:
            yield shop


def pay(amount, to="ann", **fields):
    return {"to": to, "amount": amount, **fields}


def await_hold(caplog, replica, why):
    def is_logged():
        return any(f"'ledger.{replica}' is held at" in line and why in line for line in caplog.messages)

    wait_until(is_logged, f"{replica} is held because of {why!r}", bound_s=BOUND_S)


# --- deploys ----------------------------------------------------------------------------------------------------------


def refund(payment: dict, state):
    return deposit(payment | {"amount": -payment["amount"]}, state)


def with_fee(payment: dict, state):
    return deposit(payment | {"amount": payment["amount"] - (payment["amount"] >= 100)}, state)


def test_a_new_topic_joins_at_one_event_for_all_replicas(shop, caplog):
    eu, us = shop.start("eu"), shop.start("us")
    assert shop.submit(eu, pay(17)) == 17

    eu = shop.deploy(eu, "eu", release="2", refund=refund)
    assert shop.submit(eu, pay(5), shop.refunds) == 12
    await_hold(caplog, "us", "with the release 2 instead of 1")
    assert not us.ready
    assert shop.balances("us") == {"ann": 17}

    shop.launch("us", release="2", refund=refund)
    shop.start("ap", release="2", refund=refund)
    shop.await_balances("eu us ap", ann=12)


class Payment(BaseModel):
    kind: Literal["payment"]
    to: str
    amount: int


class Refund(Payment):
    kind: Literal["refund"]


def only_payments(payment: Payment, state):
    return deposit(vars(payment), state)


def also_refunds(payment: Payment | Refund, state):
    return (refund if payment.kind == "refund" else deposit)(vars(payment), state)


def test_old_code_does_not_reject_a_request_of_a_new_type(shop, caplog):
    shop.start("eu", only_payments)
    us = shop.start("us", only_payments)
    standby = shop.start("eu", also_refunds, "2")
    assert shop.submit(standby, pay(20, kind="payment")) == 20
    assert shop.submit(standby, pay(5, kind="refund"), id="r") == 15
    await_hold(caplog, "us", "NeedsRelease")
    shop.await_status("is waiting for a release")

    us = shop.launch("us", also_refunds, "2")
    shop.await_balances("us", ann=15)
    wait_until(lambda: us.ready, "us is ready again", bound_s=BOUND_S)
    assert asyncio.run(us.result("r", timeout_s=BOUND_S)) == 15


@pytest.mark.long
def test_new_code_repeats_the_rejection_of_an_event_that_came_before_it(shop):
    eu = shop.start("eu", only_payments)
    shop.publish(pay(5, kind="refund"))
    assert shop.submit(eu, pay(20, kind="payment")) == 20

    us = shop.start("us", also_refunds, "2")
    assert shop.submit(us, pay(1, kind="payment")) == 21
    assert shop.submit(eu, pay(1, kind="payment")) == 22, "both releases serve while their results are equal"

    shop.deploy(eu, "eu", also_refunds, "2")
    (kept,) = shop.kept("us")
    assert shop.command("service", "retry", "ledger", kept["id"])[0] == 0
    shop.await_balances("eu us", ann=17)


def test_a_changed_rule_commits_no_difference_and_a_rollback_is_enough(shop, caplog):
    eu, us = shop.start("eu"), shop.start("us")
    shop.stop(us)
    assert shop.submit(eu, pay(100)) == 100

    for replica in ("us", "ap"):  # a stopped replica, and a new one
        changed = shop.launch(replica, with_fee, "2")
        await_hold(caplog, replica, f"another result for {shop.events}[0]@0, with the release 1 instead of 2")
        assert (changed.ready, shop.balances(replica)) == (False, {})
        assert shop.submit(eu, pay(0)) == 100
        shop.stop(changed)
        shop.start(replica)
    shop.await_balances("eu us ap", ann=100)


def test_a_rolling_deploy_of_a_changed_rule_takes_effect_at_one_event(shop, caplog):
    eu, us = shop.start("eu"), shop.start("us")
    assert shop.submit(us, pay(100)) == 100
    shop.await_balances("eu", ann=100)

    eu = shop.deploy(eu, "eu", with_fee, "2")
    assert shop.submit(eu, pay(1)) == 101
    wait_until(lambda: eu._worker._history.agreement.leadership.is_newest, "the new release leads")
    assert shop.submit(us, pay(0)) == 101
    assert shop.submit(eu, pay(100)) == 200
    await_hold(caplog, "us", "with the release 2 instead of 1")
    assert shop.balances("us") == {"ann": 101}

    shop.launch("us", with_fee, "2")  # the old worker yields to it
    shop.await_balances("us", ann=200)
    assert shop.command("service", "compare", "ledger")[0] == 0
    assert eu.ready


# --- local causes -----------------------------------------------------------------------------------------------------


def things(*, is_unique):
    model = model_with(code=sa.Column(sa.Integer, unique=is_unique))

    def add(thing: dict, state):
        state.add(model(**thing))

    return {"handler": add, "models": [model]}


def test_a_missing_migration_holds_its_replica(shop, caplog):
    eu, us = (shop.start(replica, **things(is_unique=False)) for replica in ("eu", "us"))
    shop.submit(eu, {"id": 1, "code": 7})
    shop.stop(us)

    migration = "CREATE UNIQUE INDEX codes ON things (code)"
    sql(shop.urls["eu"], migration)
    eu = shop.deploy(eu, "eu", release="2", **things(is_unique=True))
    with pytest.raises(to.EventRejected):
        shop.submit(eu, {"id": 2, "code": 7})
    shop.submit(eu, {"id": 3, "code": 8})

    us = shop.launch("us", release="2", **things(is_unique=True))
    await_hold(caplog, "us", "code")
    sql(shop.urls["us"], migration)
    wait_until(lambda: us.ready, "us has continued", bound_s=BOUND_S)
    asyncio.run(us.sync(BOUND_S))
    assert sql(shop.urls["us"], "SELECT id FROM things ORDER BY id") == [(1,), (3,)]


@pytest.mark.long
def test_the_old_release_goes_on_while_the_new_one_lacks_its_migration(shop, caplog):
    eu, us = (shop.start(replica, **things(is_unique=False)) for replica in ("eu", "us"))
    shop.submit(us, {"id": 1, "code": 7})
    shop.stop(us)
    shop.launch("us", release="2", **things(is_unique=True))
    statuses = eu._worker._history.agreement.statuses
    wait_until(lambda: statuses["ledger.us"].state == "held", "it reports that", bound_s=BOUND_S)

    shop.submit(eu, {"id": 2, "code": 8})
    assert not [line for line in caplog.messages if "'ledger.eu' is held" in line]


@pytest.mark.long
def test_a_constraint_of_one_database_rejects_nothing(shop, caplog):
    eu, us = shop.start("eu"), shop.start("us")
    sql(shop.urls["eu"], "ALTER TABLE accounts ADD CONSTRAINT small CHECK (balance < 10)")
    assert shop.submit(us, pay(50)) == 50
    await_hold(caplog, "eu", "which this database refuses")
    assert (eu.ready, shop.kept("eu")) == (False, [])

    sql(shop.urls["eu"], "ALTER TABLE accounts DROP CONSTRAINT small")
    shop.await_balances("eu", ann=50)


@pytest.mark.long
def test_a_registry_that_fails_for_one_replica_holds_only_that_one(shop, caplog):
    def unavailable(event):
        if is_broken:
            raise ConnectionError("the registry has returned an HTML page")
        return json.loads(event.value)

    def decoded(payment, state):
        return deposit(payment, state)

    decoded.deserializer = unavailable
    is_broken = True
    eu, us = shop.start("eu"), shop.start("us", decoded)
    assert shop.submit(eu, pay(5)) == 5
    await_hold(caplog, "us", "ConnectionError")
    assert not us.ready

    is_broken = False
    shop.await_balances("us", ann=5)


# --- starting states --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("lost", "replica", "message"),
    [
        (("positions", "ledger_requests", "ledger_counters", "ledger_history"), "ap", "has other rows"),
        (("ledger_requests", "ledger_counters", "ledger_history", "ledger_timers", "ledger_kept"), "us", "own tables"),
        (("ledger_counters",), "us", "Database is incomplete"),
    ],
)
def test_a_copy_without_the_services_tables_is_refused(lost, replica, message, shop):
    us = shop.start("us")
    assert shop.submit(us, pay(5)) == 5
    shop.stop(us)

    shop.copy("us", "ap", *(f"DROP TABLE totalorder_{name}" for name in lost))
    with pytest.raises(to.StateError, match=message):
        shop.service(replica, database=shop.urls["ap"]).run(signals=False)
    assert shop.balances("ap") == {"ann": 5}


@pytest.mark.long
def test_a_service_that_began_with_rows_gets_a_replica_only_from_them_or_a_backup(shop):
    for replica in ("eu", "us"):
        Base.metadata.create_all(engine := sa.create_engine(shop.urls[replica]))
        engine.dispose()
        sql(shop.urls[replica], "INSERT INTO accounts VALUES ('ann', 100)")
    assert shop.submit(shop.start("us"), pay(5)) == 105

    with pytest.raises(to.StateError, match=r"has no rows, unlike 'ledger.us'.*backup"):
        shop.service("ap").run(signals=False)
    shop.copy("us", "ap")
    shop.start("ap", initial="stored:ledger.us")
    assert shop.submit(shop.start("eu"), pay(5)) == 110
    shop.await_balances("eu us ap", ann=110)


def test_a_replica_cannot_be_reset_to_an_earlier_event(shop):
    us = shop.start("us")
    assert shop.submit(us, pay(5)) == 5
    shop.stop(us)

    words = "subscriptions", "reset", "ledger.us", "--to=earliest", f"--database={shop.urls['us']}"
    code, output = shop.command(*words)
    assert code != 0
    assert "would apply events twice" in output
    assert shop.submit(shop.start("us"), pay(1)) == 6


# --- impure code and manual changes -----------------------------------------------------------------------------------

_CLOCK = itertools.count(1)


class Tagged(BaseModel):
    to: str
    amount: int
    tag: UUID = Field(default_factory=uuid4)


def reads_the_clock(payment: dict, state):
    return deposit(payment | {"amount": payment["amount"] * next(_CLOCK)}, state)


def uses_a_random_default(payment: Tagged, state):
    return deposit(pay(payment.amount and payment.tag.int >> 70), state)


def refuses(service):
    with suppress(to.SyncTimeout):
        try:
            asyncio.run(service.sync(0.5))
        except to.ReplicaDiffers:
            return True
    return False


@pytest.mark.parametrize("handler", [reads_the_clock, pytest.param(uses_a_random_default, marks=pytest.mark.long)])
def test_of_replicas_with_an_impure_handler_only_one_goes_on(handler, shop):
    services = [shop.start(replica, handler) for replica in ("eu", "us", "ap")]
    shop.publish(pay(1))
    wait_until(lambda: sum(service.ready for service in services) == 1, "two replicas stop", bound_s=BOUND_S)

    (survivor,) = (service for service in services if service.ready)
    assert shop.submit(survivor, pay(0)) > 0
    for other in set(services) - {survivor}:
        with pytest.raises((to.ReplicaDiffers, to.SyncTimeout), match=rf"{shop.events}\[0\]@0.*backup"):
            asyncio.run(other.get(Account, "ann", timeout_s=1))


def test_a_manual_update_stops_its_replica_and_a_backup_repairs_it(shop):
    eu = shop.start("eu")
    assert shop.submit(eu, pay(5)) == 5
    sql(shop.urls["eu"], "UPDATE accounts SET balance = 1000")
    assert shop.submit(eu, pay(1)) == 1_001

    # Nobody could object so far. Two replicas then outvote it.
    us, ap = shop.launch("us"), shop.launch("ap")
    wait_until(lambda: refuses(eu), "eu stops", bound_s=BOUND_S)
    with pytest.raises(to.ReplicaDiffers, match=rf"first at {shop.events}\[0\]@1.*repair-a-replica"):
        shop.submit(eu, pay(1))
    assert not eu.ready
    assert shop.submit(us, pay(1)) == 7
    shop.await_status("differs")

    shop.stop(ap)
    shop.copy("us", "ap")
    assert shop.submit(shop.start("eu2", database=shop.urls["ap"], initial="stored:ledger.us"), pay(1)) == 8


def test_replicas_serve_restart_and_stop_a_difference_while_the_job_is_down(shop):
    eu, us, ap = (shop.start(replica) for replica in ("eu", "us", "ap"))
    assert shop.submit(eu, pay(5)) == 5
    shop.await_balances("us ap", ann=5)

    shop.job.stamping.clear()
    assert shop.submit(us, pay(1)) == 6
    shop.stop(us)
    us = shop.start("us")
    assert shop.submit(us, pay(1)) == 7

    shop.await_balances("eu", ann=7)
    sql(shop.urls["eu"], "UPDATE accounts SET balance = 1000")
    assert shop.submit(ap, pay(1)) == 8
    wait_until(lambda: refuses(eu), "eu stops", bound_s=BOUND_S)
    assert shop.submit(us, pay(1)) == 9
    assert shop.job.has_unstamped

    shop.job.stamping.set()
    wait_until(lambda: not shop.job.has_unstamped, "the job catches up", bound_s=BOUND_S)
    assert shop.submit(ap, pay(1)) == 10
    shop.await_balances("us ap", ann=10)


def test_an_operator_reverses_a_tie(shop, caplog):
    eu = shop.start("eu")
    assert shop.submit(eu, pay(5)) == 5
    sql(shop.urls["eu"], "UPDATE accounts SET balance = 1000")
    assert shop.submit(eu, pay(1)) == 1_001
    us = shop.launch("us")
    await_hold(caplog, "us", "does not commit its own")

    assert shop.command("service", "trust", "ledger", "--replica=ledger.us")[0] == 0
    wait_until(lambda: refuses(eu), "eu stops", bound_s=BOUND_S)
    assert shop.submit(us, pay(1)) == 7


# --- events that fail -------------------------------------------------------------------------------------------------


def with_a_bug(payment: dict, state):
    if payment["amount"] == 13:
        return state.get(Account, "unknown").balance
    if payment["amount"] == 60:
        state.set_timer("due", 13, timedelta(0))
    return deposit(payment, state)


def test_a_bug_fails_its_request_alone_which_is_retried_after_the_fix(shop):
    eu, us = shop.start("eu", with_a_bug), shop.start("us", with_a_bug)
    for service in (eu, us):
        with pytest.raises(to.HandlerFailed):
            shop.submit(service, pay(13), id="unlucky")
    assert shop.submit(us, pay(1)) == 1
    shop.await_balances("eu", ann=1)
    assert eu.ready

    (kept,) = shop.kept("eu")
    assert shop.kept("us") == [kept]
    assert (kept["kind"], json.loads(kept["value"])) == ("HandlerFailed", pay(13))

    shop.deploy(eu, "eu", release="2")
    shop.deploy(us, "us", release="2")
    shop.start("ap", release="2")  # the fixed code replays the failure
    assert shop.command("service", "retry", "ledger", kept["id"])[0] == 0
    shop.await_balances("eu us ap", ann=14)
    assert shop.kept("eu") == []


@pytest.mark.parametrize(
    ("amount", "balance", "topic"), [(13, 1, "events"), pytest.param(60, 61, ":due", marks=pytest.mark.long)]
)
def test_one_command_fails_a_held_event_or_timer_on_all_replicas(amount, balance, topic, shop, caplog):
    def timer(amount: int, state):
        with_a_bug(pay(amount), state)

    services = [shop.start(replica, with_a_bug, timer=timer) for replica in ("eu", "us")]
    shop.publish(pay(amount))
    for replica in ("eu", "us"):
        await_hold(caplog, replica, "AttributeError")
    assert not any(service.ready for service in services)
    shop.await_status("is held")

    assert shop.command("service", "fail", "ledger")[0] == 0
    assert shop.submit(services[0], pay(1)) == balance
    shop.start("ap", with_a_bug, timer=timer)
    shop.await_balances("eu us ap", ann=balance)
    assert [topic in kept["topic"] for kept in shop.kept("ap")] == [True]


def test_a_producers_dropped_events_are_kept_and_reported(shop, caplog):
    eu = shop.start("eu", only_payments)
    shop.publish(pay(2**63, kind="payment"))
    shop.publish({"kind": "payment", "receiver": "ann", "amount": 1})
    assert shop.submit(eu, pay(1, kind="payment")) == 1

    kept = shop.kept("eu")
    assert [each["kind"] for each in kept] == ["ConstraintViolated", "MalformedPayload"]
    assert any(record.levelname == "WARNING" and kept[0]["id"] in record.message for record in caplog.records)
    shop.await_status("ledger.eu has 2")

    assert shop.command("service", "drop", "ledger", kept[0]["id"])[0] == 0
    wait_until(lambda: shop.kept("eu") == kept[1:], "one is dropped", bound_s=BOUND_S)
