"""A bad event is parked without the job, and live delivery continues."""

import sqlite3
from contextlib import closing

import pytest
import sqlalchemy
from harness.concurrent_runs import System, number
from harness.database_runs import execute
from live_delivery.domain import LiveSimulation, drain
from sim.receipts import receipts_of
from sqlalchemy.ext.asyncio import create_async_engine

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.subscriber.api.dead_letter import ParkedEvent
from totalorder.subscriber.fetch.tails import JOB_WAIT_S

PARKED = Partition("parked", 0)


class Service(System):
    """Inserts each event's number, and fails on every third. `mode` is sequential, threads, asyncio or tasks."""

    def __init__(self, monkeypatch, path, mode, *, has_store):
        super().__init__(monkeypatch, "live", is_async=mode in ("asyncio", "tasks"))
        self.path, self.handled = path, []
        self.options = {"concurrency": 2 if mode in ("threads", "tasks") else None, "keys": None, "park": "parked"}
        self.query("CREATE TABLE effects (number INTEGER)")
        if self.is_async:
            engine = create_async_engine(f"sqlite+aiosqlite:///{path}", poolclass=sqlalchemy.NullPool)
        else:
            engine = sqlalchemy.create_engine(f"sqlite:///{path}", poolclass=sqlalchemy.NullPool)
        self.start(0, to.SqlAlchemyPositions(engine) if has_store else None)

    def query(self, statement):
        with closing(sqlite3.connect(self.path)) as connection, connection:
            return connection.execute(statement).fetchall()

    def serve(self, count):
        """Publish events, and run one process until it has handled them."""
        self.publish(count)

        async def handle(event, connection=None):
            self.handled.append(at := number(event))
            if len(self.handled) == self.count:
                self.subscriber.stop()
            if connection is not None:
                await execute(connection, f"INSERT INTO effects VALUES ({at})")
            if at % 3 == 1:
                raise ValueError("bad")

        self.run(handle, drain=False, **self.options)


def parked(sim):
    return [ParkedEvent.read(record).about for record in sim.kafka.ever(PARKED) if record.value is not None]


@pytest.mark.slow
@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize("mode", ["sequential", "threads", "asyncio", "tasks"])
def test_bad_events_are_parked_without_the_job_and_after_a_restart(monkeypatch, tmp_path, mode, has_store):
    service = Service(monkeypatch, tmp_path / "app.db", mode, has_store=has_store)
    sim = service.sim
    sim.running, sim.has_standby = False, True
    service.serve(3)
    service.serve(3)

    assert sorted(service.handled) == list(range(6))
    assert [(about.topic, about.offset, about.g, about.n) for about in parked(sim)] == [("b", 0, 0, 0), ("a", 2, 0, 0)]
    assert sorted(service.query("SELECT * FROM effects")) == [(0,), (2,), (3,), (5,)] * has_store

    sim.running = True
    assert service.rest() == []
    assert service.parked == 2
    if mode == "sequential":
        service.check_audits()


@pytest.fixture
def sim():
    sim = LiveSimulation()
    sim.kafka.create(PARKED.topic, 1)
    sim.kafka.policies[PARKED.topic] = "compact"
    return sim


def park(sim, subscriber, count):
    """Park this many new events, and return how long that took."""
    for _ in range(count):
        sim.write("a", "bad")
    before, left = sim.now, iter(range(count - 1))

    def handler(_):
        if next(left, None) is None:
            subscriber.stop()
        raise ValueError

    subscriber.run(handler, park=PARKED.topic)
    return sim.now - before


@pytest.mark.parametrize(("has_standby", "waits"), [(True, 0), (False, 1)], ids=["down", "stalled"])
def test_only_the_first_event_waits_for_a_job_that_seems_to_run(sim, has_standby, waits):
    subscriber = sim.live()
    sim.running, sim.has_standby = False, has_standby
    assert park(sim, subscriber, 5) // JOB_WAIT_S == waits
    assert [about.g for about in parked(sim)] == [0] * 5


def test_the_receipt_of_an_event_that_was_parked_before_its_stamp_has_both(sim):
    subscriber = sim.live()
    sim.running, sim.has_standby = False, True
    park(sim, subscriber, 1)
    sim.running = True
    subscriber.close()

    (receipt,) = receipts_of(sim.kafka, "s")
    assert (receipt.outcome, receipt.error, receipt.n) == ("parked", "ValueError", 1)
    assert drain(sim.live()) == []
