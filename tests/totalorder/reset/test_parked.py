"""With a store, an event that comes again after it was parked is applied or parked, and never both."""

import sqlite3
from contextlib import closing

import pytest
from harness.concurrent_runs import System, number
from kafka.errors import TopicAuthorizationFailedError

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.reset import procedure
from totalorder.subscriber.options import Options
from totalorder.testing.kafka import SimTransport

ONE_AT_A_TIME = {"concurrency": None, "keys": None}
MODES = pytest.mark.parametrize(
    "mode",
    [ONE_AT_A_TIME, {}, ONE_AT_A_TIME | {"batch_size": 10}, {"batch_size": 10}],
    ids=["sequential", "concurrent", "batches", "concurrent batches"],
)


class Shop(System):
    """Has parked the events 1 and 4 of six, and then emptied its table."""

    def __init__(self, monkeypatch, path, source, mode):
        super().__init__(monkeypatch, source)
        self.path, self.mode, self.bad = path / "shop.db", mode, {1, 4}
        self.query("CREATE TABLE effects (number INTEGER)")
        self.start(6, to.SqlitePositions(self.path))
        assert (self.serve(), self.parked) == ([0, 2, 3, 5], 2)
        self.query("DELETE FROM effects")

    def query(self, statement):
        with closing(sqlite3.connect(self.path)) as connection, connection:
            return sorted(row[0] for row in connection.execute(statement))

    def serve(self, **settings):
        async def handle(event, connection):
            if number(event) in self.bad:
                raise ValueError("no such customer")
            connection.execute("INSERT INTO effects VALUES (?)", (number(event),))

        self.run(handle, settings, park="parked", **self.mode)
        return self.query("SELECT number FROM effects")

    def reset(self):
        options = Options(topics=None, start="saved", positions=self.store, **self.sim.settings("s", None))
        procedure.reset(self.sim.transport, options, "earliest", force=False)


@MODES
@pytest.mark.parametrize("source", ["stamped", "live"])
def test_a_reset_unparks_the_events_that_take_effect(monkeypatch, tmp_path, source, mode):
    shop = Shop(monkeypatch, tmp_path, source, mode)
    shop.bad = set()
    shop.reset()
    assert (shop.serve(), shop.parked) == (list(range(6)), 0)
    removals = [record for record in shop.sim.kafka.ever(Partition("parked", 0)) if record.value is None]
    assert len(removals) <= 3  # the first redelivered event gets one in any case


@MODES
@pytest.mark.parametrize("source", ["live", "federation"])
def test_an_explicit_start_leaves_only_the_event_that_fails_again(monkeypatch, tmp_path, source, mode):
    shop = Shop(monkeypatch, tmp_path, source, mode)
    shop.bad = {1}
    assert (shop.serve(start="earliest"), shop.parked) == ([0, 2, 3, 4, 5], 1)


def test_without_permission_to_read_every_redelivered_event_is_unparked(monkeypatch, tmp_path, caplog):
    shop, read = Shop(monkeypatch, tmp_path, "live", ONE_AT_A_TIME), SimTransport.read

    def denying(transport, partition, offset):
        if partition.topic == "parked":
            raise to.Error("not authorized") from TopicAuthorizationFailedError()
        read(transport, partition, offset)

    monkeypatch.setattr(SimTransport, "read", denying)
    shop.bad = set()
    shop.reset()
    assert (shop.serve(), shop.parked) == (list(range(6)), 0)
    assert "Grant this user Read" in caplog.text
