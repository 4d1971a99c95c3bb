"""What exports do with `<domain>.services` and `<domain>.history`, on a real broker."""

import pytest
from ordered_topics.regions import Regions
from ordered_topics.shop import BOUND_S
from waiting import LONG_PAUSE_S, wait_until

import totalorder as to
from totalorder.export.history import SEAL
from totalorder.export.settings import ExportSettings
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.service_topics import create_service_topics
from totalorder.sites.federation import service_topics
from totalorder.subscriber.api.ordered_records import SERVICE_MARK, SITE, TOPIC

pytestmark = [pytest.mark.broker, pytest.mark.slow]


class ServiceRegions(Regions):
    def write(self, site, kind, *values):
        """Append to a site's `services` or `history`, as a worker does."""
        create_service_topics(self.domain(site), self.servers, {})
        for value in values:
            self._producer.send(f"{self.domain(site)}.{kind}", key=b"ledger", value=value.encode())
        self._producer.flush(BOUND_S)

    def records(self, topic):
        if not self.inspector.topic_id(topic):
            return []
        return list(self.inspector.read(topic, {0: self.inspector.ranges(topic, 1)[0]})[0])

    def history(self, home, site):
        """Return the values in a home's history that belong to a site. None stands for the home."""
        found = self.records(f"{self.domain(home)}.history")
        values = [one.value for one in found if dict(one.headers).get(SITE) == (site and site.encode())]
        return ["seal" if value == SEAL else value.decode() for value in values]

    def expect(self, home, site, *values):
        def has_last():
            return self.history(home, site)[-1:] == [values[-1]]

        wait_until(has_last, f"{home} has {values[-1]}", bound_s=BOUND_S, pause_s=LONG_PAUSE_S)
        assert self.history(home, site) == [*values]

    def cut_and_seal(self, site):
        self.links[site].cut()
        self.sites("seal", site, "--timeout=3", f"--at={self.newest_ms(site) + 1_000}")


@pytest.fixture
def regions(broker, unique_name, tmp_path):
    with ServiceRegions(broker, unique_name("bank"), tmp_path) as made:
        made.add("eu", "us")
        made.sites("join")
        yield made


@pytest.mark.long
def test_an_earlier_export_continues_with_the_services_topics_unless_it_would_miss_records(regions, monkeypatch):
    where = {"where": "_key IS NULL"}
    with monkeypatch.context() as earlier:
        earlier.setattr(ExportSettings, "topics_in", lambda settings, _: settings.topics)
        regions.publish("eu", "us")
        for site in ("eu", "us"):
            regions.start(site, **where)
        regions.wait_for(2, "eu", "us")
        regions.stop("eu", "us")

    # The topics appear while the export runs, and their records pass its filter.
    regions.start("eu", **where)
    for number, site in enumerate(("us", "eu"), 3):
        regions.write(site, "services", "{}")
        regions.wait_for(number, "eu")
    regions.publish("us")
    assert sorted(regions.serve("eu", "plain", 3)) == sorted(regions.published)
    marked = [dict(one.headers)[TOPIC] for one in regions.records(regions.ordered("eu")) if SERVICE_MARK in one.headers]
    assert marked == [f"{regions.domain(site)}.services".encode() for site in ("us", "eu")]
    assert regions.exports["eu"].export.topic.state.since == 0
    assert regions.call("eu", "--verify") == 0

    with pytest.raises(to.SettingsError, match="A service has started before this export was upgraded"):
        regions.fail("us", **where)
    assert regions.call("us", "--reset", "--start", "saved", "--where", where["where"]) == 0
    regions.start("us", **where)
    regions.wait_for(5, "us")
    assert regions.call("us", "--verify", "--peer", regions.peer("eu")) == 0


def test_a_stored_id_of_a_federation_adds_the_empty_services_topics(regions, tmp_path):
    federation = to.Federation.load(regions.path)
    topics = [f"{site}/{regions.source(site)}" for site in regions.listed]
    given = {"id": "direct", "federation": federation, "live": True, "positions": to.SqlitePositions(tmp_path / "db")}
    to.Subscriber(topics, **given).close()

    create_service_topics(regions.domain("eu"), regions.servers, {})
    with to.Subscriber([*topics, *service_topics(federation)], **given) as subscriber:
        for site in regions.listed:
            regions.write(site, "services", "{}")
            assert subscriber.poll(BOUND_S).topic == f"{regions.domain(site)}.services"


def test_the_history_is_mirrored_through_restarts_a_seal_and_a_rejoin(regions):
    regions.start("eu")
    regions.start("us")
    regions.write("us", "history", "u1", "u2" * 450_000, "u3")
    before = ["u1", "u2" * 450_000, "u3", "u4"]
    regions.expect("eu", "us", *before[:3])
    regions.write("eu", "history", "e1")
    regions.expect("us", "eu", "e1")

    regions.stop("eu")
    regions.write("us", "history", "u4")
    regions.start("eu")
    regions.expect("eu", "us", *before)

    regions.stop("us")
    regions.cut_and_seal("us")
    regions.expect("eu", "us", *before, "seal")
    regions.write("us", "history", "another order")
    regions.write("eu", "history", "e2")

    # The sealed home marks its own records once, and goes on mirroring.
    regions.links["us"].heal()
    regions.start("us")
    regions.expect("us", None, *before, "another order", "seal")
    regions.expect("us", "eu", "e1", "e2")

    regions.stop("eu", "us")
    regions.sites("rejoin", "us", "--delay", "10")
    regions.write("us", "history", "u5")
    regions.write("eu", "history", "e3")
    regions.start("eu")
    regions.start("us")
    regions.expect("eu", "us", *before, "seal", "u5")
    regions.expect("us", "eu", "e1", "e2", "e3")
    regions.expect("us", None, *before, "another order", "seal", "u5")
    regions.expect("eu", None, "e1", "e2", "e3")


@pytest.mark.long
def test_a_catch_up_marks_a_seal_that_the_export_never_saw(regions):
    regions.write("us", "history", "u1")
    for site in ("eu", "us"):
        regions.start(site)
    regions.stop("us")
    regions.cut_and_seal("us")
    regions.expect("eu", "us", "u1", "seal")

    regions.links["us"].heal()
    regions.stop("eu")
    for _ in range(2):
        assert regions.call("us", "--catch-up-from", regions.peer("eu")) == 0
    assert regions.history("us", None) == ["u1", "seal"]


@pytest.mark.long
def test_two_exports_of_a_region_mirror_through_an_outage_and_a_recreated_topic(regions, caplog):
    def wait_for(*values):
        def has_all():
            return [*dict.fromkeys(regions.history("eu", "us"))] == [*values]

        wait_until(has_all, f"eu has {values[-1]}", bound_s=BOUND_S, pause_s=LONG_PAUSE_S)

    regions.start("eu", id="second", to=f"{regions.name}.second")
    regions.exports["second"] = regions.exports.pop("eu")
    regions.start("eu")
    values = [f"u{number}" for number in range(300)]
    regions.write("us", "history", *values[:100])
    wait_for(*values[:100])

    regions.links["us"].cut()
    regions.write("us", "history", *values[100:200])
    wait_until(lambda: "cannot mirror the services' history of site 'us'" in caplog.text, "it warns", bound_s=BOUND_S)
    regions.links["us"].heal()
    wait_for(*values[:200])

    topic = f"{regions.domain('us')}.history"
    with clients.admin(regions.servers) as admin:
        admin.delete_topics([topic])
        wait_until(lambda: topic not in admin.list_topics(), "the topic is deleted")
    regions.write("us", "history", *values[200:], *values[200:], *values[200:])
    wait_for(*values)
