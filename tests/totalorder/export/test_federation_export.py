"""The export of a federation with standbys, and a service that reads its topic, on a real broker."""

import pytest
from ordered_topics.shop import BOUND_S
from ordered_topics.sites import TwoSites

import totalorder as to

pytestmark = [pytest.mark.broker, pytest.mark.slow]


@pytest.fixture
def sites(broker, unique_name, tmp_path):
    with TwoSites(broker, unique_name("bank"), tmp_path) as running:
        yield running


def received(service):
    return sorted(int(event.value) for event in service.catch_up(BOUND_S))


def test_a_standby_continues_while_a_remote_site_has_no_job(sites, monkeypatch):
    monkeypatch.setattr("totalorder.export.events.BATCH_EVENTS", 7)
    with sites.exporting("earliest") as first, sites.service() as service, sites.exporting(state="standby") as second:
        sites.publish("eu", "us")
        topics = {event.topic for event in service.catch_up(BOUND_S)}
        assert topics == set(sites.topics.values())

        # The first process stops after one batch, which ends within a slice.
        write = first.export.topic.write
        monkeypatch.setattr(first.export.topic, "write", lambda batch: (write(batch), first.export.stop()))
        sites.jobs["us"].stamping.clear()
        sites.publish(*["us"] * 10)
        first.join()

        sites.publish("us", "eu")
        assert received(service) == list(range(3, 15))
        assert (first.export.topic.committed, second.export.topic.committed) == (12, 2)
        sites.jobs["us"].stamping.set()


@pytest.mark.long
def test_an_export_outlasts_an_unreachable_site(sites):
    with sites.service() as service:
        with sites.exporting():
            sites.link.cut()
            sites.publish("us")
            with pytest.raises(to.SyncTimeout, match="export 'bank-eu', which waits for site 'us'"):
                service.sync(2)

        with sites.exporting(state="waiting for a site", start_timeout_s=2):
            sites.link.heal()
            assert received(service) == [1]
