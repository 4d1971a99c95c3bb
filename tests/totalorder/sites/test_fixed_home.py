"""Ids with a fixed home, and sites that are added to or removed from a service's file, on simulated sites."""

import sqlite3
from contextlib import closing
from unittest import mock

import pytest
from federations.operated import Operated

import totalorder as to
from totalorder.errors import BatchesMissing
from totalorder.sites.admin import FederationAdmin
from totalorder.sites.core.saved import decode_saved
from totalorder.sites.session.store import max_chars


def records(site):
    return [decode_saved(value) for value in site.positions.values()]


def replica(sites, home, file=None, **settings):
    return sites.service(f"bank-{home}", file, fixed=True, home=home, **{"initial": "earliest"} | settings)


def test_a_fixed_id_saves_only_at_its_home_and_restarts_without_writing_elsewhere():
    sites = Operated()
    first = replica(sites, "us")
    sites.publish(sites.eu, sites.us)
    sites.rest(6)
    assert [(one.fixed, one.sites, bool(one.progress)) for one in records(sites.us)] == [(True, ("us",), True)]
    assert [(one.fixed, one.home, one.progress) for one in records(sites.eu)] == [(True, "us", None)]

    claims, second = dict(sites.eu.positions), replica(sites, "us")
    sites.publish(sites.ap)
    sites.rest(3)
    assert isinstance(first.error, to.Fenced)
    assert (first.got, second.got, sites.eu.positions) == ([("eu", 1), ("us", 1)], [("ap", 1)], claims)


def test_an_id_changes_between_a_fixed_and_a_moving_home_without_a_gap():
    sites, got = Operated(), []
    for fixed, home in [(False, "eu"), (True, "us"), (False, "ap"), (True, "ap")]:
        sites.publish(sites.eu)
        service = sites.service("s", fixed=fixed, home=home, initial="earliest")
        sites.rest(3)
        service.stop()
        got += service.got
    assert got == [("eu", number) for number in (1, 2, 3, 4)]


def test_standbys_at_two_homes_are_refused_before_they_fence_each_other():
    sites = Operated()
    first = sites.service("s", fixed=True, home="eu")
    with pytest.raises(to.SettingsError, match="Id has another home"):
        sites.service("s", fixed=True, home="us")
    sites.rest(3)
    assert first.error is None


def test_a_sealed_home_keeps_the_position():
    sites = Operated()
    replica(sites, "us").stop()
    sites.us.is_sampling = False
    sites.admin().seal("us")
    with pytest.raises(to.StateError, match="Position unknown: sealed site 'us'"):
        sites.service("bank-us", topics=["eu/a"])

    service = replica(sites, "us")
    sites.publish(sites.eu)
    sites.rest(6)
    assert service.got == [("eu", 1)]
    assert [site.name for site in sites.sites.values() if any(one.progress for one in records(site))] == ["us"]


# --- adding and removing sites ----------------------------------------------------------------------------------------


def test_replicas_add_a_site_at_the_same_point_also_if_one_is_down_across_the_rejoin():
    sites = Operated(("eu", "us"))
    early, late = replica(sites, "eu"), replica(sites, "us")
    sites.admin(sites.federation).join(lambda site: None, sealed=True)
    early.stop()
    late.stop()
    sites.publish(sites.ap)
    early = replica(sites, "eu", sites.federation)
    sites.admin(sites.federation).rejoin("ap", force=True)
    sites.publish(sites.ap, sites.eu)
    sites.rest(20)
    sites.publish(sites.ap, sites.us)

    late = replica(sites, "us", sites.federation)
    sites.rest(10)
    assert early.got == late.got == [("eu", 1), ("ap", 1), ("ap", 2), ("ap", 3), ("us", 1)]


def test_a_replica_with_the_old_file_stops_before_the_rejoin_and_then_misses_nothing():
    sites = Operated(("eu", "us"))
    old = replica(sites, "eu")
    sites.admin(sites.federation).join(lambda site: None, sealed=True)
    sites.publish(sites.ap)
    sites.admin(sites.federation).rejoin("ap", force=True)
    sites.rest(20)
    assert "Site missing from the file: 'ap' has joined" in str(old.error)

    new = replica(sites, "eu", sites.federation)
    sites.rest(5)
    assert new.got == [("ap", 1)]


@pytest.mark.parametrize("remedy", ["seal", "name"])
def test_a_busy_site_that_joined_unsealed_is_refused_with_remedies_that_work(remedy):
    sites = Operated(("eu", "us"))
    sites.service("bank-eu", home="eu").stop()
    with mock.patch.object(FederationAdmin, "_check_unsealed_join"):  # as an earlier release did
        sites.admin(sites.federation).join(lambda site: None)
    sites.publish(sites.ap)
    with pytest.raises(to.SettingsError, match=r'Site added too late.*sites seal ap --at 0.*add "ap/a"'):
        replica(sites, "eu", sites.federation)

    if remedy == "seal":
        sites.ap.is_sampling = False
        sites.admin(sites.federation).seal("ap", 0)
        service, sites.ap.is_sampling = replica(sites, "eu", sites.federation), True
        sites.admin(sites.federation).rejoin("ap")
    else:
        replica(sites, "eu", sites.federation, topics=["a", "ap/a"]).stop()
        service = replica(sites, "eu", sites.federation)
    sites.publish(sites.ap)
    sites.rest(25)
    assert service.got == [("ap", 1), ("ap", 2)][remedy == "name" :]


@pytest.mark.parametrize("fixed", [False, True])
def test_a_site_is_removed_from_the_file_only_after_it_has_left(fixed):
    sites = Operated()
    smaller, settings = sites.file("eu", "us"), {"fixed": fixed, "home": "eu"}
    sites.service("s", **settings).stop()
    with pytest.raises(to.SettingsError, match=r"Site missing from the file.*totalorder sites leave ap"):
        sites.service("s", smaller, **settings)

    before = sites.service("s", **settings)
    sites.publish(sites.ap)
    sites.admin().leave("ap")
    before.stop()
    sites.destroy(sites.ap)
    after = sites.service("s", smaller, **settings)
    sites.publish(sites.us)
    sites.rest(5)
    assert (before.got, after.got, after.error) == ([("ap", 1)], [("us", 1)], None)


# --- stores and dead letters ------------------------------------------------------------------------------------------


def test_three_long_names_fit_the_column_of_earlier_releases():
    assert max_chars("bank", ["eu-central-1", "ap-southeast-2", "ap-northeast-1"], is_live=True) <= 300


def test_a_store_takes_ten_live_sites_unless_its_column_is_narrow(tmp_path, monkeypatch):
    sites = Operated(())
    super(Operated, sites).__init__([f"ap-southeast-{number}" for number in range(10)])
    sites.members = sites.federation
    sites.admin().join(lambda site: None)
    path, settings = tmp_path / "bank.db", {"fixed": True, "home": "ap-southeast-0"}
    first = sites.service("s", positions=to.SqlitePositions(path), **settings).consumer
    written = [site.publish("a") for site in sites.sites.values()]
    events = [first.poll(10) for _ in written]
    with closing(sqlite3.connect(path)) as database:
        database.execute("BEGIN")
        first.ack(events[4], within=database)
        database.commit()
    first.close()
    with sites.service("s", positions=to.SqlitePositions(path), **settings).consumer as second:
        assert [second.poll(10).site for _ in events[5:]] == [event.site for event in events[5:]]

    monkeypatch.setattr(to.SqlitePositions, "_place_chars", lambda _: 300)
    with pytest.raises(to.SettingsError, match=r"Too many sites.*ALTER COLUMN place TYPE VARCHAR"):
        sites.service("s", positions=to.SqlitePositions(path), **settings)


def test_parking_does_not_wait_for_a_job_that_is_down(monkeypatch):
    sites = Operated()
    service = replica(sites, "eu")
    service.is_running = sites.us.is_stamping = False
    source = service.consumer._source
    source._dead_letters = "parked"
    monkeypatch.setattr(source, "_writer", lambda *_: type("Writer", (), {"park": lambda *_: "parked[0]@0"})())
    sites.us.publish("a")
    event, began = service.consumer.poll(10), sites.now
    assert source.park(event, ValueError(), 1) == "us/parked[0]@0"
    assert sites.now - began < 1.9


def test_an_error_of_one_site_names_it(monkeypatch):
    def fail():
        raise BatchesMissing("Stamps are missing", remedy="Restore them", batch=3)

    sites = Operated()
    service = replica(sites, "eu")
    sites.rest(1)
    monkeypatch.setattr(next(one for one in service.links.followers if one.site is sites.us), "take", fail)
    sites.rest(1)
    assert (str(service.error), service.error.batch) == ("Stamps are missing (site 'us'). Restore them", 3)
