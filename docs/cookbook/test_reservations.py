"""Tests of reservations.py that need no Kafka, Spark or Java.

pip install pytest pydantic sqlalchemy
pytest test_reservations.py
"""

import asyncio
import json
import runpy
from datetime import UTC, datetime

import pytest
import reservations
from reservations import HOLD_TIME, Hold, NotHeld, Order, OrderedItems, OutOfStock, Product
from sqlalchemy import text

import totalorder as to
from totalorder.testing import make_event, make_state

pytest_plugins = ["totalorder.testing.plugin"]  # the fixture memory_domain
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


def state_at(time, *rows):
    return make_state(*rows, event=make_event("holds", timestamp_ms=int(time.timestamp() * 1_000)))


def test_held_items_are_not_available():
    state = state_at(NOON, Product("lamp", 5))
    assert reservations.place(OrderedItems(order="o1", sku="lamp", quantity=3), state) == NOON + HOLD_TIME
    with pytest.raises(OutOfStock, match="Only 2"):
        reservations.place(OrderedItems(order="o2", sku="lamp", quantity=3), state)

    reservations.release(Order(order="o1"), state)
    reservations.place(OrderedItems(order="o2", sku="lamp", quantity=5), state)
    assert state.timers == {("expiry", "o2"): NOON + HOLD_TIME}


def test_a_hold_is_shipped_once():
    lamp = Product("lamp", 5)
    state = state_at(NOON, lamp, Hold("o1", "lamp", 3))

    reservations.confirm(Order(order="o1"), state)
    with pytest.raises(NotHeld):
        reservations.confirm(Order(order="o1"), state)
    assert lamp.stock == 2
    assert [json.loads(output.value) for output in state.outputs] == [{"order": "o1", "sku": "lamp", "quantity": 3}]


@pytest.fixture
def stock(memory_domain, monkeypatch, tmp_path):
    monkeypatch.setenv("KAFKA_SERVERS", memory_domain.bootstrap_servers)
    monkeypatch.setenv("DOMAIN", memory_domain.domain)
    monkeypatch.setenv("DATABASE_URL", f"sqlite:///{tmp_path}/stock.db")
    return runpy.run_path(reservations.__file__)["stock"]  # a new copy, which reads these settings


def rows(stock, query):
    with stock.engine.connect() as connection:
        return connection.execute(text(query)).all()


def test_the_worker_never_promises_an_item_twice(stock, memory_domain):
    def publish(topic, **value):
        memory_domain.publish(topic, value)

    publish("deliveries", sku="lamp", quantity=5)
    publish("holds", order="sold", sku="lamp", quantity=2)
    publish("holds", order="slow", sku="lamp", quantity=3)
    publish("holds", order="too-many", sku="lamp", quantity=1)
    publish("confirmations", order="sold")
    memory_domain.run_until_idle(stock.run, crash=True)
    assert rows(stock, 'SELECT "order" FROM holds') == [("slow",)]

    memory_domain.advance(HOLD_TIME)
    memory_domain.run_until_idle(stock.run)
    publish("holds", order="next", sku="lamp", quantity=3)
    publish("confirmations", order="slow")
    memory_domain.run_until_idle(stock.run)
    assert rows(stock, 'SELECT "order" FROM holds') == [("next",)]
    assert rows(stock, "SELECT sku, stock FROM products") == [("lamp", 3)]
    assert [record.key for record in memory_domain.records("shipments")] == [b"sold"]


def test_a_caller_gets_the_name_of_a_rejection(stock):
    async def rejection(topic, **value):
        try:
            await stock.submit(topic, value)
        except to.EventRejected as rejected:
            return rejected.kind
        return None

    async def call():
        async with stock.lifespan():
            assert await rejection("deliveries", sku="lamp", quantity=5) is None
            assert await rejection("holds", order="o1", sku="lamp", quantity=6) == "OutOfStock"
            assert await rejection("holds", order="o1", sku="lamp", quantity=1) is None
            assert await rejection("holds", order="o1", sku="lamp", quantity=1) == "ConstraintViolated"
            assert await rejection("delistings", sku="lamp") == "ConstraintViolated"
            assert await rejection("releases", order="o1") is None
            assert await rejection("confirmations", order="o1") == "NotHeld"
            assert await rejection("delistings", sku="lamp") is None

    asyncio.run(call())
    assert rows(stock, "SELECT * FROM products") == []
