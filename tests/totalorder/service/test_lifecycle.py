"""A service holds, restarts, stands by and ends."""

import asyncio
import signal
import subprocess
import sys
import threading
from contextlib import AsyncExitStack

import pytest
import sqlalchemy as sa
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry
from services.databases import ALL, on, sql
from services.running import Account, deposit, held_s, is_held, model_with, running, service_of
from waiting import BOUND_S, async_wait_until, wait_until

import totalorder as to
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.service.batches import batch
from totalorder.service.rows import writer
from totalorder.service.worker import applier, supervisor
from totalorder.testing import MemoryDomain

PAYMENT = {"to": "ann", "amount": 1}


def test_a_bug_holds_the_replica_until_a_standby_with_the_fix_takes_over(domain, url, caplog, monkeypatch):
    def faulty(payment: dict, state):
        deposit(payment, state)
        return 1 / (payment["amount"] - 10)

    for amount in (1, 10, 100):
        domain.publish("events", {"to": "ann", "amount": amount})
    monkeypatch.setattr(applier, "YIELD_S", 1.0)

    with running(service_of(domain, url, faulty)):
        wait_until(lambda: is_held(caplog, "@1), and retries in 0.1 s: ZeroDivisionError"), "the replica is held")
        assert sql(url, "SELECT balance FROM accounts") == [(1,)]
        with running(service_of(domain, url)) as fixed:
            wait_until(lambda: fixed.ready, "the standby is ready")
            assert sql(url, "SELECT balance FROM accounts") == [(111,)]


@on(*ALL)
@pytest.mark.parametrize("fault", ["a column is missing", "a table is missing", "a value is required"])
def test_a_schema_of_another_version_holds_the_replica(fault, domain, url, caplog):
    thing = model_with(value=sa.Column(sa.Integer))
    service = service_of(domain, url, lambda number, state: state.add(thing(id=number, value=1)), models=[thing])
    domain.run_until_idle(service.run)
    breaking, fixing = {
        "a column is missing": ("ALTER TABLE things DROP value", "ALTER TABLE things ADD value INTEGER"),
        "a table is missing": ("ALTER TABLE things RENAME TO old", "ALTER TABLE old RENAME TO things"),
        "a value is required": ("ALTER TABLE things ADD extra INTEGER NOT NULL", "ALTER TABLE things DROP extra"),
    }[fault]

    sql(url, breaking)
    for number in range(5):
        domain.publish("events", number)
    with running(service):
        wait_until(lambda: is_held(caplog, "events[0]@0"), "the replica is held")
        sql(url, fixing)
        domain.wait_until_idle()
    assert sql(url, "SELECT count(*) FROM things") == [(5,)]


def test_the_age_of_a_hold_outlasts_the_workers_subscribers(domain, url, caplog, monkeypatch):
    """Otherwise its alert would never fire."""
    monkeypatch.setattr(applier, "YIELD_S", 0.0)
    monkeypatch.setattr(supervisor, "_YIELD_PAUSE_S", 0.0)
    registry = CollectorRegistry()
    registry.register(collector := to.SubscriberCollector())
    domain.publish("events", {})

    with running(service_of(domain, url, collector=collector)):
        wait_until(lambda: held_s(registry) > 1, "the gauge has grown")


def test_a_value_that_a_newer_version_has_written_holds_the_replica(domain, url, caplog):
    thing = model_with(value=sa.Column(sa.Enum("old")))
    service = service_of(domain, url, lambda number, state: state.get(thing, number), models=[thing])
    domain.run_until_idle(service.run)
    sql(url, "INSERT INTO things VALUES (1, 'new')")
    domain.publish("events", 1)
    with running(service):
        wait_until(lambda: is_held(caplog, "LookupError"), "the replica is held")


@on("postgresql")
def test_a_failure_of_an_early_write_loses_no_row(domain, url, monkeypatch):
    monkeypatch.setattr(batch, "_WRITE_EVERY", 32)
    monkeypatch.setattr(writer, "_MIN_EARLY_ROWS", 1)
    failed = []

    def fail_once(*_):
        if threading.current_thread().name.startswith("totalorder-writer") and not failed:
            failed.append(True)
            raise OSError("it has failed before the database got it")

    for number in range(33):  # the last event starts the write
        domain.publish("events", {"to": f"a{number}", "amount": 1})
    service = service_of(domain, url)
    sa.event.listen(service.engine, "before_cursor_execute", fail_once)
    domain.run_until_idle(service.run)
    assert (failed, sql(url, "SELECT count(*), sum(balance) FROM accounts")) == ([True], [(33, 33)])


@on("postgresql")
def test_a_narrower_column_than_the_models_holds_the_replica(domain, url, caplog):
    sql(url, "CREATE TABLE accounts (name VARCHAR(20) PRIMARY KEY, balance INTEGER)")
    domain.publish("events", PAYMENT)
    with running(service_of(domain, url)):
        wait_until(lambda: is_held(caplog, "accounts.balance is INTEGER() in the database"), "the replica is held")
        sql(url, "ALTER TABLE accounts ALTER balance TYPE BIGINT")
        domain.wait_until_idle()


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_caller_gets_its_result_although_the_commit_is_not_confirmed(is_committed, domain, url, monkeypatch, caplog):
    is_armed = []

    def handle(payment: dict, state):
        is_armed.append(not is_armed)
        return deposit(payment, state)

    service = service_of(domain, url, handle)
    commit = service.engine.dialect.do_commit

    def failing(connection):
        if is_committed or is_armed != [True]:
            commit(connection)
        if is_armed == [True]:
            is_armed.append(False)
            raise service.engine.dialect.loaded_dbapi.OperationalError("the connection was lost")

    monkeypatch.setattr(service.engine.dialect, "do_commit", failing)

    async def main():
        async with service.lifespan():
            await async_wait_until(lambda: service.ready, "the service is ready")
            assert await service.submit("events", PAYMENT) == 1
            assert service.ready
            assert await service.get(Account, "ann") == Account("ann", 1)
        assert not service.ready

    asyncio.run(main())
    assert len(is_armed) == (2 if is_committed else 3)
    assert "has not confirmed a commit" in caplog.text
    assert "Traceback" not in caplog.text


@on("postgresql")
def test_requests_and_sync_outlast_a_restart_of_the_database_and_a_takeover(domain, url, databases):
    first, second = service_of(domain, url), service_of(domain, url)

    async def main():
        async with AsyncExitStack() as active:
            await active.enter_async_context(first.lifespan(object()))
            await first.sync()
            async with second.lifespan(object()):
                await asyncio.to_thread(databases.postgresql.stop)
                calls = asyncio.gather(*(second.submit("events", PAYMENT, timeout_s=BOUND_S) for _ in range(3)))
                synced = asyncio.create_task(second.sync(BOUND_S))
                await active.aclose()
                await asyncio.to_thread(databases.postgresql.start)
                assert sorted(await calls) == [1, 2, 3]
                await synced

    asyncio.run(main())


def test_a_refused_database_fails_the_start_of_the_lifespan(domain, url):
    service = service_of(domain, url, models=[model_with(value=sa.Column(sa.Numeric(20, 2)))])

    async def main():
        async with service.lifespan():
            pytest.fail("it has started")

    with pytest.raises(to.SettingsError, match=r"things.value"):
        asyncio.run(main())


def test_a_permanent_error_ends_the_block_with_its_cause(domain, url, monkeypatch):
    def failing(*_):
        raise to.EventsLost("Kafka has deleted events")

    monkeypatch.setattr(supervisor.Applier, "_finish", failing)
    service = service_of(domain, url)

    async def main():
        async with service.lifespan():
            domain.publish("events", PAYMENT)
            await asyncio.sleep(BOUND_S)
            pytest.fail("the block has continued")

    with pytest.raises(to.EventsLost):
        asyncio.run(main())
    with pytest.raises(to.SubscriptionEnded, match="has ended: EventsLost"):
        asyncio.run(service.sync())


WORKER = """
import os, signal, sys
from services.running import deposit, service_of
from totalorder.testing import MemoryDomain

def handle(payment: dict, state):
    os.kill(os.getpid(), signal.SIGTERM)
    deposit(payment, state)

domain = MemoryDomain()
domain.publish("events", {"to": "ann", "amount": 1})
service_of(domain, sys.argv[1], handle).run()
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
"""


@pytest.mark.slow
def test_sigterm_ends_a_plain_worker_after_its_transaction(url, pytestconfig):
    folder = pytestconfig.rootpath / "tests" / "support"
    done = subprocess.run([sys.executable, "-c", WORKER, url], cwd=folder, timeout=2 * BOUND_S, check=False)
    assert done.returncode not in (1, -signal.SIGTERM)
    assert sql(url, "SELECT balance FROM accounts") == [(1,)]


def test_a_handlers_span_continues_the_callers_trace(domain, url, monkeypatch):
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    service = service_of(domain, url)

    async def main():
        async with service.lifespan():
            with provider.get_tracer("test").start_as_current_span("request"):
                await service.submit("events", PAYMENT)

    asyncio.run(main())
    handled, request = exporter.get_finished_spans()
    assert (handled.name, handled.parent.span_id) == ("process events", request.context.span_id)


def test_a_receipt_has_the_kind_of_a_rejection(domain, url):
    for payload in (PAYMENT, "no payment", PAYMENT):
        domain.publish("events", payload)
    domain.run_until_idle(service_of(domain, url).run)

    kafka = domain._cluster.kafka
    records = kafka.ever(next(at for at in kafka.logs if at.topic == "shop.receipts"))
    receipts = [decode_receipts(record.value, dict(record.headers)) for record in records]
    assert [each.errors[error] for each in receipts for error in each.error] == ["", "rejected:MalformedPayload", ""]


def test_lost_events_advise_a_backup_first(domain, url, monkeypatch):
    def lose(self):
        raise to.EventsLost("Event lost", remedy='Pass on_lost="skip"')

    monkeypatch.setattr(applier.Applier, "run", lose)
    with pytest.raises(
        to.EventsLost, match=r"Event lost\. Skipping .* backup .* without another replica: To go on .*initial=.now"
    ):
        service_of(domain, url).run(signals=False)


def test_a_copy_without_the_services_own_tables_is_refused(domain, url):
    domain.publish("events", PAYMENT)
    domain.run_until_idle(service_of(domain, url, replica="eu").run)
    domain.run_until_idle(service_of(domain, url, replica="us", initial="stored:ledger.eu").run)

    sql(url, "DROP TABLE totalorder_ledger_counters")
    with pytest.raises(to.StateError, match="Database is incomplete"):
        service_of(domain, url, replica="ap", initial="stored:ledger.us").run(signals=False)


@pytest.mark.parametrize("is_request", [False, True])
def test_a_test_gets_a_handlers_error_at_once(is_request, url):
    with MemoryDomain() as domain:
        service = service_of(domain, url, lambda payload, state: state.get(Account, "unknown").balance)

        async def submit():
            async with service.lifespan():
                await service.submit("events", PAYMENT)

        if not is_request:
            domain.publish("events", PAYMENT)
        with pytest.raises(AttributeError, match="balance"):
            asyncio.run(submit()) if is_request else domain.run_until_idle(service.run)


def test_a_topic_joins_before_the_domain_is_idle_unless_it_has_events(domain, url):
    def with_topic(topic):
        service = service_of(domain, url, code_version=topic, export=None)
        service.on(topic)(deposit)
        return service

    domain.publish("early", PAYMENT)
    domain.run_until_idle(service_of(domain, url).run)
    with pytest.raises(to.SettingsError, match="Added topic has earlier events"):
        with_topic("early").run(signals=False)

    domain.run_until_idle(with_topic("refunds").run)
    domain.publish("refunds", PAYMENT)
    domain.run_until_idle(with_topic("refunds").run)
    assert sql(url, "SELECT balance FROM accounts") == [(1,)]
