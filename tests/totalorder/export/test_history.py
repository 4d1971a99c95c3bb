"""No consumer of an ordered topic takes a part of the history for the whole, or applies an event twice."""

import sqlite3
from contextlib import closing

import pytest
from ordered_topics.shop import BOUND_S, Shop, advice, values

import totalorder as to
from totalorder.subscriber.api.ordered_records import start_of

pytestmark = [pytest.mark.broker, pytest.mark.slow]


class Billing(Shop):
    """Its domain also reads the ordered topic."""

    def __init__(self, servers, name, folder):
        super().__init__(servers, name)
        self.out, self._path = f"{name}.out", folder / "billing.db"
        self.create(self.out)
        self.sequencer.add(self.out)

    def subscriber(self, **given):
        own = {"id": "billing", "export": "export", "positions": to.SqlitePositions(self._path)}
        return to.Subscriber([self.out], domain=self.domain, bootstrap_servers=self.servers, **own | given)

    def apply(self, subscriber, count):
        found = []
        with closing(sqlite3.connect(self._path)) as database:
            while len(found) < count:
                found.append(subscriber.poll(BOUND_S))
                with database:
                    database.execute("BEGIN")
                    subscriber.ack(found[-1], within=database)
        return values(found)

    def recreate(self):
        with self.sequencer.apart_from(self.out):
            self.delete(f"{self.out}.position")
            self.delete(self.out)
            self.create(self.out)


@pytest.fixture
def billing(broker, unique_name, tmp_path):
    with Billing(broker.bootstrap_servers, unique_name("shop"), tmp_path) as running:
        yield running


def test_an_export_starts_at_the_first_event_by_default(billing):
    billing.publish(3)
    order = values(billing.order(3))
    billing.export(3, None)
    with billing.subscriber() as subscriber:
        assert billing.apply(subscriber, 3) == order


def test_an_export_that_starts_now_is_refused_before_and_after_its_first_record(billing):
    def check_refused():
        for export in ("export", None):
            with pytest.raises(to.EventsLost, match="History is incomplete"):
                billing.subscriber(export=export)

    billing.publish(3)
    billing.order(3)
    with (
        billing.subscriber(id="early", positions=None, initial="complete") as early,
        billing.exporting("now") as running,
    ):
        check_refused()
        later = billing.publish(1)
        running.wait_for(1)
        check_refused()
        with pytest.raises(to.EventsLost, match="History is incomplete"):
            early.poll(BOUND_S)

    assert billing.verify().equal == 1
    with billing.subscriber(initial="earliest", on_lost="skip") as subscriber:
        assert billing.apply(subscriber, 1) == later


@pytest.mark.parametrize("partitions", [pytest.param(1, marks=pytest.mark.long), 2])
def test_an_export_needs_a_start_after_retention_and_is_then_partial(shop, partitions):
    shop.send(shop.orders, partition=0)
    shop.order(1)
    shop.trim(shop.orders)
    shop.send(shop.orders, b"kept", partition=0)
    with pytest.raises(to.EventsLost, match="History is incomplete") as error:
        shop.run(None, partitions=partitions)
    shop.export(1, advice(error, "--start")[1], partitions=partitions)
    assert [(one.value, start_of(one.headers)) for one in shop.exported()] == [(b"kept", "partial")]

    shop.sequencer.add(out := f"{shop.domain}.out")
    with pytest.raises(to.EventsLost, match="History is incomplete"):
        shop.run(None, id="copy", topics=[out], to=f"{shop.domain}.copy")


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("kafka", marks=pytest.mark.long)])
def test_a_topic_that_is_filled_again_is_refused_by_a_running_service_and_the_next(billing, kind):
    store = billing.enter_context(to.KafkaPositions(f"{billing.domain}.own", bootstrap_servers=billing.servers))
    given = {"positions": store} if kind == "kafka" else {}
    billing.publish(2)
    billing.export(2)
    with billing.subscriber(**given) as subscriber:
        assert subscriber.poll(BOUND_S)
        assert subscriber.poll(BOUND_S)
        billing.recreate()
        billing.export(2)
        with pytest.raises(to.StateError, match="Ordered topic was recreated"):
            subscriber.poll(BOUND_S)
    with pytest.raises(to.StateError, match="Ordered topic was recreated"):
        billing.subscriber(**given)


@pytest.mark.long
@pytest.mark.parametrize(("start", "error"), [("earliest", "repeats events"), ("now", "has skipped events")])
def test_a_service_stops_where_a_reset_has_moved_the_export(billing, start, error):
    billing.publish(2)
    billing.export(2)
    assert billing.call("--reset", "--start", "saved") == 0
    billing.publish(1)
    billing.export(1)
    with billing.subscriber() as subscriber:
        billing.apply(subscriber, 3)

    billing.publish(1)
    billing.order(4)
    assert billing.call("--reset", "--start", start) == 0
    later = billing.publish(1)
    billing.export(1)
    with pytest.raises(to.EventsLost, match="History is incomplete"):
        billing.subscriber(id="new", positions=None, initial="complete", export=None)
    for _ in range(2):
        with billing.subscriber() as subscriber, pytest.raises(to.Error, match=error):
            subscriber.poll(BOUND_S)
    if start == "now":
        with billing.subscriber(on_lost="skip") as subscriber:
            assert billing.apply(subscriber, 1) == later


def test_an_added_topic_with_events_needs_a_reset_and_makes_the_topic_partial(billing):
    billing.publish(2)
    billing.export(1, topics=[billing.orders])
    with pytest.raises(to.SettingsError, match="Added topic has earlier events") as error:
        billing.run(None)
    assert billing.call(*advice(error, "--reset")) == 0
    with pytest.raises(to.EventsLost, match="History is incomplete"):
        billing.subscriber()


def test_a_target_that_replaces_timestamps_is_refused(shop):
    shop.create(out := f"{shop.domain}.out", message_timestamp_type="LogAppendTime")
    new = {"to": f"{out}2", "to_configs": {"message.timestamp.type": "LogAppendTime"}}
    shop.publish(1)
    for given in ({}, new):
        with pytest.raises(to.SettingsError, match="Target replaces timestamps"):
            shop.run(**given)

    assert shop.inspector.alter(out, "message.timestamp.type", "CreateTime") is None
    shop.export(1)
    assert shop.exported()[0].timestamp_ms == shop.order(1)[0].timestamp_ms
