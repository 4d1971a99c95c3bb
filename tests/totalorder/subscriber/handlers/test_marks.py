"""`run` with `concurrency` and a position store: each event takes effect exactly once."""

import asyncio
import sqlite3
import threading
from contextlib import closing

import pytest
import sqlalchemy
from harness.concurrent_runs import SOURCES, System, number
from harness.logs import by_us
from harness.postgres import postgres
from sqlalchemy.ext.asyncio import create_async_engine
from waiting import async_wait_until

import totalorder as to
from totalorder.subscriber.handlers import inherited
from totalorder.subscriber.positions.continuity import Continuity
from totalorder.subscriber.positions.marks import Marks
from totalorder.subscriber.positions.store import Holder, Transaction

CREATE = "CREATE TABLE effects (number INTEGER)"
LATER = to.Retry(times=1, first_s=1e6, most_s=1e6)


class Shop(System):
    """Inserts the number of each event into a SQLite table."""

    def __init__(self, monkeypatch, path, source="stamped", *, is_async=False, count=6):
        super().__init__(monkeypatch, source, is_async=is_async)
        self.path = path / "shop.db"
        self.query(CREATE)
        self.start(count, to.SqlitePositions(self.path))

    def query(self, statement):
        with closing(sqlite3.connect(self.path)) as connection, connection:
            return sorted(row[0] for row in connection.execute(statement))

    effects = property(lambda self: self.query("SELECT number FROM effects"))
    marks = property(lambda self: self.query("SELECT mark FROM totalorder_marks"))

    def insert(self, event, connection):
        connection.execute("INSERT INTO effects VALUES (?)", (number(event),))

    async def handle(self, event, connection):
        self.insert(event, connection)

    def leave_marks(self):
        """Handle events 0, 2, 3 and 5, so that three have marks."""

        async def handle(event, connection):
            self.insert(event, connection)
            if number(event) == 5:
                self.subscriber.stop()
            elif number(event) in (1, 4):
                raise ValueError("not yet")

        self.run(handle, drain=False, retry=LATER)
        assert (self.effects, len(self.marks)) == ([0, 2, 3, 5], 3)

    def by_hand(self, poll, **settings):
        """Read until nothing comes for a while, with a transaction for each result of `poll`."""
        with self.open(**settings) as subscriber, closing(sqlite3.connect(self.path)) as connection:
            while found := poll(subscriber):
                with connection:
                    for event in found if isinstance(found, to.EventBatch) else [found]:
                        self.insert(event, connection)
                    subscriber.ack(found, within=connection)
            return subscriber.metrics()

    def lose_commit(self, index, *, is_committed):
        """Make the commit with this index fail, before or after it has taken effect."""
        commits = iter(range(100))

        class Unreliable(sqlite3.Connection):
            def commit(self):
                if (is_lost := next(commits) == index) <= is_committed:
                    super().commit()
                if is_lost:
                    raise sqlite3.OperationalError("connection lost")

        self.store._transaction = lambda **_: Transaction(
            sqlite3.connect(self.path, factory=Unreliable), Continuity(lambda: True)
        )


@pytest.fixture
def shop(monkeypatch, tmp_path):
    return Shop(monkeypatch, tmp_path)


SUCCESSORS = ("threads", "tasks", "sequential", "poll", "poll_batch")


@pytest.mark.parametrize(
    ("source", "successor"),
    [
        pytest.param(source, successor, marks=[pytest.mark.long] * ((at + other) % 5 not in (0, 2)))
        for at, source in enumerate(SOURCES)
        for other, successor in enumerate(SUCCESSORS)
    ],
)
def test_any_successor_skips_the_marked_events(monkeypatch, tmp_path, source, successor):
    shop = Shop(monkeypatch, tmp_path, source, is_async=successor == "tasks")
    shop.leave_marks()
    if successor.startswith("poll"):
        metrics = shop.by_hand(lambda subscriber: getattr(subscriber, successor)(timeout_s=3))
        assert (metrics.delivered, metrics.already_done, shop.marks) == (2, 3, [])
    else:
        shop.run(shop.handle, **{"concurrency": None, "keys": None} if successor == "sequential" else {})
    assert shop.effects == list(range(6))
    shop.publish(2)
    shop.by_hand(lambda subscriber: subscriber.poll(3))
    assert (shop.effects, shop.marks) == (list(range(8)), [])


@pytest.mark.parametrize("source", ["stamped", "live"])
def test_the_audits_hold_after_a_crash(monkeypatch, tmp_path, source):
    shop = Shop(monkeypatch, tmp_path, source)
    with monkeypatch.context() as patch:
        patch.setattr(to.Subscriber, "close", lambda _: None)
        shop.leave_marks()
    shop.publish(2)
    shop.run(shop.handle)
    assert shop.effects == list(range(8))
    shop.check_audits()


def test_the_marks_of_events_that_never_come_again_are_deleted(shop, monkeypatch):
    monkeypatch.setattr(inherited, "_REACH", 1)
    shop.leave_marks()
    shop.publish(2)
    shop.by_hand(lambda subscriber: subscriber.poll(3), where="_topic = 'a'")
    assert (shop.effects, shop.marks) == ([0, 2, 3, 4, 5, 6], [])


@pytest.mark.parametrize("source", ["stamped", "federation"])
@pytest.mark.parametrize(("start", "again"), [("earliest", [0, 1, 2, 3, 4, 5]), ("stored", [1, 4]), ("now", [])])
def test_a_new_start_discards_the_marks_unless_it_is_the_stored_position(monkeypatch, tmp_path, source, start, again):
    shop = Shop(monkeypatch, tmp_path, source)
    shop.leave_marks()
    if start == "stored":
        (place,) = shop.query("SELECT place FROM totalorder_positions")
        start = (to.FederationPosition if source == "federation" else to.Position).parse(place)
    shop.query("DELETE FROM effects")
    shop.by_hand(lambda subscriber: subscriber.poll(3), start=start)
    assert (shop.effects, shop.marks) == (again, [])


def test_deleting_the_row_of_an_id_discards_its_marks(shop):
    shop.leave_marks()
    shop.query("DELETE FROM totalorder_positions")
    shop.store.adopt = True
    assert list(map(number, shop.rest()))[-5:] == [1, 2, 3, 4, 5]


def test_repair_refuses_until_the_marks_are_deleted(shop):
    shop.leave_marks()
    before = to.Position.parse(shop.query("SELECT place FROM totalorder_positions")[0])
    with closing(sqlite3.connect(shop.path)) as connection, connection:
        with pytest.raises(to.StateError, match="took effect after its position"):
            shop.store.repair(connection, id="s", before=before, position=before.at(before.g + 5))
        connection.execute("DELETE FROM totalorder_marks")
        shop.store.repair(connection, id="s", before=before, position=before.at(before.g + 5))


@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.parametrize("index", [0, 1], ids=["the handler's", "the position's"])
def test_an_uncertain_commit_is_resolved(monkeypatch, tmp_path, index, is_committed):
    shop = Shop(monkeypatch, tmp_path, count=1)
    shop.lose_commit(index, is_committed=is_committed)

    async def handle(event, connection):
        shop.insert(event, connection)

    def check():  # stops once the position has replaced the mark
        if shop.owned._source.session.stored.sequence == 1:
            shop.subscriber.stop()

    settings = {"on_granted": lambda _: shop.owned._source.on_tick.append(check)}
    shop.run(handle, settings, drain=False, retry=to.Retry(times=1))
    assert (shop.effects, shop.marks, shop.rest()) == ([0], [], [])


@pytest.mark.parametrize("concurrency", [None, 4])
@pytest.mark.parametrize(("is_committed", "expected"), [(False, ([0, 1], 0)), (True, ([0], 1))])
def test_a_failed_commit_after_parking_leaves_the_event_applied_or_parked(
    monkeypatch, tmp_path, concurrency, is_committed, expected
):
    shop, calls = Shop(monkeypatch, tmp_path, count=2), []
    shop.lose_commit(0, is_committed=is_committed)
    monkeypatch.setattr(to.Retry, "wait_s", lambda _, failures: 1e6 if calls[-1] == 0 else None)

    async def fail(event, connection):
        calls.append(number(event))
        raise ValueError("no such customer")

    with pytest.raises(to.StoreUnavailable, match="cannot commit"):
        shop.run(fail, retry=LATER, park="parked")
    assert shop.parked == 1
    shop.run(shop.handle, park="parked", concurrency=concurrency, keys=None)
    assert (shop.effects, shop.parked) == expected


def test_only_a_store_that_was_used_concurrently_has_the_version_that_earlier_releases_refuse(shop, caplog):
    shop.run(shop.handle, concurrency=None, keys=None)
    assert shop.query("SELECT version FROM totalorder_schema") == [1]
    assert "totalorder_marks" not in shop.query("SELECT name FROM sqlite_master")
    shop.run(shop.handle)
    assert shop.query("SELECT version FROM totalorder_schema") == [2]
    assert "concurrency = 4 is reduced to 1: SQLite has one writer" in by_us(caplog)


def test_kafka_positions_are_refused(monkeypatch):
    with System(monkeypatch).start(1).open() as subscriber:
        subscriber._store = to.KafkaPositions.__new__(to.KafkaPositions)  # it is refused before it is used
        monkeypatch.setattr(to.KafkaPositions, "__str__", lambda _: "the position topic")
        with pytest.raises(to.SettingsError, match="concurrency= cannot be used with the position topic"):
            subscriber.run(lambda event, transaction: None, concurrency=2)


# --- PostgreSQL -------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def url():
    with postgres() as folder:
        yield f"postgresql+psycopg://test@/postgres?host={folder}"


@pytest.fixture
def engine(url):
    made = sqlalchemy.create_engine(url)
    with made.begin() as connection:
        connection.exec_driver_sql(f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; {CREATE}")
    yield made
    made.dispose()


def effects(engine):
    with engine.begin() as connection:
        return sorted(connection.exec_driver_sql("SELECT number FROM effects").scalars())


def insert(event, connection):
    return connection.execute(sqlalchemy.text("INSERT INTO effects VALUES (:n)"), {"n": number(event)})


@pytest.mark.slow
def test_transactions_overlap_as_far_as_the_pool_allows(monkeypatch, engine, caplog):
    system, together = System(monkeypatch).start(28, to.SqlAlchemyPositions(engine)), threading.Barrier(14, timeout=30)

    async def handle(event, connection):
        insert(event, connection)
        together.wait()

    system.run(handle, concurrency=16)
    assert (effects(engine), system.rest()) == (list(range(28)), [])
    assert any("16 is reduced to 14: the engine's pool has 15 connections" in line for line in by_us(caplog))


@pytest.mark.slow
def test_tasks_overlap_with_an_async_engine(monkeypatch, engine, url):
    store = to.SqlAlchemyPositions(engine, async_engine=create_async_engine(url, poolclass=sqlalchemy.NullPool))
    system, started = System(monkeypatch, is_async=True).start(8, store), []

    async def handle(event, connection):
        started.append(await insert(event, connection))
        await async_wait_until(lambda: len(started) >= 4, "four transactions are open")
        await asyncio.sleep(0)

    system.run(handle)
    assert (effects(engine), system.rest()) == (list(range(8)), [])


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
def test_a_hanging_handler_does_not_block_a_successor_and_cannot_commit_after_it(monkeypatch, engine, isolation):
    store = to.SqlAlchemyPositions(engine.execution_options(isolation_level=isolation))
    system = System(monkeypatch).start(1, store)

    async def handle(event, connection):
        insert(event, connection)
        successor = Holder(id="s", domain="d", generation=99, nonce="successor")  # Kafka does not know it yet
        store.claim(successor, None)
        Marks(store, successor).take_over(discards=False)

    with pytest.raises(to.Fenced):
        system.run(handle, retry=to.Retry())
    assert effects(engine) == []
