"""Position stores: each event takes effect once, across rollbacks and restores."""

import shutil
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
from django.db import connections, transaction
from harness.django_databases import use_database
from harness.postgres import NotFound, postgres
from sim.receipts import receipts_of
from sim.small_domain import Simulation, await_ready
from waiting import BOUND_S, wait_until

from totalorder.errors import AlreadyDone, Error, Fenced, NotCommitted, SettingsError, StateError, StoreUnavailable
from totalorder.kafka.transport import Partition
from totalorder.subscriber import Event, Lost, Position, PositionStore, SqlitePositions, Subscriber
from totalorder.subscriber.positions import sqlalchemy as sqlalchemy_positions
from totalorder.subscriber.positions.django import DjangoPositions
from totalorder.subscriber.positions.kafka_log import KafkaPositionLog
from totalorder.subscriber.positions.sqlalchemy import SqlAlchemyPositions
from totalorder.subscriber.positions.store import Holder
from totalorder.subscriber.positions.store_sync import StoreSync
from totalorder.testing.kafka import SimCrash

pytestmark = pytest.mark.may_skip("PostgreSQL is not installed")  # CI installs it only after `make test`.

TABLE = "totalorder_positions"


class Shop:
    """An application's database (a SQLite file or a server) with one row of effects per event."""

    def __init__(self, path: Path, kind: str, url: str = "") -> None:
        self.path, self.kind = path, kind
        self.engine = sqlalchemy.create_engine(url or f"sqlite:///{path}")
        number = "SERIAL" if url else "INTEGER"
        self.change(f"CREATE TABLE IF NOT EXISTS effects (number {number} PRIMARY KEY, value TEXT)")
        if kind == "django":
            use_database("shop", self.engine.url)

    def store(self, **settings: bool) -> PositionStore:
        if self.kind == "sqlite":
            return SqlitePositions(self.path, **settings)
        if self.kind == "django":
            return DjangoPositions("shop", **settings)
        return SqlAlchemyPositions(self.engine, **settings)

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        if self.kind == "sqlite":
            with closing(sqlite3.connect(self.path)) as connection, connection:
                yield connection
        elif self.kind == "django":
            with transaction.atomic("shop"):
                yield connections["shop"]
        else:
            with self.engine.begin() as engine_connection:
                yield engine_connection

    def work(self, connection: Any, *events: Any) -> None:
        """Apply the effects of events."""
        for event in events:
            statement = "INSERT INTO effects (value) VALUES (:value)"
            values = {"value": event.value.decode() if isinstance(event, Event) and event.value else "lost"}
            if self.kind == "django":
                connection.cursor().execute(statement.replace(":value", "%(value)s"), values)
            else:
                connection.execute(statement if self.kind == "sqlite" else sqlalchemy.text(statement), values)

    def commit(self, subscriber: Subscriber[Any], *events: Any, fails: bool = False) -> None:
        """Apply events and acknowledge the last one in one transaction.

        With `fails`, a ZeroDivisionError rolls it back.
        """
        with self.transaction() as connection:
            self.work(connection, *events)
            subscriber.ack(events[-1], within=connection)
            if fails:
                raise ZeroDivisionError

    @property
    def effects(self) -> list[str]:
        return [value for (value,) in self._found("SELECT value FROM effects ORDER BY number")]

    def rows(self) -> list[tuple[str, int]]:
        return [(place, generation) for place, generation in self._found(f"SELECT place, generation FROM {TABLE}")]

    def _found(self, statement: str) -> list[Any]:
        with self.engine.begin() as connection:
            return list(connection.execute(sqlalchemy.text(statement)))

    def change(self, statement: str, **values: str) -> None:
        """Run a statement in a separate transaction, as another client would."""
        with self.engine.begin() as connection:
            connection.execute(sqlalchemy.text(statement), values)


@pytest.fixture(scope="module")
def server() -> Iterator[Callable[[], str]]:
    """Provide the URL of a new database."""
    pytest.importorskip("psycopg")
    try:
        with postgres() as folder:
            urls = (f"postgresql+psycopg://test@/{{}}?host={folder}".format(f"shop{number}") for number in count(1))
            admin = sqlalchemy.create_engine(
                f"postgresql+psycopg://test@/postgres?host={folder}", isolation_level="AUTOCOMMIT"
            )

            def make() -> str:
                url = next(urls)
                with admin.connect() as connection:
                    connection.execute(sqlalchemy.text(f"CREATE DATABASE {sqlalchemy.make_url(url).database}"))
                return url

            yield make
            admin.dispose()
    except NotFound as missing:
        pytest.skip(str(missing))


@pytest.fixture(
    params=["sqlite", "sqlalchemy", "postgresql", "django", pytest.param("django postgresql", marks=pytest.mark.slow)]
)
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    url = request.getfixturevalue("server")() if "postgresql" in request.param else ""
    made = Shop(tmp_path / "shop.db", request.param.split()[0], url)
    yield made
    made.engine.dispose()
    connections.close_all()


@pytest.fixture(params=["sqlite", "sqlalchemy", "django"])
def file(request: pytest.FixtureRequest, tmp_path: Path) -> Shop:
    """Provide a database that can be copied and locked as a whole."""
    return Shop(tmp_path / "shop.db", request.param)


def subscriber(sim: Simulation, shop: Shop, **settings: Any) -> Subscriber[Any]:
    return sim.subscriber("a", **({"positions": shop.store()} | settings))


def polled(subscriber: Subscriber[Any]) -> Any:
    """Return the next event."""
    event = subscriber.poll(60)
    assert event is not None
    return event


def handle(shop: Shop, subscriber: Subscriber[Any], count: int) -> list[Any]:
    """Handle some events, each in its own transaction."""
    events = []
    for _ in range(count):
        event = polled(subscriber)
        shop.commit(subscriber, event)
        events.append(event)
    return events


def publish(sim: Simulation, *values: str) -> None:
    for value in values:
        sim.publish("a", value)


def _fail(shop: Shop, connection: Any, subscriber: Subscriber[Any], batch: Any) -> None:
    shop.work(connection, *batch)
    subscriber.ack(batch, within=connection)
    raise ZeroDivisionError


def kill(subscriber: Subscriber[Any]) -> None:
    """Simulate kill -9: nothing more is saved."""
    subscriber._transport.close()


def saved_g(sim: Simulation) -> int:
    """Return the g of the id's position in Kafka."""
    from totalorder.sequencer.wire.position import decode_saved

    records = [record for (at, log) in sim.kafka.logs.items() if at.topic == "d.positions" for record in log]
    return max(decode_saved(record.value).position.g for record in records if record.value is not None)


@pytest.mark.slow
def test_process_resumes_after_the_commit_although_kafka_lags(shop: Shop) -> None:
    sim = Simulation()
    first = subscriber(sim, shop, save_interval_s=1_000)
    publish(sim, *"123456")
    events = handle(shop, first, 4)
    assert saved_g(sim) < events[0].g
    kill(first)
    second = subscriber(sim, shop, nonce="second")
    await_ready(second, 2)
    second.save()
    assert saved_g(sim) == events[3].g
    assert [event.value for event in handle(shop, second, 2)] == [b"5", b"6"]
    assert shop.effects == [*"123456"]
    metrics = second.metrics()
    assert (metrics.delivered, metrics.already_done) == (2, 4)
    second.close()
    receipts = [
        (receipt.n, receipt.redelivered) for receipt in receipts_of(sim.kafka, "s") if receipt.nonce == "second"
    ]
    assert [n for n, _ in receipts] == [1, 2, 3, 4, 5, 6]
    assert all(redelivered for _, redelivered in receipts[:4])


def test_kafka_follows_commits_and_never_runs_ahead(shop: Shop) -> None:
    sim = Simulation()
    with subscriber(sim, shop) as mine:
        publish(sim, *"123")
        one, two = handle(shop, mine, 2)
        sim.now += 3
        mine.poll(5)
        assert saved_g(sim) == two.g == one.g + 1
        sim.now += 3
        assert mine.poll(5) is None
        assert mine.position.g == two.g
    assert saved_g(sim) == two.g


def test_rollback_undoes_an_ack_and_blocks_later_commits(shop: Shop) -> None:
    sim = Simulation()
    mine = subscriber(sim, shop)
    publish(sim, *"123")
    handle(shop, mine, 1)
    event = polled(mine)
    with pytest.raises(ZeroDivisionError):
        shop.commit(mine, event, fails=True)
    later = polled(mine)
    with pytest.raises(NotCommitted, match="rolled back"):
        shop.commit(mine, later)
    assert shop.effects == ["1"]
    for each in (event, later):  # the events can be repeated in order
        shop.commit(mine, each)
    assert shop.effects == [*"123"]


def test_repeated_ack_is_refused(shop: Shop) -> None:
    """This happens after a commit whose response was lost."""
    sim = Simulation()
    mine = subscriber(sim, shop)
    publish(sim, *"12")
    (event,) = handle(shop, mine, 1)
    with pytest.raises(AlreadyDone, match=r"Event already processed: .* and its effects"):
        shop.commit(mine, event)
    handle(shop, mine, 1)
    assert shop.effects == [*"12"]


@pytest.mark.parametrize("again", [0, 1], ids=["an older one", "the last one"])
def test_repeated_ack_is_refused_after_kafka_has_followed(shop: Shop, again: int) -> None:
    sim = Simulation()
    with subscriber(sim, shop) as mine:
        publish(sim, *"123")
        events = handle(shop, mine, 2)
        mine.save()
        with pytest.raises(AlreadyDone):
            shop.commit(mine, events[again])
    with subscriber(sim, shop) as mine:
        handle(shop, mine, 1)
    assert shop.effects == [*"123"]


def test_ack_after_giving_up_does_not_move_the_position_back(shop: Shop) -> None:
    sim = Simulation()
    with subscriber(sim, shop) as mine:
        publish(sim, "1")
        event = polled(mine)
        mine.unsubscribe(drain=False)
        with pytest.raises(AlreadyDone):
            shop.commit(mine, event)
    subscriber(sim, shop, initial="now").close()


def test_event_of_another_subscriber_does_not_move_the_position_past_pending_events(shop: Shop) -> None:
    sim = Simulation()
    mine, other = subscriber(sim, shop), sim.subscriber("b", id="other")
    publish(sim, *"12")
    sim.publish("b")
    own, foreign = polled(mine), polled(other)
    with pytest.raises(Error, match="has not delivered"):
        shop.commit(mine, foreign)
    shop.commit(mine, own)
    kill(mine)
    handle(shop, subscriber(sim, shop), 1)
    assert shop.effects == [*"12"]


def test_many_events_in_one_transaction_are_one_step(shop: Shop) -> None:
    sim = Simulation()
    mine = subscriber(sim, shop)
    publish(sim, *"1234567")
    await_ready(mine, 7)
    one = polled(mine)
    with shop.transaction() as connection:
        for event in (one, polled(mine)):
            shop.work(connection, event)
            mine.ack(event, within=connection)
    batch = mine.poll_batch(3, 60)
    with pytest.raises(ZeroDivisionError), shop.transaction() as connection:
        _fail(shop, connection, mine, batch)
    kill(mine)
    with subscriber(sim, shop) as other:
        await_ready(other, 5)
        batch = other.poll_batch(3, 60)
        with shop.transaction() as connection:
            shop.work(connection, *batch)
            other.ack(batch, within=connection)
        handle(shop, other, 5 - len(batch))
    assert shop.effects == [*"1234567"]


def test_an_old_process_that_wakes_commits_nothing(shop: Shop) -> None:
    sim = Simulation()
    old = subscriber(sim, shop)
    publish(sim, *"123")
    handle(shop, old, 1)
    event = polled(old)
    new = subscriber(sim, shop)
    with pytest.raises(Fenced, match=r"with generation 2; this process .generation 1. can no longer commit"):
        shop.commit(old, event)
    assert shop.effects == ["1"]
    handle(shop, new, 2)
    assert shop.effects == [*"123"]
    with pytest.raises(Fenced):
        old.poll(0)


HELD = {"id": "s", "domain": "d"}
ORDER = Position("d", "log", 0)


def stored(shop: Shop, generation: int, nonce: str = "n") -> StoreSync:
    """Return one process's StoreSync, starting at the beginning of an order."""
    made = StoreSync(shop.store(), nonce=nonce, **HELD)
    made.begin(generation=generation, kafka=ORDER, delivered_g=0, granted_g=100, resets_store=False)
    return made


def test_late_claim_does_not_displace_a_later_generation(shop: Shop) -> None:
    later = stored(shop, 2)
    with pytest.raises(Fenced, match=r"with generation 2; this process .generation 1"):
        stored(shop, 1, "late")
    with pytest.raises(Fenced, match=r"with generation 2; this process .generation 2"):
        stored(shop, 2, "odd")
    with shop.transaction() as connection:
        later.write(connection, 1, ORDER.at(1))
    assert later.committed() == 1
    stored(shop, 4, "another")
    # A process that changes its topics meanwhile.
    with pytest.raises(Fenced, match=r"with generation 4; this process .generation 3"):
        later.begin(generation=3, kafka=ORDER.at(1), delivered_g=0, granted_g=100, resets_store=False)


@pytest.mark.parametrize("resets_store", [False, True])
@pytest.mark.parametrize("generation", [1, 3])
def test_later_of_two_simultaneous_first_processes_continues(
    shop: Shop, generation: int, resets_store: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both find no row, and the other one, of generation 2, inserts it."""
    begin, others = PositionStore.begin, list[StoreSync]()

    def other_starts(store: PositionStore, holder: Holder, position: Position) -> bool:
        monkeypatch.setattr(PositionStore, "begin", begin)
        others.append(stored(shop, 2, "other"))
        with shop.transaction() as connection:
            others[0].write(connection, 1, ORDER.at(200))  # beyond the end of the order at this process's grant
        return begin(store, holder, position)

    monkeypatch.setattr(PositionStore, "begin", other_starts)
    made = StoreSync(shop.store(), nonce="n", **HELD)

    def starts() -> None:
        made.begin(generation=generation, kafka=ORDER, delivered_g=0, granted_g=300, resets_store=resets_store)

    if generation == 1:
        with pytest.raises(Fenced, match=r"with generation 2; this process .generation 1"):
            starts()
        assert shop.rows() == [(str(ORDER.at(200)), 2)]
        return
    starts()
    assert made.done == (ORDER if resets_store else ORDER.at(200))
    assert shop.rows() == [(str(made.done), 3)]
    with shop.transaction() as connection, pytest.raises(Fenced):
        others[0].write(connection, 2, ORDER.at(201))


def test_first_grant_that_only_the_store_knows_is_not_skipped(file: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two processes die between writing the store and Kafka, and compaction removes the first one's grant."""
    sim = Simulation()

    def dies(*_: object, **__: object) -> None:
        raise SimCrash

    with monkeypatch.context() as patch:
        patch.setattr(KafkaPositionLog, "save", dies)
        for _ in range(2):
            with pytest.raises(SimCrash):
                subscriber(sim, file, initial="now")
            sim.publish("a")
            sim.tick(0)
    sim.kafka.compact(Partition("d.grants", 0))
    with pytest.raises(StateError, match=r"Read the missing events with a Reader, from \S+\b1 through \S+\b3,"):
        subscriber(sim, file, initial="now")


def test_fenced_process_gets_fenced_however_far_the_order_has_advanced(shop: Shop) -> None:
    later = stored(shop, 2)
    with shop.transaction() as connection:
        later.write(connection, 1, ORDER.at(200))
    with pytest.raises(Fenced, match=r"with generation 2; this process .generation 1"):
        stored(shop, 1, "late")


def test_process_of_another_cluster_claims_the_row_only_with_a_new_start(shop: Shop) -> None:
    mine, other = stored(shop, 2), StoreSync(shop.store(), nonce="other", **HELD)
    elsewhere: dict[str, Any] = {"kafka": Position("d", "elsewhere", 9), "delivered_g": 0, "granted_g": 100}
    with pytest.raises(StateError, match="to another incarnation of domain 'd'"):
        other.begin(generation=3, resets_store=False, **elsewhere)
    with shop.transaction() as connection:
        mine.write(connection, 1, ORDER.at(1))
    other.begin(generation=1, resets_store=True, **elsewhere)
    with pytest.raises(Fenced), shop.transaction() as connection:
        mine.write(connection, 2, ORDER.at(2))
    assert shop.rows() == [("d/elsewhere/9", 1)]


def test_open_or_rolled_back_transaction_is_not_saved_to_kafka(shop: Shop) -> None:
    mine = stored(shop, 1)
    assert mine.covers(ORDER)
    assert mine.covers(ORDER.at(3))
    assert shop.rows() == [("d/log/3", 1)]

    def roll_back() -> None:
        with shop.transaction() as connection:
            mine.write(connection, 1, ORDER.at(4))
            mine.write(connection, 2, ORDER.at(5))
            assert mine.committed() == 0
            assert not mine.covers(ORDER.at(4))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        roll_back()
    assert mine.committed() == 0
    assert not mine.covers(ORDER.at(4))
    for sequence in (1, 2):
        with shop.transaction() as connection:
            mine.write(connection, sequence, ORDER.at(3 + sequence))
    assert mine.committed() == 2
    assert mine.done == ORDER.at(5)
    assert mine.covers(ORDER.at(6))


def test_store_follows_changes_and_ends_of_the_subscription(shop: Shop) -> None:
    sim = Simulation()
    mine = subscriber(sim, shop)
    publish(sim, *"12")
    handle(shop, mine, 1)
    mine.subscribe(["a", "b"])
    sim.publish("b", "3")
    handle(shop, mine, 2)
    mine.close()
    for _ in range(3):  # the position advances over grants without any event
        subscriber(sim, shop).close()
    mine = subscriber(sim, shop)
    publish(sim, "4")
    handle(shop, mine, 1)
    mine.unsubscribe(drain=False)
    mine.close()
    publish(sim, "nobody's")
    sim.tick(0)
    mine = subscriber(sim, shop, initial="now")
    publish(sim, "5")
    handle(shop, mine, 1)
    assert shop.effects == [*"12345"]


def test_topics_do_not_change_while_a_transaction_is_open(shop: Shop) -> None:
    """The change claims the row that the transaction has locked, which would deadlock in one thread."""
    sim = Simulation()
    mine = subscriber(sim, shop)
    publish(sim, *"12")
    one = polled(mine)
    asked = sim.kafka.end(Partition("d.control", 0))
    with shop.transaction() as connection:
        shop.work(connection, one)
        mine.ack(one, within=connection)
        with pytest.raises(SettingsError, match="transaction that acknowledged events is still open"):
            mine.subscribe(["a", "b"])
    assert sim.kafka.end(Partition("d.control", 0)) == asked
    two = polled(mine)
    with pytest.raises(ZeroDivisionError):
        shop.commit(mine, two, fails=True)
    with pytest.raises(SettingsError, match="or process its events again"):
        mine.subscribe(["a", "b"])
    shop.commit(mine, two)
    mine.subscribe(["a", "b"])
    sim.publish("b", "3")
    handle(shop, mine, 1)
    assert shop.effects == [*"123"]


def test_unsubscribe_discards_events_although_their_transaction_was_rolled_back(shop: Shop) -> None:
    sim = Simulation()
    mine = subscriber(sim, shop)
    publish(sim, *"12")
    handle(shop, mine, 1)
    with pytest.raises(ZeroDivisionError):
        shop.commit(mine, polled(mine), fails=True)
    mine.unsubscribe(drain=False)
    mine.close()
    with subscriber(sim, shop, initial="now") as mine:
        publish(sim, "3")
        handle(shop, mine, 1)
    assert shop.effects == [*"13"]


def test_restored_database_is_refused_and_the_missing_range_is_named(file: Shop, tmp_path: Path) -> None:
    sim = Simulation()
    mine = subscriber(sim, file)
    publish(sim, *"123")
    (one,) = handle(file, mine, 1)
    shutil.copy(file.path, tmp_path / "backup.db")
    _, three = handle(file, mine, 2)
    mine.close()
    shutil.copy(tmp_path / "backup.db", file.path)
    with pytest.raises(StateError) as raised:
        subscriber(sim, file)
    assert f"{one.position}, but Kafka has {three.position}. The database may have been restored" in str(raised.value)
    assert "Reader" in raised.value.remedy
    store = file.store()
    with file.transaction() as connection:  # as a replay with a Reader would
        file.work(connection, *[three._replace(value=value) for value in (b"2", b"3")])
        store.repair(connection, id="s", before=one.position, position=three.position)
    mine = subscriber(sim, file)
    publish(sim, "4")
    handle(file, mine, 1)
    assert file.effects == [*"1234"]
    with pytest.raises(NotCommitted), file.transaction() as connection:
        store.repair(connection, id="s", before=one.position, position=three.position)


def test_restored_database_continues_if_kafka_is_not_ahead_of_it(file: Shop, tmp_path: Path) -> None:
    sim = Simulation()
    mine = subscriber(sim, file, save_interval_s=1_000)
    publish(sim, *"123")
    handle(file, mine, 1)
    shutil.copy(file.path, tmp_path / "backup.db")
    handle(file, mine, 2)
    kill(mine)
    shutil.copy(tmp_path / "backup.db", file.path)
    handle(file, subscriber(sim, file), 2)
    assert file.effects == [*"123"]


def test_restart_without_pending_events_does_not_hide_a_restored_database(file: Shop, tmp_path: Path) -> None:
    """Both positions advance past the grant, so an older copy of the database lags both."""
    sim = Simulation()
    subscriber(sim, file).close()
    publish(sim, "1")
    sim.tick(0)
    mine = subscriber(sim, file)
    shutil.copy(file.path, tmp_path / "backup.db")
    handle(file, mine, 1)
    mine.poll(5)
    mine.close()
    shutil.copy(tmp_path / "backup.db", file.path)
    with pytest.raises(StateError, match="Stored position is out of date"):
        subscriber(sim, file)


@pytest.mark.parametrize("passes_early_check", [False, True])
def test_id_with_deliveries_and_no_row_is_refused_or_adopted(
    shop: Shop, passes_early_check: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if passes_early_check:  # as if the previous process had delivered its first event after that check
        monkeypatch.setattr("totalorder.subscriber.positions.store_sync.StoreSync.check_resumable", lambda *_: None)
    sim = Simulation()
    mine = sim.subscriber("a")
    publish(sim, *"123")
    mine.ack(polled(mine))
    mine.close()
    with pytest.raises(StateError, match=r"has no position for subscriber 's', which may have received events"):
        subscriber(sim, shop)
    with subscriber(sim, shop, positions=shop.store(adopt=True)) as mine:
        handle(shop, mine, 2)
    assert shop.effects == [*"23"]


def half_done(shop: Shop) -> Simulation:
    """Return a simulation in which a process handled one of two events and was killed."""
    sim = Simulation()
    mine = subscriber(sim, shop)
    publish(sim, *"12")
    handle(shop, mine, 1)
    kill(mine)
    return sim


def test_new_start_also_discards_pending_events_in_the_database(shop: Shop) -> None:
    sim = half_done(shop)
    mine = subscriber(sim, shop, start="now")
    publish(sim, "3")
    handle(shop, mine, 1)
    assert shop.effects == [*"13"]


class Killed(BaseException):
    """Simulates kill -9: nothing catches it."""


@pytest.mark.slow
@pytest.mark.parametrize("has_row", [False, True])
@pytest.mark.parametrize("after", [False, True])
def test_kill_during_a_new_start_marks_no_event_as_processed(
    shop: Shop, after: bool, has_row: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is killed before or after resetting its row. The skipped events were not delivered and get no receipts."""
    sim = half_done(shop)
    if not has_row:
        shop.change(f"DELETE FROM {TABLE}")
    step = "reset" if has_row else "begin"
    original = getattr(PositionStore, step)

    def killed(store: PositionStore, holder: Holder, position: Position) -> bool:
        if after:
            original(store, holder, position)
        raise Killed

    with monkeypatch.context() as patched:
        patched.setattr(PositionStore, step, killed)
        with pytest.raises(Killed):
            subscriber(sim, shop, start="now")
    with subscriber(sim, shop) as mine:
        publish(sim, "3")
        (three,) = handle(shop, mine, 1)
    assert shop.effects == [*"13"]
    # Event 1 was committed, but its receipt was unsent at the kill.
    assert [receipt.n for receipt in receipts_of(sim.kafka, "s")] == [3]
    assert shop.rows()[0][0] == str(three.position)
    with subscriber(sim, shop) as mine:  # this process must not reset the store again
        publish(sim, "4")
        handle(shop, mine, 1)
    assert shop.effects == [*"134"]


def test_takeover_during_a_new_start_leaves_the_row_to_the_successor(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other process read the positions before the reset was recorded, and resumes with the pending events."""
    sim = half_done(shop)
    save, claim = KafkaPositionLog.save, PositionStore.claim
    has_read, may_claim = threading.Event(), threading.Event()
    others: list[Subscriber[Any]] = []
    other = threading.Thread(target=lambda: others.append(subscriber(sim, shop)))

    def overtaken(positions: KafkaPositionLog, *given: Any, resets_store: bool = False, **named: Any) -> None:
        if resets_store:
            other.start()
            assert has_read.wait(BOUND_S)
        save(positions, *given, resets_store=resets_store, **named)

    def claims(store: PositionStore, holder: Holder, order: Position) -> Any:
        has_read.set()
        assert may_claim.wait(BOUND_S)
        return claim(store, holder, order)

    monkeypatch.setattr(KafkaPositionLog, "save", overtaken)
    monkeypatch.setattr(PositionStore, "claim", claims)
    with pytest.raises(Fenced):
        subscriber(sim, shop, start="now")
    may_claim.set()
    other.join(BOUND_S)
    handle(shop, others[0], 1)
    others[0].close()
    assert shop.effects == [*"12"]
    assert [receipt.n for receipt in receipts_of(sim.kafka, "s")] == [1, 2]


def test_position_of_a_recreated_or_other_domain_is_refused(shop: Shop) -> None:
    sim = Simulation()
    with subscriber(sim, shop) as mine:
        publish(sim, "1")
        handle(shop, mine, 1)
    ((place, _),) = shop.rows()
    for other in (place.replace("/id", "/other"), place.replace("d/", "e/"), f"{place.rpartition('/')[0]}/99"):
        shop.change(f"UPDATE {TABLE} SET place = :other", other=other)
        with pytest.raises(StateError, match=r"does not match the domain|order ends at g") as raised:
            subscriber(sim, shop)
        assert 'start="now"' in raised.value.remedy
    shop.change(f"UPDATE {TABLE} SET place = 'x'")
    with pytest.raises(SettingsError, match="Invalid position"):
        subscriber(sim, shop)


def test_locked_or_failing_store_raises_and_stays_consistent(file: Shop) -> None:
    sim = Simulation()
    mine = subscriber(sim, file)
    publish(sim, *"12")
    event = polled(mine)
    with closing(sqlite3.connect(file.path)) as other, closing(sqlite3.connect(file.path, timeout=0)) as own:
        other.execute("BEGIN IMMEDIATE")
        connection = own if file.kind == "sqlite" else None
        if connection is not None:
            with pytest.raises(StoreUnavailable, match=r"cannot write a position: database is locked"):
                mine.ack(event, within=connection)
        other.execute("DROP TABLE totalorder_positions")
        other.commit()
    with pytest.raises(StoreUnavailable, match="no such table") as raised, file.transaction() as connection:
        mine.ack(event, within=connection)
    assert "another database" in raised.value.remedy
    assert mine.poll(60) is not None


def test_brief_writer_of_the_file_does_not_stop_a_change_of_topics(file: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another service's transaction on the same file comes between claiming the row and advancing it."""
    sim = Simulation()
    mine = subscriber(sim, file)
    publish(sim, "1")
    handle(file, mine, 1)
    sim.publish("b")
    assert mine.poll(1) is None
    claim, move = PositionStore.claim, PositionStore.move
    is_moved, waits = threading.Event(), list[bool]()

    def claims(*given: Any) -> Any:
        row = claim(*given)
        other.execute("BEGIN IMMEDIATE")
        return row

    def moves(*given: Any, **named: Any) -> None:
        waits.append(named["waits"])  # the other transaction may have committed by then
        is_moved.set()
        move(*given, **named)

    def commit() -> None:
        assert is_moved.wait(BOUND_S)
        other.commit()

    monkeypatch.setattr(PositionStore, "claim", claims)
    monkeypatch.setattr(PositionStore, "move", moves)
    with closing(sqlite3.connect(file.path, check_same_thread=False)) as other:
        thread = threading.Thread(target=commit)
        thread.start()
        mine.subscribe(["a", "c"])
        thread.join(BOUND_S)
    assert waits[0]
    sim.publish("c", "2")
    handle(file, mine, 1)
    assert file.effects == [*"12"]


def test_a_row_that_is_locked_is_waited_for_with_a_bound(
    server: Callable[[], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process of the id may be suspended in a transaction. The one that takes over must not hang."""
    monkeypatch.setattr(sqlalchemy_positions, "_WAIT_S", 0.2)
    shop = Shop(tmp_path, "postgresql", server())
    held = stored(shop, 1)
    with shop.transaction() as connection:
        held.write(connection, 1, ORDER.at(1))
        with pytest.raises(StoreUnavailable, match=r"cannot be claimed: .*lock timeout") as raised:
            stored(shop, 2, "later")
    assert "If the database is locked, another transaction is open" in raised.value.remedy
    stored(shop, 2, "later")
    assert shop.rows() == [("d/log/1", 2)]


def test_two_processes_that_create_the_table_at_once_both_start(server: Callable[[], str], tmp_path: Path) -> None:
    shop = Shop(tmp_path, "postgresql", server())
    started: list[StoreSync] = []
    thread = threading.Thread(target=lambda: started.append(stored(shop, 1)))
    with shop.engine.begin() as connection:
        sqlalchemy_positions.METADATA.create_all(connection)
        thread.start()
        waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        wait_until(lambda: shop._found(waiting)[0][0] == 1, "the other one waits for this one's table")
    thread.join(BOUND_S)
    assert started[0].done == ORDER


def test_an_id_that_has_a_store_is_not_opened_without_it(shop: Shop) -> None:
    """A colleague might do this to watch. Committed events would repeat, and Kafka's position pass the store's."""
    sim = Simulation()
    first = subscriber(sim, shop, save_interval_s=1_000)
    publish(sim, *"123")
    handle(shop, first, 2)
    kill(first)
    with pytest.raises(
        SettingsError, match=r"keeps its position in a store .*Pass the store, or use another id"
    ) as raised:
        sim.subscriber("a")
    assert 'start="now"' in raised.value.remedy
    with subscriber(sim, shop) as again:
        assert [event.value for event in handle(shop, again, 1)] == [b"3"]
    ((place, _),) = shop.rows()
    publish(sim, "4")
    with sim.subscriber("a", start=Position.parse(place)) as without:
        event = polled(without)
        assert event.value == b"4"
        without.ack(event)
    with sim.subscriber("a") as without:
        assert without.poll(20) is None


def test_connection_to_another_file_is_reported(file: Shop, tmp_path: Path) -> None:
    """This happens with a relative path and another working directory."""
    sim = Simulation()
    mine = subscriber(sim, file)
    publish(sim, "1")
    event = polled(mine)
    other = Shop(tmp_path / "other.db", file.kind)
    with pytest.raises(StoreUnavailable, match="the connection uses another database"):
        other.commit(mine, event)
    assert other.effects == []
    Shop(file.path, file.kind).commit(mine, event)
    assert file.effects == ["1"]


def test_deleted_row_ends_the_subscriber(shop: Shop) -> None:
    sim = Simulation()
    mine = subscriber(sim, shop)
    publish(sim, "1")
    event = polled(mine)
    shop.change(f"DELETE FROM {TABLE}")
    with pytest.raises(StateError, match="the store has no row for subscriber"), shop.transaction() as connection:
        mine.ack(event, within=connection)
    with pytest.raises(StateError):
        mine.poll(0)


def test_losses_take_their_place_like_events(shop: Shop) -> None:
    sim = Simulation()
    mine = subscriber(sim, shop, on_lost="skip")
    publish(sim, *"1234")
    sim.tick(0)
    sim.kafka.trim(Partition("a", 0), 1)
    handle(shop, mine, 2)
    kill(mine)
    events = handle(shop, subscriber(sim, shop, on_lost="skip"), 2)
    assert sorted(shop.effects) == sorted([*"134", "lost"]) or sorted(shop.effects) == sorted([*"124", "lost"])
    assert not any(isinstance(event, Lost) for event in events[1:])


def test_processed_event_that_is_deleted_later_stops_no_process(shop: Shop) -> None:
    """Kafka's position lags the store's, so an event can be pending in Kafka and committed in the store."""
    sim = Simulation()
    mine = subscriber(sim, shop)
    publish(sim, *"1234")
    handle(shop, mine, 2)
    kill(mine)
    for number in range(2):
        sim.kafka.trim(Partition("a", number), 1)
    handle(shop, subscriber(sim, shop), 2)
    assert shop.effects == list("1234")


def test_misuse_is_reported(file: Shop, tmp_path: Path) -> None:
    sim = Simulation()
    plain, mine = sim.subscriber("a", id="plain"), subscriber(sim, file)
    publish(sim, "1")
    event, other = polled(mine), polled(plain)
    wrong: list[tuple[Subscriber[Any], Any, Any, str]] = [
        (mine, event, None, "ack.event, within=connection"),
        (mine, event, "x", "is not a sqlite3.Connection|is not a sqlalchemy.Connection|is not Django's connection"),
        (plain, other, "x", "Pass a position store"),
    ]
    for which, what, within, message in wrong:
        with pytest.raises(SettingsError, match=message):
            which.ack(what, within=within)
    with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as connection:
        if file.kind == "sqlite":
            with pytest.raises(SettingsError, match="in autocommit mode"):
                mine.ack(event, within=connection)
            connection.execute("BEGIN")
            mine.ack(event, within=connection)
            connection.execute("ROLLBACK")
    handled: Callable[[], AbstractContextManager[Any]] = file.transaction
    with handled() as connection:
        mine.ack(event, within=connection)
    with pytest.raises(SettingsError, match="is not a file"):
        SqlitePositions(":memory:")
    with pytest.raises(SettingsError, match="in-memory"):
        SqlAlchemyPositions(sqlalchemy.create_engine("sqlite://"))
    with pytest.raises(SettingsError, match=r"is not a sqlalchemy\.Engine"):
        SqlAlchemyPositions("sqlite://")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "settings",
    [{"isolation_level": "AUTOCOMMIT"}, {"connect_args": {"isolation_level": None}}],
)
def test_an_engine_that_commits_each_statement_is_refused(tmp_path: Path, settings: dict[str, Any]) -> None:
    """Otherwise the position would advance even for rolled-back effects."""
    sim, path = Simulation(), tmp_path / "shop.db"
    engine = sqlalchemy.create_engine(f"sqlite:///{path}", **settings)
    mine = sim.subscriber("a", positions=SqlAlchemyPositions(engine))
    publish(sim, "a1")
    first = polled(mine)
    with engine.begin() as connection, pytest.raises(SettingsError, match="in autocommit mode"):
        mine.ack(first, within=connection)
    mine.close()
    assert polled(sim.subscriber("a", positions=SqlAlchemyPositions(engine))).value == b"a1"


def test_an_engine_of_one_connection_is_refused(tmp_path: Path) -> None:
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sqlalchemy.StaticPool)
    with pytest.raises(SettingsError, match="shares a single connection"):
        SqlAlchemyPositions(engine)


def test_application_may_set_any_row_factory(tmp_path: Path) -> None:
    sim, shop = Simulation(), Shop(tmp_path / "shop.db", "sqlite")
    mine = subscriber(sim, shop)
    publish(sim, "a1", "a2")
    first = polled(mine)
    with closing(sqlite3.connect(shop.path)) as connection:
        connection.row_factory = lambda cursor, row: dict(
            zip([name for name, *_ in cursor.description], row, strict=True)
        )
        with connection:
            mine.ack(first, within=connection)
        with pytest.raises(AlreadyDone), connection:
            mine.ack(first, within=connection)
    assert polled(mine).value == b"a2"


def test_a_handler_may_name_a_type_that_only_type_checkers_import(shop: Shop) -> None:
    sim, given = Simulation(), []
    mine = subscriber(sim, shop)
    publish(sim, "a1")

    def handler(event: Event, connection: NotImported) -> None:  # noqa: F821
        given.append(event.value)
        mine.stop()

    mine.run(handler)
    assert given == [b"a1"]


def test_run_refuses_a_handler_that_takes_no_connection(shop: Shop) -> None:
    sim = Simulation()
    mine = subscriber(sim, shop)
    publish(sim, "a1")
    given: list[Event | Lost] = []
    with pytest.raises(SettingsError, match="needs two parameters"):
        mine.run(given.append)
    assert given == []
    handle(shop, mine, 1)
    assert shop.effects == ["a1"]


@pytest.mark.slow
def test_the_pairwise_mode_has_no_positions(shop: Shop) -> None:
    with pytest.raises(Error, match="Positions are not available with min_subscriptions = 2"):
        subscriber(Simulation(min_subscriptions=2), shop)
    assert Position.parse("d/x/1").g == 1
