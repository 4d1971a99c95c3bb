"""The bank of the benchmarks and the fault tests, on a domain in memory."""

import importlib
import logging
from contextlib import AbstractAsyncContextManager
from functools import partial

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

import totalorder as to
from totalorder.testing import check_handler, make_event

pytest_plugins = ["totalorder.testing.plugin"]  # the fixture memory_domain


class Producer(AbstractAsyncContextManager):
    """Replaces the bank's Kafka producer."""

    def __init__(self, domain):
        self.domain = domain

    async def send_and_wait(self, topic, value):
        self.domain.publish(topic, value)

    async def __aexit__(self, *error):
        pass


@pytest.fixture
def bank(memory_domain, monkeypatch, tmp_path, caplog):
    """The bank's module, which reads its settings and configures logging when it is imported."""
    caplog.set_level(logging.INFO, "totalorder")  # so that pytest restores the level
    memory_domain.create_dead_letter_topic("bank.parked")
    monkeypatch.setenv("KAFKA_SERVERS", memory_domain.bootstrap_servers)
    monkeypatch.setenv("DOMAIN", memory_domain.domain)
    monkeypatch.setenv("DATABASE_URL", f"sqlite+aiosqlite:///{tmp_path}/bank.db")

    module = importlib.reload(importlib.import_module("totalorder.bench.services.handler_bank"))
    monkeypatch.setattr(module, "AIOKafkaProducer", lambda **_: Producer(memory_domain))
    return module


@pytest.fixture
def app(bank):
    return bank.app


def test_an_overdraft_is_rejected(app):
    with TestClient(app) as client:
        client.post("/deposits", json={"id": "p1", "target": "ann", "amount": 10})
        for payment, status in (("p2", "accepted"), ("p3", "rejected")):
            transfer = {"id": payment, "source": "ann", "target": "bob", "amount": 7}
            assert client.post("/transfers", json=transfer).json()["status"] == status
        assert client.get("/accounts/ann").json()["balance"] == 3


def test_a_restart_applies_the_missed_payments_once(app, memory_domain):
    with TestClient(app) as client:
        client.post("/deposits", json={"id": "p1", "target": "ann", "amount": 10})
    memory_domain.publish("deposits", {"id": "p2", "target": "ann", "amount": 5})
    with TestClient(app) as client:
        assert client.get("/accounts/ann").json()["balance"] == 15


def test_an_unreadable_event_is_parked(app, memory_domain):
    memory_domain.publish("deposits", "no payment")
    with TestClient(app) as client:
        assert client.post("/deposits", json={"id": "p1", "target": "ann", "amount": 10}).status_code == 200
    assert [event.value for event in memory_domain.parked("bank.parked")] == [b"no payment"]


def new_store(bank, path):
    bank.Base.metadata.create_all(create_engine(f"sqlite:///{path}"))
    return to.SqlAlchemyPositions(create_async_engine(f"sqlite+aiosqlite:///{path}"))


PAYMENTS = [
    make_event("deposits", {"id": "p1", "target": "ann", "amount": 10}),
    make_event("deposits", {"id": "p2", "target": "cid", "amount": 5}),
    make_event("transfers", {"id": "p3", "source": "ann", "target": "bob", "amount": 7}),
    make_event("transfers", {"id": "p4", "source": "ann", "target": "cid", "amount": 7}),
    make_event("transfers", {"id": "p5", "source": "cid", "target": "dan", "amount": 1}),
]


@pytest.mark.long
def test_replicas_agree(bank):
    check_handler(bank.apply, PAYMENTS, store=partial(new_store, bank), keys=bank.rows, deserializer=bank.parse)
