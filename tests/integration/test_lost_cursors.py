"""Exports and streams of transactions refuse what they have saved in another history, and their remedies work."""

import sqlite3
from contextlib import closing, contextmanager
from datetime import UTC, datetime

import pytest
from debezium.published import published, take
from debezium.scripted import Script
from ordered_topics.shop import Shop

from totalorder.errors import HistoryLost
from totalorder.subscriber import SqlitePositions
from totalorder.subscriber.session import stamped
from totalorder.subscriber.witness import Witness

pytestmark = [pytest.mark.broker, pytest.mark.slow]


@contextmanager
def in_another_history():
    """Readers see batches with the same g and an earlier time, as if Kafka were restored after the block."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stamped, "Witness", lambda g, time_ms: Witness(g, time_ms - 1))
        yield


@pytest.mark.long
def test_an_export_continues_after_the_advised_reset(broker, unique_name):
    with Shop(broker.bootstrap_servers, unique_name("shop")) as shop:
        with in_another_history(), shop.exporting(live=False) as running:
            shop.send(shop.orders, b"reused")
            running.wait_for(1)
        with pytest.raises(HistoryLost, match="--reset --start") as caught:
            shop.run()
        shop.run(caught.value.start, resets=True)
        shop.export(1)
        assert [record.value for record in shop.exported()] == [b"reused"] * 2


@pytest.mark.long
def test_transactions_continue_after_the_advised_resync(broker, kafka_admin, unique_name, tmp_path):
    path = tmp_path / "replica.db"

    def apply_one(**options):
        with source.stream(positions=SqlitePositions(path), **options) as stream:
            (transaction,) = take(stream, 1)
            with closing(sqlite3.connect(path)) as connection, connection:
                stream.ack(transaction, within=connection)
            return sum(change.after is not None for change in transaction.changes)

    with published(broker, kafka_admin, unique_name("shop")) as source:
        script = Script(source.connector)
        source.send(script.insert(parent=[1]))
        with in_another_history():
            assert apply_one() == 1
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute("UPDATE totalorder_cursors SET generation = 9")
        with pytest.raises(HistoryLost, match="--resync TIME"):
            apply_one()

        time = datetime.now(UTC)
        source.connector.now_ms = round(time.timestamp() * 1000)
        source.send(script.snapshot(parent=[1, 2, 3], child=[], keyless=[]))
        assert apply_one(resync=time) == 3
        source.send(script.insert(child=[4]))
        assert apply_one() == 1
