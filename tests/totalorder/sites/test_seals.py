"""Joining, sealing, rejoining and leaving, on simulated sites."""

import json
import sqlite3
from contextlib import closing, nullcontext
from itertools import combinations

import pytest
from federations.linked import LinkedSubscriber
from federations.network import SimLinks
from federations.operated import Operated

import totalorder as to
from totalorder.cli.admin import sites as commands
from totalorder.cli.app import main
from totalorder.sites.core.membership import Member, Membership, Seal, encode_entry
from totalorder.sites.core.merge import LeftTheOrder
from totalorder.sites.core.seals import is_majority


@pytest.fixture
def three():
    return Operated()


@pytest.fixture
def two():
    return Operated(("eu", "us"))


@pytest.fixture
def command(monkeypatch, capsys):
    def run(network, *words):
        monkeypatch.setattr(commands, "_admin", lambda *_: nullcontext(network.admin()))
        monkeypatch.setattr("totalorder.sites.admin.create_membership_topic", no_topic)
        with pytest.raises(SystemExit) as end:
            main(["sites", *words])
        return end.value.code, "".join(capsys.readouterr())

    return run


def no_topic(site):
    pass


# --- growth -----------------------------------------------------------------------------------------------------------


def test_replicas_that_add_a_site_a_minute_apart_get_the_same_events(two):
    first, second, grown = two.service("first"), two.service("second", home="us"), two.federation
    two.publish(two.ap, two.eu)
    assert two.admin(grown).join(no_topic, sealed=True) == ["ap"]

    first.stop()
    early = two.service("first", grown)
    two.publish(two.ap, two.us)
    two.rest(60)
    second.stop()
    late = two.service("second", grown, home="us")
    two.publish(two.ap, two.eu)
    two.admin(grown).rejoin("ap")
    two.rest(20)
    two.publish(two.us, two.ap)
    two.rest(2)

    expected = [("eu", 1), ("us", 1), ("eu", 2), ("ap", 1), ("ap", 2), ("ap", 3), ("us", 2), ("ap", 4)]
    assert first.got + early.got == second.got + late.got == expected


def test_a_site_that_is_added_after_its_rejoin_was_announced_is_complete(two):
    two.service("s").stop()
    two.admin(two.federation).join(no_topic, sealed=True)
    two.publish(two.ap, two.ap)
    two.admin(two.federation).rejoin("ap", force=True)
    service = two.service("s", two.federation)
    two.rest(20)
    assert service.got == [("ap", 1), ("ap", 2)]


def test_a_rejoin_is_refused_while_a_fixed_id_lacks_the_site(two):
    export, grown = two.service("bank-eu", home="eu", fixed=True), two.federation
    two.service("bank-us", home="us", fixed=True)
    two.admin(grown).join(no_topic, sealed=True)
    export.stop()
    two.service("bank-eu", grown, home="eu", fixed=True)
    records = two.records()
    with pytest.raises(to.StateError, match="Subscribers lack the site: the ids bank-us are not known to read 'ap'"):
        two.admin(grown).rejoin("ap")
    assert two.records() == records
    two.admin(grown).rejoin("ap", force=True)
    assert two.admin(grown).status()[2].state == "member"


def test_a_rejoin_is_also_refused_for_an_id_whose_home_moves(two, caplog):
    two.service("screen")
    two.admin(two.federation).join(no_topic, sealed=True)
    with pytest.raises(to.StateError, match="the ids screen are not known to read 'ap'"):
        two.admin(two.federation).rejoin("ap")
    two.admin(two.federation).rejoin("ap", force=True)
    assert "the ids screen are not known to read 'ap'" in caplog.text


def test_no_prefix_of_the_records_shows_a_new_site_unsealed_and_a_repeat_completes_them(two):
    before = len(two.eu.members)
    two.admin(two.federation).join(no_topic, sealed=True)
    for site in two.sites.values():
        membership = Membership("shop", {})
        for value in site.members:
            membership.add([value])
            assert membership.is_new("ap") or "ap" not in membership.members

    complete = set(two.eu.members)
    del two.eu.members[before + 1 :], two.us.members[before:], two.ap.members[:]
    assert two.admin(two.federation).join(no_topic) == ["ap"]
    assert [set(site.members) for site in two.sites.values()] == [complete] * 3


def test_in_a_new_federation_the_lowest_rank_joins_unsealed(command):
    network = Operated(())
    network.members = network.federation
    code, output = command(network, "join", "--sealed")
    assert (code, "sites rejoin us" in output, "sites rejoin eu" in output) == (0, True, False)
    assert [site.state for site in network.admin().status()] == ["member", "sealed", "sealed"]


@pytest.mark.parametrize("fixed", [False, True])
def test_an_unsealed_join_is_refused_once_an_id_exists(two, fixed):
    two.service("s", home="us", fixed=fixed)
    records = two.records()
    with pytest.raises(to.StateError, match=r"would add 'ap' at different times: the ids s .*--sealed"):
        two.admin(two.federation).join(no_topic)
    assert two.records() == records
    assert two.admin(two.federation).join(no_topic, sealed=True) == ["ap"]


# --- who may seal -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", range(1, 7))
def test_any_two_majorities_share_a_site(count):
    membership, names = Membership("shop", {}), [f"s{rank}" for rank in range(count)]
    for rank, name in enumerate(names):
        membership.add_entry(Member(name, rank, name))
    sides = [set(side) for size in range(count + 1) for side in combinations(names, size)]
    for side in sides:
        assert is_majority(membership, side) != is_majority(membership, set(names) - side)


@pytest.mark.parametrize("ids", ["fixed", "moving", None])
def test_only_one_side_of_a_cut_link_can_seal_the_other(two, ids):
    for site in ("eu", "us") if ids else ():
        two.service(f"bank-{site}", home=site, fixed=ids == "fixed").stop()
    records = two.records()
    with pytest.raises(to.StateError, match="No majority: this side has us of the members eu, us"):
        two.admin(cut=["eu"]).seal("eu", two.eu.time_ms)
    assert two.records() == records
    two.admin(cut=["us"]).seal("us", two.us.time_ms)
    assert [site.state for site in two.admin().status()] == ["member", "sealed"]


def test_a_minority_cannot_seal_by_leaving_sites_out(three):
    three.claim_fixed("bank-us", "us")
    with pytest.raises(to.StateError, match="No majority: this side has eu of"):
        three.admin(cut=["us", "ap"]).seal("us", three.us.time_ms, absent=["ap"])
    three.admin(cut=["us", "ap"]).seal("us", three.us.time_ms, absent=["ap"], force=True)


def test_a_site_that_was_sealed_without_its_knowledge_does_not_count(three):
    three.service("bank-eu", home="eu", fixed=True).stop()
    three.admin(cut=["us"]).seal("us", three.us.time_ms)
    with pytest.raises(to.StateError, match="No majority: this side has ap of"):
        three.admin(cut=["eu"]).seal("eu", three.eu.time_ms)


def test_a_site_that_joined_sealed_counts_and_gets_the_seal(two):
    two.admin(two.federation).join(no_topic, sealed=True)
    with pytest.raises(to.StateError, match="No majority"):
        two.admin(two.federation, cut=["eu", "ap"]).seal("eu", 5)
    two.admin(two.federation, cut=["eu"]).seal("eu", 5)
    assert encode_entry("shop", Seal("eu", 1, 5)) in two.ap.members


def test_two_seals_at_once_through_a_common_site_do_not_both_succeed(three):
    west, east = three.admin(cut=["us"]), three.admin(cut=["eu"])
    plans = west.plan_seal("us", 5), east.plan_seal("eu", 5)
    west.write_seal("us", plans[0])
    with pytest.raises(to.Contradiction, match="Sealed from both sides"):
        east.write_seal("eu", plans[1])


def test_forced_seals_from_both_sides_are_reported_and_the_advised_repair_works(two):
    winner, loser = two.service("winner"), two.service("loser", home="us")
    two.publish(two.eu, two.us)
    two.rest(2)
    winner.links.cut, loser.links.cut = {"us"}, {"eu"}
    two.rest(10)
    two.admin(cut=["us"]).seal("us", winner.consumer.metrics().frontiers_ms["us"])
    two.admin(cut=["eu"]).seal("eu", loser.consumer.metrics().frontiers_ms["eu"], force=True)

    two.publish(two.us, two.eu)
    two.rest(5)
    records = two.records()
    assert "Sealed from both sides: sites 'eu' and 'us'" in two.admin().status()[0].problem
    for attempt in (lambda: two.admin().rejoin("us"), lambda: two.admin().join(no_topic)):
        with pytest.raises(to.Contradiction, match="Sealed from both sides"):
            attempt()
    assert two.records() == records

    winner.links.cut = loser.links.cut = set()
    two.rest(5)
    assert (type(winner.error), type(loser.error)) == (LeftTheOrder, LeftTheOrder)

    two.us.members.clear()
    two.admin().join(no_topic)
    winner = two.service("winner")
    two.admin().rejoin("us")
    loser = two.service("loser", home="us", start=winner.consumer.position)
    two.rest(20)
    assert winner.got[-1:] == loser.got[-1:] == [("us", 2)]
    assert (winner.error, loser.error) == (None, None)


def test_two_different_seals_are_repaired_as_advised(three):
    for site, time_ms in ((three.eu, 5), (three.ap, 6)):
        site.announce(encode_entry("shop", Seal("us", 1, time_ms)))
    with pytest.raises(to.Contradiction, match=r"Two different seals: site 'us'.*seals\.md#sealed-from-both-sides"):
        three.admin()
    three.ap.members.clear()
    three.admin().join(no_topic)
    assert [site.sealed_ms for site in three.admin().status()] == [None, 5, None]


def test_a_file_that_omits_a_member_is_refused(three):
    short, records = three.file("eu", "us"), three.records()
    three.destroy(three.us)
    with pytest.raises(to.SettingsError, match="Member missing from the file: 'ap'"):
        three.admin(short).seal("us", 5)
    assert three.records() == records
    assert "Member missing" in three.admin(short).status()[0].problem


def test_an_idle_site_with_a_long_heartbeat_is_still_writing(three):
    three.us.heartbeat_ms = 10_000
    three.us.sample()
    with pytest.raises(to.StateError, match="Site is still writing"):
        three.admin().seal("us")


def test_a_site_that_only_the_operator_cannot_reach_is_still_writing(three):
    three.service("s")
    three.rest(6)
    with pytest.raises(to.StateError, match="'us' is unreachable from here, but id 's' still reads it"):
        three.admin(cut=["us"]).seal("us")


# --- the time of a seal -----------------------------------------------------------------------------------------------


def test_an_id_that_stopped_last_week_does_not_decide_the_time(three):
    three.service("old").stop()
    for site in three.sites.values():
        site.skew_ms += 7 * 86_400_000
    three.rest(1)
    three.destroy(three.us)
    with pytest.raises(to.SettingsError, match="newest record of progress at 'us' is 10,080 minutes old") as refused:
        three.admin().seal("us")
    three.admin().seal("us", int(refused.value.remedy.split()[-1]))


def test_a_full_subscriber_that_has_waited_for_long_decides_the_time(two):
    service = two.service("s", max_buffered=1)
    two.destroy(two.us)
    two.publish(*[two.eu] * 60)
    two.rest(700)
    two.admin().seal("us")
    two.rest(30)
    assert (len(service.got), service.error) == (60, None)


@pytest.mark.parametrize("live", [False, True])
def test_survivors_that_differ_only_in_heartbeats_all_continue(three, live):
    services = [three.service(f"s{number}", live=live) for number in range(3)]
    three.publish(three.us, three.eu)
    three.rest(2)
    for service in services:
        service.links.cut = {"us"}
        three.rest(0.5)
    three.destroy(three.us)
    three.publish(three.ap)

    assert three.admin().plan_seal("us").effects == ()
    three.admin().seal("us")
    three.rest(20)
    assert [(one.got, one.error) for one in services] == [([("us", 1), ("eu", 1), ("ap", 1)], None)] * 3


def lose_us_after_one_read_more(network, behind):
    network.publish(network.us)
    network.rest(2)
    behind.cut = {"us"}
    network.publish(network.us, network.eu)
    network.rest(1)
    network.destroy(network.us)


def test_the_help_says_what_a_seal_can_cost(three, command):
    words = command(three, "seal", "--help")[1].split()
    assert "A seal can undo what other subscribers have confirmed, such as payments" in " ".join(words)


def test_a_check_names_the_ids_that_would_stop_and_changes_nothing(three, command):
    ahead, behind, local = three.service("ahead"), three.service("behind"), three.service("local", topics=["eu/a"])
    three.claim_fixed("bank-us", "us")
    lose_us_after_one_read_more(three, behind.links)
    records = three.records()

    code, output = command(three, "seal", "us", "--check")
    assert (code, "Id behind stops with EventsLost" in output, "Id bank-us was not checked" in output) == (
        1,
        True,
        True,
    )
    assert "Id ahead" not in output
    assert "Id local" not in output
    code, output = command(three, "seal", "us", "--check", "--at", str(three.us.sliced[0][0]))
    assert (code, "Id ahead stops with Contradiction" in output, "Id behind" in output) == (1, True, False)
    assert three.records() == records

    code, output = command(three, "seal", "us")
    assert (code, "Id behind stops" in output) == (0, True)
    three.rest(20)
    assert (ahead.error, local.error, type(behind.error)) == (None, None, to.EventsLost)


@pytest.mark.parametrize("stopped", ["behind", "ahead"])
def test_a_stopped_subscriber_continues_from_a_copy_as_its_error_advises(three, tmp_path, stopped):
    def start(name, **settings):
        links, store = SimLinks(three, live=True), to.SqlitePositions(tmp_path / f"{name}.db")
        with closing(sqlite3.connect(tmp_path / f"{name}.db")) as database:
            database.execute("CREATE TABLE IF NOT EXISTS log (event)")
        common = {"federation": three.members, "live": True, "outage_timeout_s": 5}
        return links, LinkedSubscriber(["a"], id=name, links=links, positions=store, **common, **settings)

    def apply(name, subscriber, seconds):
        with closing(sqlite3.connect(tmp_path / f"{name}.db")) as database:
            while (event := subscriber.poll(seconds)) is not None:
                with database:
                    database.execute("INSERT INTO log VALUES (?)", [f"{event.site}{int(event.value)}"])
                    subscriber.ack(event, within=database)
            return [row for (row,) in database.execute("SELECT event FROM log")]

    (links, behind), (_, ahead) = start("behind"), start("ahead")
    subscribers, (healthy,) = {"behind": behind, "ahead": ahead}, {"behind", "ahead"} - {stopped}
    three.publish(three.us)
    apply("behind", behind, 2)
    links.cut = {"us"}
    three.publish(three.us, three.eu)
    apply("ahead", ahead, 2)
    three.destroy(three.us)
    three.admin().seal("us", three.us.sliced[stopped == "behind"][0])
    with pytest.raises((to.EventsLost, to.Contradiction), match=r"site 'us' was sealed.*copy from one that"):
        apply(stopped, subscribers[stopped], 20)

    apply(healthy, subscribers[healthy], 5)
    with closing(sqlite3.connect(tmp_path / f"{healthy}.db")) as database:
        (tmp_path / f"{stopped}.db").write_bytes(database.serialize())
        (position,) = database.execute("SELECT place FROM totalorder_positions").fetchone()
    _, again = start(stopped, start=to.FederationPosition.parse(position))
    three.publish(three.ap)
    expected = ["us1", "us2", "eu1", "ap1"] if stopped == "behind" else ["us1", "eu1", "ap1"]
    assert apply(stopped, again, 10) == apply(healthy, subscribers[healthy], 10) == expected


@pytest.mark.parametrize("on_lost", ["fail", "skip"])
def test_an_unstamped_event_of_a_reachable_sealed_site_is_no_loss(three, caplog, on_lost):
    service = three.service("s", live=False, on_lost=on_lost)
    three.us.is_stamping = False
    three.publish(three.us, three.eu)
    three.us.is_sampling = False
    three.rest(6)
    assert [effect[:2] for effect in three.admin().plan_seal("us").effects] == [("s", "unstamped")]
    three.admin().seal("us")
    three.rest(30)
    assert (service.got, service.error) == ([], None)
    assert "sealed site us has events before its seal that wait for stamps" in caplog.text

    three.us.is_stamping = True
    three.rest(10)
    assert service.got == [("us", 1), ("eu", 1)]


def test_a_reader_of_sealed_sites_gets_their_earlier_events(three):
    three.publish(three.us, three.ap, three.us)
    for site in (three.us, three.ap):
        site.is_sampling = False
        three.admin().seal(site.name)
    reader = three.service(None, topics=["us/a", "ap/a"], start="earliest")
    three.rest(10)
    assert reader.got == [("us", 1), ("ap", 1), ("us", 2)]


# --- leaving ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_running", [True, False])
def test_after_a_site_has_left_running_and_restarting_ids_continue_without_it(three, is_running):
    running, restarting = three.service("running"), three.service("restarting", home="ap")
    three.publish(three.ap, three.eu, three.ap)
    three.ap.is_sampling = is_running
    three.admin().leave("ap")

    restarting.kill()
    three.destroy(three.ap)
    three.publish(three.us)
    restarted = three.service("restarting", three.file("eu", "us"))
    three.publish(three.eu)
    three.rest(20)

    expected = [("ap", 1), ("eu", 1), ("ap", 2), ("us", 1), ("eu", 2)]
    assert running.got == restarting.got + restarted.got == expected
    assert (running.error, restarted.error) == (None, None)
    assert [site.problem for site in three.admin(three.file("eu", "us")).status()] == [None, None]


def test_a_site_does_not_leave_while_it_gets_events_or_an_id_needs_it(three):
    service, records = three.service("s"), three.records()
    three.meanwhile = lambda: (three.ap.publish("a"), service.work())
    with pytest.raises(to.StateError, match="Site is not drained: 'ap' has records in a"):
        three.admin().leave("ap")

    three.meanwhile = lambda: None
    service.stop()
    with pytest.raises(to.StateError, match="Subscribers are not through: the ids s"):
        three.admin().leave("ap")
    assert three.records() == records

    three.admin().leave("ap", force=True)
    three.destroy(three.ap)
    short = LinkedSubscriber(["a"], id="s", federation=three.members, links=SimLinks(three), outage_timeout_s=2)
    with pytest.raises(to.EventsLost, match="site 'ap' was sealed"):
        list(iter(lambda: short.poll(20), None))


def test_postponed_events_keep_a_sealed_site_from_leaving(three):
    three.ap.is_sampling = False
    three.admin().seal("ap")
    three.publish(three.ap)
    with pytest.raises(to.StateError, match=r"Site is not drained.*sites rejoin ap"):
        three.admin().leave("ap")
    three.ap.is_sampling = True
    three.admin().rejoin("ap")
    three.rest(20)
    three.admin().leave("ap")

    three.publish(three.ap)
    three.rest(5)
    assert three.admin().status()[2].state == "left"
    three.publish(three.ap)
    assert "Events after leaving: 'ap'" in three.admin().status()[2].problem
    with pytest.raises(to.SettingsError, match="Site has left"):
        three.admin().rejoin("ap")


def test_a_lost_site_leaves_by_force_and_no_longer_counts_for_a_majority(three):
    three.service("bank-eu", home="eu", fixed=True)
    three.service("bank-ap", home="ap", fixed=True).kill()
    three.destroy(three.ap)
    three.rest(6)
    for force in (False, True):
        with pytest.raises(to.StateError, match="Cannot check that 'ap' is drained"):
            three.admin().leave("ap", force=force)
    three.admin().seal("ap")
    with pytest.raises(to.StateError, match="No majority"):
        three.admin(cut=["us"]).seal("us", three.us.time_ms)
    three.admin().leave("ap", force=True)
    three.admin(three.file("eu", "us"), cut=["us"]).seal("us", three.us.time_ms)
    assert [json.loads(value).get("final") for value in three.eu.members[-3:]] == [None, True, None]


# --- status -----------------------------------------------------------------------------------------------------------


def test_with_one_clock_no_site_is_behind_although_one_connects_a_second_later(two):
    class SlowLinks(SimLinks):
        def call(self, site, request):
            if site == "us" and site not in self.used:
                two.rest(1.5)
            return super().call(site, request)

    two.eu.heartbeat_ms = two.us.heartbeat_ms = 300
    admin = type(two.admin())(two.members, SlowLinks(two), timeout_s=5)
    assert [(site.behind_ms, site.problem) for site in admin.status()] == [(0, None)] * 2

    two.follows_clocks = False
    two.us.skew_ms += 5_000
    two.rest(1)
    assert 3_000 < two.admin().status()[0].behind_ms <= 5_000


@pytest.mark.parametrize(
    ("stopped", "message"),
    [
        ("is_sampling", "Job is down: the job of site 'us' appends no slices. Its subscribers wait"),
        ("is_stamping", "Job is down: the job of site 'us' appends no slices. A standby samples"),
        ("is_reachable", "unreachable"),
    ],
)
def test_status_fails_while_a_job_is_down_or_a_site_is_unreachable(two, command, stopped, message):
    assert command(two, "status")[0] == 0
    setattr(two.us, stopped, False)
    code, output = command(two, "status")
    assert (code, message in output) == (1, True)
