"""How `status` and `subscriptions` treat the ids of a federation, from the records of simulated sites."""

from dataclasses import asdict

import pytest
from federations.network import START_MS, Network, SimAdmin, SimLinks
from operations.components import observation
from operations.domain import values
from prometheus_client import generate_latest

import totalorder as to
from totalorder.cli.admin.federation_ids import refusal_of
from totalorder.monitoring.assessment import assess
from totalorder.monitoring.domain_metrics import StatusMetrics
from totalorder.monitoring.observation import Heartbeat
from totalorder.monitoring.report import status_lines
from totalorder.monitoring.server import registry_of
from totalorder.sites import consumer
from totalorder.sites.status import federation_ids
from totalorder.subscriber.monitoring.condition import ServiceCondition

LONG_S = 60


class Sites(Network):
    def __init__(self, monkeypatch):
        super().__init__(seed=3)
        self.eu, self.us, self.ap = self.sites.values()
        monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(self, live=live))
        self.admin().join(lambda site: None)
        self._written = {}
        self.meanwhile = self._note_times

    def admin(self):
        return SimAdmin(self.federation, SimLinks(self), timeout_s=5)

    def subscriber(self, topics=("a",), **settings):
        return to.Subscriber(topics, **{"id": "s", "federation": self.federation, "live": True} | settings)

    def _note_times(self):
        for site in self.sites.values():
            for value in site.positions.values():
                self._written.setdefault((site.name, value), START_MS + round(1000 * self.now))

    def run(self, seconds, subscriber=None, *, acks=True):
        end = self.now + seconds
        while self.now < end:
            if subscriber is None:
                self.step()
            elif (event := subscriber.poll(1)) is not None and acks:
                subscriber.ack(event)

    def status(self, site):
        self._note_times()
        records = {key: (value, self._written[site.name, value]) for key, value in site.positions.items()}
        now_ms = START_MS + round(1000 * self.now)
        found = {"federation_ids": tuple(federation_ids(records, site.log)), "slice_ms": site.time_ms}
        return assess(observation(time_ms=now_ms, heartbeat=Heartbeat(job=(1, now_ms)), **found))

    def states(self, site):
        return [each.state for each in self.status(site).federation_ids]


@pytest.fixture
def sites(monkeypatch):
    return Sites(monkeypatch)


def scraped(status):
    metrics = StatusMetrics("shop")
    metrics.status = status
    return values(generate_latest(registry_of(metrics)).decode())


def test_a_stopped_id_does_not_look_like_an_idle_one(sites):
    with sites.subscriber() as subscriber:
        sites.run(LONG_S, subscriber)
        assert [sites.states(site) for site in sites.sites.values()] == [["ok"]] * 3
        assert sites.status(sites.eu).problems == ()
    sites.run(LONG_S)

    status = sites.status(sites.eu)

    assert [problem.kind for problem in status.problems] == ["subscriber_slow"]
    (found,) = asdict(status)["federation_ids"]
    assert (found["id"], found["federation"], found["state"], found["home"]) == ("s", "shop", "stopped", "eu")
    assert LONG_S - 1 < found["lag_s"] < LONG_S + 10
    assert list(status_lines(status))[-1].split()[:2] == ["s", "stopped"]
    assert scraped(status)["totalorder_federation_id_slow:shop:s"] == 1


@pytest.mark.parametrize("is_busy", [False, True])
def test_the_site_that_holds_an_id_back_is_named_until_it_is_sealed(sites, is_busy):
    with sites.subscriber(max_buffered=5) as subscriber:
        sites.run(10, subscriber)
        sites.us.is_sampling = False
        for _ in range(50 * is_busy):
            sites.eu.publish("a")
            sites.ap.publish("a")
            sites.run(0.1, subscriber)
        sites.run(LONG_S, subscriber)

        status = sites.status(sites.eu)
        assert [(each.state, each.slowest_site) for each in status.federation_ids] == [("waiting", "us")]
        assert [(each.kind, each.what[:20]) for each in status.problems] == [("site_behind", "Site us holds back s")]
        assert scraped(status)["totalorder_federation_id_waiting:shop:s:us"] == 1

        sites.admin().seal("us")
        sites.run(LONG_S, subscriber)
        (found,) = sites.status(sites.eu).federation_ids
        assert found.state == "ok"
        assert found.slowest_site != "us"


def test_no_site_is_blamed_for_unfinished_events(sites):
    with sites.subscriber() as subscriber:
        sites.us.publish("a")
        sites.run(LONG_S, subscriber, acks=False)
        assert sites.states(sites.eu) == ["slow"]


def test_an_id_is_listed_only_where_it_keeps_its_position(sites):
    with sites.subscriber(["us/a", "ap/a"], home="eu") as subscriber:
        sites.run(10, subscriber)
        assert [sites.states(site) for site in sites.sites.values()] == [["ok"]] * 3

        subscriber.subscribe(["us/a"])
        sites.run(LONG_S, subscriber)
        assert [sites.states(site) for site in sites.sites.values()] == [["ok"], ["ok"], []]

        subscriber.unsubscribe(drain=False)
    sites.run(LONG_S)
    assert [sites.states(site) for site in sites.sites.values()] == [[]] * 3
    assert refusal_of(sites.eu.positions, "s", "end") is None


def test_a_record_of_a_later_release_is_listed_as_unknown(sites):
    sites.eu.positions[b"#sites/shop/new/1/nonce"] = b'{"version": 2}'
    sites.eu.positions[b"#sites/shop/other"] = sites.eu.positions[b"billing/1"] = b"{}"

    status = sites.status(sites.eu)

    assert [(each.id, each.state) for each in status.federation_ids] == [("new", "unknown")]
    assert list(status_lines(status))[-1].split()[:3] == ["new", "unknown", "?"]


def test_the_remedy_for_a_reset_repeats_the_events(sites):
    with sites.subscriber() as subscriber:
        sites.us.publish("a")
        sites.run(10, subscriber)

    error = refusal_of(sites.us.positions, "s", "reset")

    assert "it is an id of federation 'shop'" in error.what
    assert 'start="earliest"' in error.remedy
    assert refusal_of(sites.us.positions, "other", "reset") is None
    with sites.subscriber(start="earliest") as subscriber:
        assert subscriber.poll(LONG_S).site == "us"


@pytest.mark.parametrize("waits_by", ["_rest", "poll"])
def test_a_replica_reports_its_condition_within_two_seconds(sites, waits_by):
    subscriber = sites.subscriber(home="eu")
    for state, shown in (("waiting", "waiting_for_release"), ("held", "held"), ("serving", "ok")):
        subscriber._source.condition = lambda state=state: ServiceCondition(state, "", 2)
        getattr(subscriber, waits_by)(2)
        assert sites.states(sites.eu) == [shown]
    assert [problem.kind for problem in sites.status(sites.eu).problems] == ["events_kept"]
