"""Tests of bank.py that need no Kafka, Spark or Java.

pip install pytest httpx2 fastapi sqlalchemy
pytest test_bank.py
"""

import importlib

import bank
import pytest
from fastapi.testclient import TestClient

from totalorder.testing import make_state

pytest_plugins = ["totalorder.testing.plugin"]  # the fixture memory_domain


def test_a_transfer_moves_money():
    ann = bank.Account(name="ann", balance=10)
    state = make_state(ann)

    result = state.apply(bank.transfer, bank.Transfer(id="p1", source="ann", target="bob", amount=7))

    assert result["status"] == "accepted"
    assert (ann.balance, state.get(bank.Account, "bob").balance) == (3, 7)


@pytest.fixture
def app(memory_domain, monkeypatch, tmp_path):
    monkeypatch.setenv("KAFKA_SERVERS", memory_domain.bootstrap_servers)
    monkeypatch.setenv("DOMAIN", memory_domain.domain)
    monkeypatch.setenv("DATABASE_URL", f"sqlite:///{tmp_path}/bank.db")
    return importlib.reload(bank).app  # it reads its settings when it is imported


def test_an_overdraft_is_rejected(app):
    with TestClient(app) as client:
        client.post("/deposits", json={"id": "p1", "target": "ann", "amount": 10})
        for payment, status in (("p2", "accepted"), ("p3", "rejected")):
            transfer = {"id": payment, "source": "ann", "target": "bob", "amount": 7}
            assert client.post("/transfers", json=transfer).json()["status"] == status
        assert client.get("/accounts/ann").json()["balance"] == 3
        assert client.get("/payments/p3").json()["status"] == "rejected"


def test_a_repeated_request_pays_once(app):
    with TestClient(app) as client:
        for amount, status_code in ((10, 200), (10, 200), (99, 409)):
            response = client.post("/deposits", json={"id": "p1", "target": "ann", "amount": amount})
            assert response.status_code == status_code
        assert client.get("/accounts/ann").json()["balance"] == 10


def test_a_restart_applies_the_missed_payments_once(app, memory_domain):
    with TestClient(app) as client:
        client.post("/deposits", json={"id": "p1", "target": "ann", "amount": 10})
    memory_domain.publish("deposits", "no payment")
    memory_domain.publish("deposits", {"id": "p2", "target": "ann", "amount": 5})
    with TestClient(app) as client:
        assert client.get("/accounts/ann").json()["balance"] == 15
