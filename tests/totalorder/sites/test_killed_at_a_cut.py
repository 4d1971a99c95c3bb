"""A region's export is killed as the link is cut, and the region then seals the other one. On simulated sites."""

import sqlite3
from contextlib import closing

import pytest
from federations.operated import Operated

import totalorder as to


class Region:
    """The export of `eu`, as a subscriber with a fixed home and a store. `us` is the other member."""

    def __init__(self, folder, seed=1, *, fixed=True):
        self.network = Operated(("eu", "us"), seed)
        self._path = folder / "eu.db"
        self._settings = {"fixed": fixed, "home": "eu", "initial": "earliest", "start_timeout_s": 20}
        self.database = sqlite3.connect(self._path)
        self.got, self.process = [], None
        self.start()

    def start(self, **settings):
        store = to.SqlitePositions(self._path)
        self.process = self.network.service("bank-eu", positions=store, **self._settings | settings)
        self.process.acknowledge = self._apply
        self.process.consumer._source.subscription.stores_frontier = True

    def _apply(self, event):
        with self.database:
            self.process.consumer.ack(event, within=self.database)
        self.got.append((event.site, None if isinstance(event, to.Lost) else int(event.value)))

    def cut_and_kill(self):
        self.network.us.is_reachable = False
        self.process.kill()

    def restart_in_vain(self):
        with pytest.raises(to.BrokerUnavailable, match="Site unreachable: 'us'"):
            self.start()

    def check_serves_and_misses_nothing(self):
        network = self.network
        self.start()
        network.publish(network.eu)
        network.rest(12)
        assert (self.process.error, self.got[-1]) == (None, ("eu", len(network.eu.events)))

        network.us.is_reachable = True
        network.admin().rejoin("us", 6_000)
        network.rest(15)
        assert [g for site, g in self.got if site == "us"] == list(range(1, len(network.us.events) + 1))


@pytest.fixture
def region(tmp_path):
    made = Region(tmp_path)
    with closing(made.database):
        yield made


def run_busily(network, seconds):
    end = network.now + seconds
    while network.now < end:
        network.rng.choice((network.eu, network.us)).publish("a")
        network.step()


@pytest.mark.parametrize("uncommitted_s", [0, 3])
@pytest.mark.parametrize("seed", range(4))
def test_a_restarted_export_reports_its_stored_position_and_serves_after_the_seal(tmp_path, seed, uncommitted_s):
    """Without that report, the seal falls before the stored position, or after it if events were not committed."""
    region = Region(tmp_path, seed)
    with closing(region.database):
        run_busily(region.network, 6 + seed / 3)
        region.process.acknowledge = lambda event: None
        run_busily(region.network, uncommitted_s)
        region.cut_and_kill()
        region.restart_in_vain()

        assert region.network.admin().plan_seal("us").effects == ()
        region.network.admin().seal("us")
        region.check_serves_and_misses_nothing()


def test_an_export_that_was_killed_at_the_end_of_a_stamped_slice_does_not_need_that_slice_again(region):
    network, apply = region.network, region.process.acknowledge
    region.process.is_running = False
    network.publish(network.us)
    network.rest(3)
    region.process.stop()
    region.start(live=False)
    apply(region.process.consumer.poll(10))
    region.cut_and_kill()
    region.restart_in_vain()
    assert network.admin().plan_seal("us").effects == ()


def test_an_export_that_was_killed_within_a_slice_is_named_and_serves_with_a_loss_marker(region):
    network, apply = region.network, region.process.acknowledge
    region.process.acknowledge = lambda event: region.got or apply(event)
    network.us.publish("a")
    network.publish(network.us)
    network.rest(2)
    region.cut_and_kill()
    region.restart_in_vain()

    assert [effect[:2] for effect in network.admin().plan_seal("us").effects] == [("bank-eu", "short")]
    network.admin().seal("us")
    region.start(on_lost="skip")
    network.publish(network.eu)
    network.rest(20)
    assert (region.process.error, region.got) == (None, [("us", 1), ("us", None), ("eu", 1)])


def test_a_restart_after_a_long_wait_does_not_make_the_record_look_stale(region):
    region.network.publish(region.network.us)
    region.network.us.is_reachable = False
    region.network.rest(620)
    region.process.kill()
    region.restart_in_vain()
    assert region.network.admin().plan_seal("us").effects == ()


def test_no_time_is_chosen_while_the_only_export_may_have_stored_more_than_its_record_shows(region):
    run_busily(region.network, 8)
    region.cut_and_kill()
    with pytest.raises(to.StateError, match="Time of the seal unknown: id 'bank-eu' stopped") as refused:
        region.network.admin().plan_seal("us")
    plan = region.network.admin().plan_seal("us", int(refused.value.remedy.split()[-1]))
    assert [effect[:2] for effect in plan.effects] == [("bank-eu", "unsure")]


def test_no_time_is_chosen_while_one_of_two_exports_may_have_stored_more(region):
    """It may have the only copy of a payment that the lost region has confirmed."""
    other = region.network.service("other", home="eu", fixed=True)
    run_busily(region.network, 8)
    other.links.cut = {"us"}
    run_busily(region.network, 0.5)
    region.cut_and_kill()
    with pytest.raises(to.StateError, match="Time of the seal unknown: id 'bank-eu' stopped"):
        region.network.admin().plan_seal("us")

    region.restart_in_vain()
    region.network.admin().seal("us")
    region.check_serves_and_misses_nothing()


def test_an_id_whose_home_moves_is_named_and_logs_the_time_for_the_seal(tmp_path, caplog):
    region = Region(tmp_path, fixed=False)
    with closing(region.database):
        run_busily(region.network, 8)
        region.network.rest(0.5)
        region.cut_and_kill()
        region.restart_in_vain()
        assert [effect[:2] for effect in region.network.admin().plan_seal("us").effects] == [("bank-eu", "unsure")]
        region.network.admin().seal("us", int(caplog.messages[-1].split()[-1]))
        region.check_serves_and_misses_nothing()


def test_a_store_with_marks_is_not_reported_because_it_is_ahead_of_its_position(region):
    run_busily(region.network, 8)
    region.process.consumer._source.subscription.stored.marks.add("done/us/id/0/99")
    region.cut_and_kill()
    region.restart_in_vain()
    with pytest.raises(to.StateError, match="Time of the seal unknown: id 'bank-eu' stopped"):
        region.network.admin().plan_seal("us")


def test_a_process_that_died_seconds_ago_does_not_count_as_running():
    network = Operated(("eu", "us"))
    service = network.service("s", home="eu")
    service.acknowledge = lambda event: None
    network.publish(network.us)
    network.us.is_reachable = False
    network.rest(8)
    assert network.admin().plan_seal("us").effects == ()
    service.kill()
    assert [effect[:2] for effect in network.admin().plan_seal("us").effects] == [("s", "short")]
