"""DjangoPositions with models, `atomic` and `on_commit`. test_stores.py has the tests that all stores share."""

import asyncio
import json
import threading
from collections import Counter
from contextlib import ExitStack, suppress

import pytest
from django import db
from django.db import models, transaction
from harness.database_runs import LOSE_RESPONSE, losing_responses
from harness.django_databases import use_database
from harness.postgres import NotFound, postgres
from waiting import BOUND_S

import totalorder as to
from totalorder.testing import MemoryDomain

pytestmark = pytest.mark.may_skip("PostgreSQL is not installed")
MODES = {
    "single": {},
    "batches": {"batch_size": 10},
    "concurrent": {"concurrency": 3, "keys": lambda event: [event.payload]},
    "concurrent batches": {"batch_size": 10, "concurrency": 3, "keys": lambda event: [event.payload % 2]},
}
every_mode = pytest.mark.parametrize("options", MODES.values(), ids=MODES)
on_postgresql = pytest.mark.parametrize("shop", [pytest.param("postgresql", marks=pytest.mark.slow)], indirect=True)


class Effect(models.Model):
    number = models.IntegerField()

    class Meta:
        app_label = "shop"


class Child(models.Model):
    parent = models.ForeignKey(Effect, models.DO_NOTHING)

    class Meta:
        app_label = "shop"


class Shop:
    """Has the events 0 to 5 pending. Its handler inserts each one's number."""

    def __init__(self, domain, folder):
        self.domain, self.folder, self.calls = domain, folder, Counter()
        domain.create_dead_letter_topic("parked")
        with db.connection.schema_editor() as editor:
            editor.create_model(Effect)
        for number in range(6):
            domain.publish("orders", number)

    def settings(self):
        where = {"domain": self.domain.domain, "bootstrap_servers": self.domain.bootstrap_servers}
        where |= {"positions": to.DjangoPositions(), "deserializer": lambda event: json.loads(event.value)}
        return where | {"id": "shop", "live": True, "initial": "earliest"}

    def run(self, then=lambda number, connection: None, **options):
        def handle(event, connection):
            self.calls[event.payload] += 1
            Effect.objects.create(number=event.payload)
            then(event.payload, connection)

        def serve():
            with to.Subscriber(["orders"], **self.settings()) as subscriber:
                subscriber.run(handle, **options)

        self.domain.run_until_idle(serve, timeout_s=BOUND_S)

    @property
    def effects(self):
        return sorted(Effect.objects.values_list("number", flat=True))

    @property
    def parked(self):
        return [json.loads(event.value) for event in self.domain.parked("parked")]


@pytest.fixture(scope="module")
def server():
    try:
        with postgres() as folder:
            yield folder
    except NotFound as missing:
        pytest.skip(str(missing))


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def shop(request, tmp_path):
    folder = request.getfixturevalue("server") if request.param == "postgresql" else None
    use_database("default", f"postgresql://test@/postgres?host={folder}" if folder else f"sqlite:///{tmp_path}/shop.db")
    if folder:
        db.connection.cursor().execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    with MemoryDomain() as domain:
        yield Shop(domain, folder)
    db.connection.close()


@every_mode
def test_a_retry_and_a_crash_leave_one_effect_of_each_event(shop, options):
    def fail(number, _):
        if number == 2 and shop.calls[number] <= 3:
            raise ValueError("not yet")
        if number == 4:
            shop.domain.crash()

    shop.run(fail, retry=to.Retry(times=5), **options)
    assert 4 not in shop.effects
    shop.run(**options)
    assert shop.effects == [0, 1, 2, 3, 4, 5]


@every_mode
def test_an_inner_atomic_block_rolls_back_alone(shop, options):
    def nest(number, _):
        with suppress(db.IntegrityError), transaction.atomic():
            Effect.objects.create(number=100)
            Effect.objects.create(number=None)
        with transaction.atomic():
            Effect.objects.create(number=10 + number)

    shop.run(nest, **options)
    assert shop.effects == [*range(6), *range(10, 16)]
    assert set(shop.calls.values()) == {1}


def test_waiting_events_share_a_transaction_although_they_use_atomic(shop):
    transactions = []

    def nest(_, connection):
        transactions.append(connection)
        with transaction.atomic():
            Effect.objects.count()

    shop.run(nest, batch_size=4)
    assert [transactions.count(each) for each in dict.fromkeys(transactions)] == [4, 2]


@every_mode
def test_a_callback_runs_once_after_the_commit_of_its_event(shop, options):
    seen = []

    def register(number, _):
        transaction.on_commit(lambda: seen.append((number, db.connection.in_atomic_block, shop.effects)))
        if number == 3:
            raise ValueError("bad event")

    shop.run(register, retry=to.Retry(times=1), park="parked", **options)
    assert sorted(number for number, _, _ in seen) == shop.effects == [0, 1, 2, 4, 5]
    for number, is_in_transaction, effects in seen:
        assert not is_in_transaction
        assert number in effects
        assert "concurrency" in options or number == max(effects)


@every_mode
def test_a_failed_callback_is_logged_and_repeats_no_event(shop, options, caplog):
    shop.run(lambda number, _: transaction.on_commit(lambda: 1 / number), **options)
    assert shop.effects == [0, 1, 2, 3, 4, 5]
    assert set(shop.calls.values()) == {1}
    assert caplog.text.count("a callback of on_commit has failed") == 1


@pytest.mark.parametrize("options", [{}, {"batch_size": 10}])
def test_a_later_event_cannot_repair_a_foreign_key(shop, options):
    """Django defers its foreign keys to the commit."""
    with db.connection.schema_editor() as editor:
        editor.create_model(Child)

    def refer(number, _):
        if number == 2:
            Child.objects.create(parent_id=100)
        elif number == 3:
            Effect.objects.create(id=100, number=100)

    shop.run(refer, park="parked", **options)
    assert (shop.effects, shop.parked, Child.objects.count()) == ([0, 1, 3, 4, 5, 100], [2], 0)


@pytest.mark.parametrize("options", [{}, {"batch_size": 10}])
@pytest.mark.parametrize("end", ["commit", "rollback", "set_rollback"])
def test_a_handler_cannot_end_its_transaction(shop, options, end):
    def misuse(number, connection):
        if number == 2:
            transaction.set_rollback(True) if end == "set_rollback" else getattr(connection, end)()

    with pytest.raises(to.Error, match=r"must not commit|ended the transaction|An error occurred in the current"):
        shop.run(misuse, **options)
    assert shop.effects == [0, 1]
    shop.run(**options)
    assert shop.effects == [0, 1, 2, 3, 4, 5]


@on_postgresql
@every_mode
def test_a_dropped_connection_is_replaced(shop, options):
    def drop(number, connection):
        if number == 2 and shop.calls[number] == 1:
            connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")

    shop.run(drop, park="parked", **options)
    assert (shop.effects, shop.parked) == ([0, 1, 2, 3, 4, 5], [])


@on_postgresql
@every_mode
def test_a_commit_without_a_response_is_not_repeated(shop, options):
    def arm(number, connection):
        if number == 2:
            connection.cursor().execute(LOSE_RESPONSE)

    db.connection.close()
    with losing_responses(shop.folder, 5432) as relay:
        use_database("default", f"postgresql://test@/postgres?host={relay}")
        shop.run(arm, **options)
        assert shop.effects == [0, 1, 2, 3, 4, 5]
        assert shop.calls[2] == 1
        db.connection.close()


@on_postgresql
def test_handlers_overlap_and_their_connections_are_closed_afterwards(shop):
    together, drivers = threading.Barrier(3, timeout=BOUND_S), set()

    def meet(_, connection):
        drivers.add(connection.connection)
        together.wait()

    shop.run(meet, **MODES["concurrent"])
    assert shop.effects == [0, 1, 2, 3, 4, 5]
    assert [driver.closed for driver in drivers] == [True] * 3


@on_postgresql
def test_concurrency_is_reduced_to_what_the_pool_allows(shop, caplog):
    db.connection.close()
    pooled = use_database("default", f"postgresql://test@/postgres?host={shop.folder}", pool={"max_size": 4})
    try:
        shop.run(concurrency=8, keys=lambda event: [event.payload])
        assert shop.effects == [0, 1, 2, 3, 4, 5]
        assert "concurrency = 8 is reduced to 2" in caplog.text
    finally:
        pooled.close()
        pooled.close_pool()


@every_mode
def test_a_caught_error_without_atomic_names_its_event_and_the_remedy(shop, options):
    def catch(number, _):
        if number == 2:
            with suppress(db.IntegrityError):
                Effect.objects.create(id=Effect.objects.get(number=2).id, number=100)

    with pytest.raises(to.StoreUnavailable, match=r"(?s)@2\).*IntegrityError.*atomic\(\)"):
        shop.run(catch, **options)
    shop.run(**options)
    assert shop.effects == [0, 1, 2, 3, 4, 5]


def test_a_statement_after_a_caught_error_advises_atomic(shop):
    def catch(*_):
        with suppress(db.IntegrityError):
            Effect.objects.create(number=None)
        Effect.objects.count()

    with pytest.raises(to.HandlerFailed, match=r"atomic\(\)"):
        shop.run(catch)


@pytest.fixture
def second_alias(shop):
    """A second connection to the same database, which sees only what is committed."""
    url = f"postgresql://test@/postgres?host={shop.folder}"
    yield use_database("second", url if shop.folder else f"sqlite:///{db.connection.settings_dict['NAME']}")
    db.connections["second"].close()
    del db.connections["second"]
    del db.connections.settings["second"]


@pytest.mark.parametrize("options", [{}, {"batch_size": 10}])
@pytest.mark.usefixtures("second_alias")
def test_a_handler_reads_its_own_transaction_whatever_the_router_says(shop, monkeypatch, options):
    class ReadReplica:
        def db_for_read(self, model, **_):
            return "second"

        def db_for_write(self, model, **_):
            return "second" if model is Child else "default"

    seen = []
    monkeypatch.setattr(db.router, "routers", [ReadReplica()])
    shop.run(lambda *_: seen.append((Effect.objects.count(), Child.objects.all().db)), **options)
    assert seen == [(count, "second") for count in range(1, 7)]
    assert Effect.objects.all().db == "second"


@on_postgresql
@pytest.mark.parametrize("is_caught", [False, True])
def test_a_dropped_connection_to_a_second_database_is_replaced(shop, second_alias, is_caught):
    reached = []

    def use_second(number, _):
        with suppress(*[db.Error] * is_caught), second_alias.cursor() as cursor:
            if number == 2 and shop.calls[number] == 1:
                cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
            cursor.execute("SELECT 1")
            reached.append(number)

    shop.run(use_second, park="parked")
    assert (shop.effects, reached[-3:]) == ([0, 1, 2, 3, 4, 5], [3, 4, 5])


@on_postgresql
def test_a_retry_does_not_get_the_pools_connections_to_a_former_primary(shop):
    def demote(number, _):
        if number == 2 and shop.calls[number] == 1:
            with ExitStack() as taken:
                for _ in range(pooled.pool.get_stats()["pool_available"]):
                    taken.enter_context(pooled.pool.connection()).execute("SET default_transaction_read_only = on")
            db.connection.cursor().execute("SET transaction_read_only = on; DELETE FROM shop_effect")

    db.connection.close()
    pooled = use_database("default", f"postgresql://test@/postgres?host={shop.folder}", pool={"min_size": 6})
    try:
        pooled.pool.open(wait=True)
        shop.run(demote)
        assert shop.effects == [0, 1, 2, 3, 4, 5]
    finally:
        pooled.close()
        pooled.close_pool()


def set_in_a_later_wrapper(connection):
    def prefix(execute, sql, *arguments):
        return execute(f"SELECT set_config('app.user', 'ann', true); {sql}", *arguments)

    with connection.execute_wrapper(prefix):
        Effect.objects.filter(number=-1).update(number=-2)


def set_by_callproc(connection):
    connection.cursor().callproc("set_config", ["app.user", "ann", True])


def set_by_copy(connection):
    with connection.cursor().copy("COPY (SELECT set_config('app.user', 'ann', true)) TO STDOUT") as rows:
        list(rows)


@on_postgresql
@pytest.mark.parametrize("is_debug", [False, True])
@pytest.mark.parametrize("make_setting", [set_in_a_later_wrapper, set_by_callproc, set_by_copy])
def test_a_local_setting_lasts_for_one_event(shop, monkeypatch, make_setting, is_debug):
    def note_user(number, connection):
        cursor = connection.cursor()
        cursor.execute("SELECT coalesce(current_setting('app.user', true), '')")
        users.append(cursor.fetchone()[0])
        if number == 2:
            make_setting(connection)

    users = []
    monkeypatch.setattr(db.connections["default"], "force_debug_cursor", is_debug)
    shop.run(note_user, batch_size=10)
    assert users == [""] * 6


@on_postgresql
@pytest.mark.parametrize("how", ["copy", "driver"])
def test_a_later_event_cannot_repair_a_foreign_key_of_an_unseen_statement(shop, how):
    def handle(event, connection):
        if event.payload == 2 and how == "copy":
            with connection.cursor().copy("COPY shop_child (parent_id) FROM STDIN") as rows:
                rows.write_row([100])
        elif event.payload == 2:
            connection.connection.execute("INSERT INTO shop_child (parent_id) VALUES (100)")
        elif event.payload == 3:
            Effect.objects.create(id=100, number=100)

    def serve():
        with to.Subscriber(["orders"], **shop.settings()) as subscriber:
            subscriber.run(handle, batch_size=10, park="parked")

    with db.connection.schema_editor() as editor:
        editor.create_model(Child)
    shop.domain.run_until_idle(serve, timeout_s=BOUND_S)
    assert (shop.parked, Child.objects.count()) == ([2], 0)


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_misuse_is_refused(shop):
    async def serve():
        async def handle(event, connection):
            pass

        async with to.AsyncSubscriber(["orders"], **shop.settings()) as subscriber:
            await subscriber.run(handle)

    with pytest.raises(to.SettingsError, match="An asyncio handler cannot use"):
        asyncio.run(serve())
    with pytest.raises(to.SettingsError, match="within a transaction of Django"), transaction.atomic():
        shop.run()
    with pytest.raises(to.SettingsError, match="Unknown database: 'other'"):
        to.DjangoPositions("other")
    assert shop.effects == []

    use_database("default", "sqlite:///:memory:")
    with pytest.raises(to.SettingsError, match="is in memory"):
        shop.run()
