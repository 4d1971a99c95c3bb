"""A store's position in one order is never ignored by a subscriber that reads the same events in another."""

import sqlite3
from contextlib import closing

import pytest
from federations.network import Network, SimLinks
from live_delivery.domain import LiveSimulation

import totalorder as to
from totalorder.sites import consumer
from totalorder.sites.admin import FederationAdmin


class Service:
    """The domain is the site "eu" of the federation, as far as positions can tell."""

    def __init__(self, monkeypatch, path):
        self.sim, self.network, self.path = LiveSimulation(), Network(), path
        self.network.sites["eu"].log = self.sim.transport().topic_id("d.stamps")
        monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(self.network, live=live))
        FederationAdmin(self.network.federation, SimLinks(self.network), timeout_s=5).join(lambda site: None)

    def start(self, kind, *, adopt=False, **settings):
        if kind == "domain":
            settings = {"topics": ["a"], **self.sim.settings("s", None), **settings}
        else:
            settings = {"topics": ["eu/a"], "id": "s", "federation": self.network.federation, **settings}
        to.Subscriber(**settings, positions=to.SqlitePositions(self.path, adopt=adopt)).close()

    def execute(self, statement):
        with closing(sqlite3.connect(self.path)) as connection, connection:
            connection.execute(statement)


@pytest.fixture
def service(monkeypatch, tmp_path):
    return Service(monkeypatch, tmp_path / "shop.db")


@pytest.mark.parametrize(("old", "new"), [("domain", "federation"), ("federation", "domain")])
def test_a_change_is_refused_until_the_old_row_is_deleted(service, old, new):
    service.start(old)
    for settings in ({}, {"initial": "earliest"}, {"start": "now"}):
        with pytest.raises(to.SettingsError, match="belongs to another order") as refused:
            service.start(new, **settings)
    service.start(old)

    service.execute(refused.value.remedy.split("`")[1])
    service.start(new, start="now")
    service.start(new)
    with pytest.raises(to.SettingsError, match="belongs to another order"):
        service.start(old)


def test_other_ids_and_other_sites_may_share_the_store(service):
    service.start("domain")
    service.start("federation", id="other")
    service.start("federation", topics=["us/a"], adopt=True)
    service.start("domain")


def test_rows_that_an_earlier_release_has_left_cause_a_warning(service, caplog):
    service.start("domain")
    service.execute("UPDATE totalorder_positions SET subscriber = 'hidden'")
    service.start("federation")
    service.execute("UPDATE totalorder_positions SET subscriber = 's'")
    service.start("federation")
    assert "also has a position of subscriber 's' for domain 'd'" in caplog.text
