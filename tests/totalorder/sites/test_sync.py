"""`sync` of a federation's subscriber, on simulated sites."""

import math
import random
import sqlite3
from contextlib import closing

import pytest
from federations.network import SimFollower
from federations.operated import Operated

import totalorder as to
from totalorder.sites.session import directory


@pytest.fixture(autouse=True)
def _streams_report_offsets(monkeypatch):
    monkeypatch.setattr(SimFollower, "reports", True)


def start_sync(service):
    return service.consumer._sync_call(math.inf, lambda: None, needs_acks=True)


def ends_within(sites, call, seconds):
    end = sites.now + seconds
    while not call.is_done() and sites.now < end:
        sites.step()
    return call.is_done()


def bank(sites, home="eu", **settings):
    return sites.service(f"bank-{home}", fixed=True, home=home, **settings)


@pytest.mark.parametrize("seed", range(6))
def test_sync_covers_every_earlier_write_at_any_site(seed):
    sites, rng, written = Operated(seed=seed), random.Random(seed), set()
    service = bank(sites, live=bool(seed % 2))
    for _ in range(25):
        written |= {rng.choice(list(sites.sites.values())).publish("a") for _ in range(rng.randrange(4))}
        call, expected = start_sync(service), set(written)
        for _ in range(300):
            if call.is_done():
                break
            written.add(rng.choice(list(sites.sites.values())).publish("a"))  # busy sites must not prolong it
            sites.step()
        assert call.is_done()
        assert expected <= set(service.got)


def test_sync_waits_for_a_write_that_a_heartbeating_sampler_has_not_sampled(monkeypatch):
    sites = Operated()
    service = bank(sites)
    with monkeypatch.context() as patch:
        patch.setattr(sites.us, "sample", lambda: setattr(sites.us, "time_ms", sites.eu.time_ms + 1))
        sites.us.publish("a")
        sites.publish(sites.eu)
        call = start_sync(service)
        assert not ends_within(sites, call, 20)
        assert service.got == [("eu", 1)]
        assert "a[0] up to offset 2 of site 'us'" in call.reason().what
    assert ends_within(sites, call, 5)
    assert service.got == [("eu", 1), ("us", 1)]


def test_sync_waits_for_the_commit_of_a_store(tmp_path):
    sites, path = Operated(), tmp_path / "bank.db"
    service = bank(sites, positions=to.SqlitePositions(path))
    service.is_running, subscriber = False, service.consumer
    sites.us.publish("a")
    call, event = start_sync(service), subscriber.poll(10)
    with closing(sqlite3.connect(path)) as database:
        database.execute("BEGIN")
        subscriber.ack(event, within=database)
        assert subscriber.poll(3) is None
        assert (call.is_done(), subscriber._source.tracker.awaits_acks) == (False, True)
        database.commit()
    subscriber.poll()
    assert call.is_done()


def test_sync_names_an_unreachable_site_and_ends_once_that_is_sealed():
    sites = Operated()
    service = bank(sites)
    sites.publish(sites.us)
    sites.destroy(sites.us)
    sites.eu.publish("a")
    call = start_sync(service)
    assert not ends_within(sites, call, 15)
    assert call.reason().what == "site 'us' to return its end offsets"
    assert "totalorder sites seal us" in call.reason().remedy

    sites.admin().seal("us")
    assert ends_within(sites, call, 10)
    assert service.got == [("us", 1), ("eu", 1)]


def sealed_us(sites, *services):
    sites.us.is_sampling = False
    sites.rest(6)
    sites.admin().seal("us")
    sites.us.is_sampling = True
    sites.rest(3)
    assert not any(service.error for service in services)


def test_sync_includes_postponed_events_once_another_region_has_passed_their_rejoin():
    sites = Operated()
    slow, other = bank(sites), bank(sites, "ap")
    sealed_us(sites, slow, other)
    sites.publish(sites.us)
    assert ends_within(sites, start_sync(slow), 5)

    slow.is_running = False
    sites.admin().rejoin("us")
    assert ends_within(sites, start_sync(other), 5)  # it does not wait for a rejoin that lies ahead
    assert other.got == []
    sites.rest(20)
    assert other.got == [("us", 1)]

    call = start_sync(slow)
    for _ in range(10):
        slow.links.step()
    assert not call.is_done()
    slow.is_running = True
    assert ends_within(sites, call, 10)
    assert slow.got == other.got


def test_sync_covers_a_write_that_is_sampled_just_after_a_rejoin():
    sites = Operated()
    service = bank(sites)
    sealed_us(sites, service)
    rejoined_ms = sites.admin().rejoin("us")
    while sites.eu.time_ms < rejoined_ms - 1_500:
        sites.rest(0.1)

    sites.us.is_sampling = False
    sites.publish(sites.us)
    call = start_sync(service)
    assert not ends_within(sites, call, 3)
    sites.us.is_sampling = True
    assert ends_within(sites, call, 10)
    assert service.got == [("us", 1)]


def test_sync_fails_at_a_sealed_home_even_before_the_seal_is_polled(monkeypatch):
    sites = Operated()
    monkeypatch.setattr(directory, "RETRY_S", 1_000.0)
    service = bank(sites, "us")
    sites.admin(cut=["us"]).seal("us", sites.us.time_ms + 60_000, force=True)
    with pytest.raises(to.StateError, match=r"Home site is sealed.*rejoin us"):
        ends_within(sites, start_sync(service), 10)
    assert service.error is None


def test_caught_up_follows_the_backlog_and_sync_ends_with_the_subscription():
    sites = Operated()
    sites.publish(sites.us, sites.ap)
    service = bank(sites, initial="earliest")
    assert not service.consumer.caught_up
    sites.rest(5)
    assert (service.consumer.caught_up, len(service.got)) == (True, 2)

    service.is_running = False
    service.consumer.unsubscribe(drain=False)
    with pytest.raises(to.SubscriptionEnded):
        service.consumer.sync()
