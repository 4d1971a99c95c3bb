"""What applications and operators see, on simulated sites."""

import asyncio
import pickle
import random
import sqlite3
from concurrent.futures import Future
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import combinations, islice, product

import pytest
from federations.network import Network, SimAdmin, SimLinks

import totalorder as to
from totalorder.sequencer.wire.receipts import OUTCOMES
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.sites import consumer
from totalorder.sites.core.membership import Seal, encode_entry
from totalorder.sites.core.merge import Merge
from totalorder.sites.session import receipts
from totalorder.sites.session.ownership import Ownership
from totalorder.sites.session.runs import TimedRun


class Shop(Network):
    """Three joined sites. Subscribers and Readers are created through the public classes."""

    def __init__(self, monkeypatch, seed=1):
        super().__init__(seed=seed)
        self.eu, self.us, self.ap = self.sites.values()
        monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(self, live=live))
        self.admin().join(lambda site: None)

    def admin(self, federation=None):
        return SimAdmin(federation or self.federation, SimLinks(self), timeout_s=5)

    def subscriber(self, topics=("eu/a", "us/a"), **settings):
        return to.Subscriber(topics, **{"id": "s", "federation": self.federation} | settings)

    def reader(self, topics=("eu/a", "us/a"), **settings):
        return to.Reader(topics, **{"federation": self.federation} | settings)

    def publish(self, *names):
        """Publish events such as "eu/a", each in a later slice than the one before."""
        for name in names:
            self.sites[name[:2]].publish(name[3:])
            self.rest(1)

    def rest(self, seconds, *consumers):
        end = self.now + seconds
        while self.now < end:
            self.step()
            assert [one.poll() for one in consumers] == [None] * len(consumers)

    def kill(self, site):
        site.is_sampling = site.is_reachable = False


@pytest.fixture
def shop(monkeypatch):
    return Shop(monkeypatch)


def drain(source, seconds=5):
    return list(iter(lambda: source.poll(seconds), None))


def names(events):
    return [f"{event.site}{int(event.value)}" + (f" {event.tag}" if event.tag else "") for event in events]


@pytest.mark.parametrize("live", [False, True])
def test_subscribers_of_different_sites_agree(shop, live):
    both, one = shop.subscriber(live=live), shop.subscriber(["us/a"], id="local", live=live)
    shop.publish("us/a", "eu/a", "eu/b", "us/a")
    assert names(drain(both)) == ["us1", "eu1", "us2"]
    assert names(drain(one)) == ["us1", "us2"]
    assert one._source.links.used == {"us"}


def test_only_the_subscribers_of_an_unreachable_site_wait_and_they_name_it(shop, caplog):
    both, one = shop.subscriber(), shop.subscriber(["eu/a"], id="local")
    shop.kill(shop.us)
    shop.publish("eu/a")
    assert (names(drain(one)), both.poll(100)) == (["eu1"], None)
    (wait,) = both.metrics().waiting_for
    assert (wait.site, wait.waited_s > 90) == ("us", True)
    assert "waiting for site us for" in caplog.text
    shop.us.is_sampling = shop.us.is_reachable = True
    assert names(drain(both)) == ["eu1"]


def test_memory_is_bounded_while_a_site_is_behind(shop):
    subscriber = shop.subscriber(max_buffered=10)
    shop.kill(shop.us)
    for _ in range(2_000):
        shop.eu.publish("a")
    assert subscriber.poll(60) is None
    assert subscriber.metrics().buffered_events <= 10 + 50
    shop.us.is_sampling = shop.us.is_reachable = True
    assert len(drain(subscriber)) == 2_000


def test_large_events_are_bounded_in_bytes_while_a_site_is_behind(shop):
    subscriber, shop.eu.event_bytes = shop.subscriber(), 1 << 20
    shop.kill(shop.us)
    shop.publish(*["eu/a"] * 200)
    assert subscriber.poll(60) is None
    assert subscriber.metrics().buffered_events <= 8 + 50
    shop.us.is_sampling = shop.us.is_reachable = True
    sizes = [len(batch) for batch in iter(lambda: list(subscriber.poll_batch(1_000, 5)), [])]
    assert (sum(sizes), max(sizes)) == (200, 4)
    assert subscriber._source.stream.merge.lanes["eu"].size == 0


@pytest.mark.parametrize(("limits", "passed"), [({}, 69), ({"max_buffered_events": 90}, 10)])
def test_bytes_end_the_wait_for_a_site_unless_a_number_of_events_is_given(shop, limits, passed):
    subscriber, shop.eu.event_bytes = shop.subscriber(max_wait_ms=3_600_000, **limits), 1 << 20
    shop.kill(shop.us)
    shop.publish(*["eu/a"] * 100)
    assert len(drain(subscriber, 30)) == passed


@pytest.mark.parametrize(("wait_for", "expected"), [("all", ["eu1", "us1"]), ("own", ["us1", "eu1"])])
def test_a_reaction_follows_its_cause_at_a_site_that_the_subscriber_waits_for(shop, wait_for, expected):
    shop.follows_clocks = False
    observer, reacting = shop.subscriber(), shop.subscriber(["eu/a"], id="reacting", wait_for=wait_for)
    shop.eu.skew_ms += 30_000
    shop.publish("eu/a")
    assert reacting.poll(60) is not None
    shop.publish("us/a")
    assert names(drain(observer, 60)) == expected


@pytest.mark.parametrize(("pause_s", "expected"), [(4, ["eu1", "us1"]), (1, ["us1", "eu1"])])
def test_plain_producers_are_ordered_if_they_are_further_apart_than_the_clocks(shop, pause_s, expected):
    shop.follows_clocks = False
    observer = shop.subscriber()
    shop.eu.skew_ms += 3_000
    shop.eu.publish("a")
    shop.rest(pause_s)
    shop.publish("us/a")
    assert names(drain(observer, 10)) == expected


def test_a_successor_resumes_after_the_ack_and_fences_its_predecessor(shop):
    first = shop.subscriber()
    shop.publish("eu/a", "us/a", "eu/a")
    first.ack(drain(first)[0])
    with shop.subscriber() as second:
        assert names(drain(second)) == ["us1 redelivered", "eu2 redelivered"]
    with pytest.raises(to.Fenced):
        first.poll(10)


def test_topics_change_at_one_time_for_all_sites_even_across_a_restart(shop):
    shop.subscriber(["eu/a"]).close()
    shop.publish("eu/a", "us/a")
    subscriber = shop.subscriber(["eu/b", "us/a"])
    shop.publish("eu/a", "us/a", "eu/b")
    assert names(drain(subscriber)) == ["eu1", "us2", "eu3"]
    assert subscriber.topics == ("eu/b", "us/a")
    subscriber.unsubscribe(["eu/b"])
    shop.publish("eu/b", "us/a")
    subscriber.unsubscribe()
    shop.publish("us/a")
    assert names(subscriber) == ["us3"]
    assert subscriber.finished


def test_an_added_topic_starts_after_what_a_predecessor_may_still_deliver(shop):
    first = shop.subscriber(["us/a"])
    shop.publish("us/a")
    assert first.poll(5) is not None
    shop.rest(1, first)
    reserved_ms, _ = first._source.subscription._allowed["us"]
    assert shop.eu.time_ms < reserved_ms
    assert shop.subscriber()._source.stream.merge.schedule[-1].after_ms >= reserved_ms


def test_an_id_with_separate_histories_is_refused(shop):
    for topic in ("eu/a", "us/a"):
        shop.subscriber([topic]).close()
    with pytest.raises(to.StateError, match="two histories: it was used separately at the sites eu and us"):
        shop.subscriber()
    shop.subscriber(start="now").close()
    shop.subscriber().close()


def test_a_reader_resumes_after_any_event_and_ends_at_a_position(shop):
    for site in (shop.eu, shop.eu, shop.us):
        site.publish("a")
    shop.publish("eu/a", "us/a", "us/a", "eu/a")
    events = list(shop.reader(until="now"))
    assert len(events) == 7
    for at, event in enumerate(events[:-1]):
        start = to.FederationPosition.parse(str(event.position))
        assert names(shop.reader(start=start, until=events[-2].position)) == names(events[at + 1 : -1])
    with pytest.raises(to.SettingsError, match="Position does not cover site 'ap'"):
        shop.reader(["ap/a"], start=events[0].position)


def test_batches_filters_payloads_handlers_and_draining(shop):
    subscriber = shop.subscriber(["a", "b"], where="_topic = 'a'", deserializer=lambda event: int(event.value))
    shop.publish("us/a", "eu/b", "ap/a", "eu/a")
    subscriber.pause()
    shop.rest(3, subscriber)
    subscriber.resume()
    batch = subscriber.poll_batch(2, 5)
    assert (batch.site, batch.g.tolist(), batch.to_arrow()["site"].to_pylist()) == (["us", "ap"], [1, 1], ["us", "ap"])
    subscriber.ack(batch)
    assert subscriber.position >= batch.position
    subscriber.stop(drain=True)
    payloads = []
    subscriber.run(payloads.append)
    assert [(event.site, event.payload) for event in payloads] == [("eu", 2)]


@pytest.mark.parametrize("live", [False, True])
def test_asyncio(shop, live):
    async def main():
        async with to.AsyncSubscriber(["eu/a", "us/a"], id="s", federation=shop.federation, live=live) as subscriber:
            shop.publish("us/a", "eu/a")
            events = [await subscriber.poll(10), await subscriber.poll(10)]
            before = subscriber.position
            await subscriber.ack(events[1])
            return names(events), subscriber.position > before

    assert asyncio.run(main()) == (["us1", "eu1"], True)
    assert shop.subscriber().poll(5) is None


def test_a_position_store_is_the_authority(shop, tmp_path):
    path = tmp_path / "application.db"
    first, database = shop.subscriber(positions=to.SqlitePositions(path)), sqlite3.connect(path)
    shop.publish("eu/a", "us/a", "eu/a")
    events = drain(first)
    for event, end in ((events[0], database.commit), (events[1], database.rollback)):
        database.execute("BEGIN")
        first.ack(event, within=database)
        end()
    for event, error in ((events[2], to.NotCommitted), (events[0], to.AlreadyDone)):
        database.execute("BEGIN")
        with pytest.raises(error):
            first.ack(event, within=database)
        database.rollback()
    second = shop.subscriber(positions=to.SqlitePositions(path))
    database.execute("BEGIN")
    with pytest.raises(to.Fenced):
        first.ack(events[1], within=database)
    database.rollback()
    backup = database.serialize()
    again = drain(second)
    assert names(again) == ["us1 redelivered", "eu2 redelivered"]
    database.execute("BEGIN")
    second.ack(again[1], within=database)
    database.commit()
    second.close()
    database.close()
    assert shop.subscriber(positions=to.SqlitePositions(path)).poll(5) is None
    with pytest.raises(to.SettingsError, match="Position store required"):
        shop.subscriber()
    with pytest.raises(to.StateError, match="Stored position is missing"):
        shop.subscriber(positions=to.SqlitePositions(tmp_path / "other.db"))
    (tmp_path / "restored.db").write_bytes(backup)
    with pytest.raises(to.StateError, match="Stored position is out of date"):
        shop.subscriber(positions=to.SqlitePositions(tmp_path / "restored.db"))


def publish_in_few_slices(shop, rng):
    for _ in range(3):
        for _ in range(6):
            rng.choice((shop.eu, shop.us)).publish(rng.choice("ab"))
        shop.rest(0.3)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_a_live_subscriber_with_a_store_applies_each_event_once_although_it_keeps_crashing(shop, tmp_path, seed):
    rng, path = random.Random(seed), tmp_path / "application.db"
    topics, applied = ["eu/a", "eu/b", "us/a", "us/b"], []
    shop.subscriber(topics, positions=to.SqlitePositions(path), live=True).close()
    with closing(sqlite3.connect(path)) as database:
        for _ in range(12):
            subscriber = shop.subscriber(topics, positions=to.SqlitePositions(path), live=rng.random() < 0.8)
            shop.rest(rng.choice((0, 1)))
            shop.eu.is_stamping = shop.us.is_stamping = False
            publish_in_few_slices(shop, rng)
            for event in islice(iter(partial(subscriber.poll, 2), None), rng.randrange(30)):
                database.execute("BEGIN")
                subscriber.ack(event, within=database)
                database.commit()
                applied.append((event.site, event.value))
                str(subscriber.position)  # This moves the stored position on, if everything is acknowledged.
            shop.eu.is_stamping = shop.us.is_stamping = True
    rest = drain(shop.subscriber(topics, positions=to.SqlitePositions(path)))
    expected = drain(shop.reader(topics))
    assert applied + [(event.site, event.value) for event in rest] == [(event.site, event.value) for event in expected]


def test_every_live_event_has_a_position_that_compares_and_resumes_with_any_topics(shop):
    everything, some = ["eu/a", "eu/b", "us/a", "us/b"], ["eu/a", "us/b"]
    live = shop.reader(everything, live=True)
    shop.eu.is_stamping = shop.us.is_stamping = False
    publish_in_few_slices(shop, random.Random(1))
    events = drain(live)
    positions = [to.FederationPosition.parse(str(event.position)) for event in events]
    assert all(first < second for first, second in combinations(positions, 2))
    waiting = shop.reader(some, start=positions[0], live=True)
    assert waiting.poll(5) is None
    shop.eu.is_stamping = shop.us.is_stamping = True
    shop.rest(3)
    for count, position in enumerate(positions, 1):
        later = names(event for event in events[count:] if f"{event.site}/{event.topic}" in some)
        assert names(drain(shop.reader(some, start=position, live=bool(count % 2)))) == later
        assert names(shop.reader(everything, until=position)) == names(events[:count])
    assert names(drain(waiting)) == names(event for event in events[1:] if f"{event.site}/{event.topic}" in some)
    stamped = [event.position for event in drain(shop.reader(everything))]
    results = {
        (mine.compare(theirs), (a > b) - (a < b))
        for (a, mine), (b, theirs) in product(*map(enumerate, (positions, stamped)))
    }
    assert {found for found, true in results if found != true} == {None}
    with pytest.raises(to.SettingsError, match="only that stamp can decide"):
        sorted([positions[0], stamped[0]])


@pytest.mark.parametrize(("limit", "early"), [({"max_wait_ms": 2_000}, 3), ({"max_buffered_events": 2}, 1)])
def test_the_unreliable_service_tags_late_events(shop, limit, early):
    subscriber = shop.subscriber(**limit)
    shop.us.is_reachable = False
    shop.publish("us/a", "eu/a", "eu/a", "eu/a", "us/a")
    assert names(drain(subscriber)) == ["eu1", "eu2", "eu3"][:early]
    shop.us.is_reachable = True
    assert names(drain(subscriber)) == ["us1 out_of_order", *["eu1", "eu2", "eu3"][early:], "us2"]
    subscriber.close()
    with pytest.raises(to.SettingsError, match="Limit required"):
        shop.subscriber()


def test_a_seal_postpones_events_until_the_rejoin_and_the_home_moves(shop):
    both, local = shop.subscriber(), shop.subscriber(["eu/a"], id="local")
    shop.publish("eu/a")
    both.ack(drain(both)[-1])
    shop.eu.is_sampling = False
    shop.rest(1, both)
    shop.eu.is_reachable = False
    shop.rest(10, both)
    assert shop.admin().seal("eu") == shop.eu.time_ms
    shop.eu.is_sampling = True
    shop.publish("eu/a", "us/a")
    both.ack((events := drain(both))[-1])
    assert names(events) == ["us1"]
    both.close()
    both = shop.subscriber()
    shop.eu.is_reachable = True
    assert names(drain(local)) == ["eu1", "eu2"]
    assert "Sealed site is writing: 'eu'" in shop.admin().status()[0].problem
    shop.publish("us/a")
    rejoined_ms = shop.admin().rejoin("eu")
    events = drain(both, 30)
    assert (names(events), events[1].time_ms) == (["us2", "eu2"], rejoined_ms)
    assert [site.problem for site in shop.admin().status()] == [None] * 3


def test_a_subscriber_that_delivered_beyond_a_seal_stops_and_stays_stopped(shop):
    subscriber, before_ms = shop.subscriber(), shop.us.time_ms
    shop.publish("us/a")
    subscriber.ack(drain(subscriber)[0])
    shop.kill(shop.us)
    shop.admin().seal("us", before_ms)
    with pytest.raises(to.Contradiction, match="Delivered beyond a seal: site 'us'"):
        subscriber.poll(5)
    with pytest.raises(to.Contradiction, match="Delivered beyond a seal"):
        shop.subscriber()


def test_a_reader_of_a_sealed_site_adds_another_only_after_the_rejoin(shop):
    local = shop.subscriber(["eu/a"])
    shop.eu.is_sampling = False
    shop.admin().seal("eu")
    shop.eu.is_sampling = True
    shop.publish("eu/a")
    assert names(drain(local)) == ["eu1"]
    with pytest.raises(to.SettingsError, match="Cannot add another site: 'eu' is sealed"):
        local.subscribe(["eu/a", "us/a"])
    rejoined_ms = shop.admin().rejoin("eu")
    local.subscribe(["eu/a", "us/a"])
    shop.publish("us/a")
    assert local.poll(5).time_ms > rejoined_ms


def test_events_are_flagged_when_the_record_at_the_sealed_home_is_out_of_reach(shop):
    first = shop.subscriber()
    shop.rest(1, first)
    shop.publish("us/a")
    assert names([first.poll(5)]) == ["us1"]
    shop.kill(shop.eu)
    shop.admin().seal("eu", shop.eu.time_ms)
    second = shop.subscriber(outage_timeout_s=2, on_lost="skip")
    assert names(event for event in drain(second) if event.site == "us") == ["us1 redelivered"]


def test_unread_slices_of_a_sealed_site_are_a_loss(shop):
    failing = shop.subscriber(outage_timeout_s=5)
    shop.us.is_reachable = False
    shop.publish("us/a", "eu/a")
    shop.admin().seal("us", shop.us.time_ms)
    with pytest.raises(to.EventsLost, match="site 'us' was sealed"):
        failing.poll(30)
    skipping = shop.subscriber(outage_timeout_s=5, on_lost="skip")
    lost, event = islice(skipping, 2)
    assert (lost.site, lost.first_offset <= shop.us.sliced[0][0] <= lost.last_offset, event.site) == ("us", True, "eu")
    skipping.ack(event)
    assert shop.subscriber(outage_timeout_s=5).poll(30) is None
    with pytest.raises(to.StateError, match="Position unknown: sealed site 'us'"):
        shop.subscriber(id="new")


def test_an_id_that_added_a_sealed_site_resumes_with_a_topic_of_its_home(shop):
    shop.kill(shop.us)
    shop.admin().seal("us", shop.us.time_ms)
    first = shop.subscriber(["eu/a"])
    first.subscribe(["eu/a", "us/a"])
    shop.publish("eu/a")
    shop.us.is_sampling = shop.us.is_reachable = True
    with pytest.raises(to.SettingsError, match="add a topic of another site"):
        shop.subscriber(["us/a"], home="eu")
    assert [event.site for event in drain(shop.subscriber(["eu/b", "us/a"]))] == ["eu"]
    with pytest.raises(to.Fenced):
        drain(first)


def test_an_id_that_added_a_sealed_site_resumes_from_that_site_alone_after_the_rejoin(shop):
    shop.kill(shop.us)
    shop.admin().seal("us", shop.us.time_ms)
    with shop.subscriber(["eu/a"]) as first:
        first.subscribe(["eu/a", "us/a"])
    shop.us.is_sampling = shop.us.is_reachable = True
    shop.publish("eu/a", "us/a")
    shop.admin().rejoin("us")
    shop.rest(20)
    assert names(drain(shop.subscriber(["us/a"]))) == ["eu1", "us1"]


def seal(shop, site):
    site.is_sampling = False
    shop.admin().seal(site.name)


def rejoin(shop, site):
    site.is_sampling = True
    shop.admin().rejoin(site.name)
    shop.rest(20)


def test_an_id_that_left_its_sealed_home_resumes_from_that_site_alone_after_the_rejoin(shop):
    with shop.subscriber(["eu/a"]) as first:
        seal(shop, shop.eu)
        shop.rest(2, first)
        first.subscribe(["eu/a", "us/a"])
        shop.publish("us/a", "us/a")
        first.ack(first.poll(5))
    rejoin(shop, shop.eu)
    assert names(drain(shop.subscriber(["eu/a"]))) == ["us2"]


def test_a_change_to_only_a_sealed_site_that_does_not_know_the_id_is_refused_until_the_rejoin(shop):
    seal(shop, shop.us)
    shop.us.is_sampling = True
    with shop.subscriber(["eu/a"]) as first:
        with pytest.raises(to.SettingsError, match="Site is sealed: all new topics of subscriber 's' are at us"):
            first.subscribe(["us/a"])
        first.subscribe(["eu/a", "us/a"])
        shop.publish("eu/a", "us/a")
        with pytest.raises(to.SettingsError, match="Keep a topic of an unsealed site"):
            first.subscribe(["us/a"])
        rejoin(shop, shop.us)
        shop.rest(2)
        first.subscribe(["us/a"])
    assert names(drain(shop.subscriber(["us/a"]))) == ["eu1", "us1"]


def test_a_change_to_only_a_sealed_site_that_knows_the_id_survives_a_restart(shop):
    with shop.subscriber() as first:
        seal(shop, shop.us)
        shop.us.is_sampling = True
        shop.publish("eu/a")
        first.subscribe(["us/a"])
    assert names(drain(shop.subscriber(["us/a"]))) == ["eu1"]


def test_a_restart_with_only_a_sealed_site_that_does_not_know_the_id_is_refused(shop):
    seal(shop, shop.us)
    shop.us.is_sampling = True
    shop.subscriber(["eu/a"]).close()
    shop.publish("eu/a")
    with pytest.raises(to.StateError, match=r"Position unknown: .* is at site 'eu'.*topic of 'eu' too"):
        shop.subscriber(["us/a"])
    assert shop.us.positions == {}
    assert names(drain(shop.subscriber(["eu/a", "us/a"]))) == ["eu1"]


def test_a_restart_at_a_sealed_home_with_an_old_position_is_refused(shop):
    with shop.subscriber(["eu/a"]) as first:
        seal(shop, shop.eu)
        shop.rest(2, first)
        first.subscribe(["eu/a", "us/a"])
        shop.publish("us/a")
    shop.eu.is_sampling = True
    with pytest.raises(to.StateError, match=r"Position unknown: .* is at site 'us'"):
        shop.subscriber(["eu/a"])
    assert names(drain(shop.subscriber())) == ["us1"]


def test_separate_uses_of_an_id_continue_while_one_site_is_sealed(shop):
    shop.subscriber(["us/a"]).close()
    other = shop.subscriber(["eu/a"])
    seal(shop, shop.us)
    shop.us.is_sampling = True
    shop.publish("us/a", "eu/a")
    assert (names(drain(shop.subscriber(["us/a"]))), names(drain(other))) == (["us1"], ["eu1"])


def test_a_sealed_site_that_is_cut_off_resumes_its_ids_with_a_warning_and_starts_no_new_one(shop, caplog):
    shop.subscriber(["us/a"]).close()
    seal(shop, shop.us)
    shop.us.is_sampling = True
    shop.publish("us/a")
    shop.kill(shop.eu)
    assert names(drain(shop.subscriber(["us/a"]))) == ["us1"]
    assert "cannot check whether site 'eu' has a later position" in caplog.text

    with pytest.raises(to.StateError, match=r"Position unknown: .*site 'eu' cannot be read"):
        shop.subscriber(["us/a"], id="new")
    assert names(drain(shop.subscriber(["us/a"], id="new", start="earliest"))) == ["us1"]


def test_a_record_from_before_the_seal_of_its_home_is_refused_while_the_other_sites_are_sealed(shop):
    shop.subscriber().close()
    seal(shop, shop.eu)
    with shop.subscriber() as second:
        shop.publish("us/a", "us/a")
        second.ack(second.poll(5))
    seal(shop, shop.us)
    rejoin(shop, shop.eu)
    with pytest.raises(to.StateError, match="Position unknown: sealed site 'us'"):
        shop.subscriber()
    rejoin(shop, shop.us)
    assert names(drain(shop.subscriber())) == ["us2 redelivered"]


def test_a_copy_that_is_newer_than_the_record_at_the_home_counts(shop):
    with shop.subscriber() as first:
        shop.rest(1, first)
        outdated = dict(shop.eu.positions)
        shop.publish("us/a")
        assert names([first.poll(5)]) == ["us1"]
    shop.rest(1)
    shop.eu.positions = outdated  # as when the home moves back to a site that was sealed
    assert names(drain(shop.subscriber())) == ["us1 redelivered"]


def test_a_dropped_topic_keeps_its_events_from_before_a_seal(shop):
    subscriber = shop.subscriber(["eu/a", "us/a", "us/b"])
    shop.eu.is_sampling = False
    shop.publish("us/a", "us/b")
    seal(shop, shop.us)
    shop.rest(2, subscriber)
    resumes_at = shop.now + 5
    shop.meanwhile = lambda: setattr(shop.eu, "is_sampling", shop.now > resumes_at)
    subscriber.subscribe(["eu/a", "us/a"])
    assert names(drain(subscriber, 10)) == ["us1", "us2"]


def test_a_change_that_never_reached_the_home_leaves_no_position_at_the_added_site(shop, monkeypatch):
    first = shop.subscriber(["eu/a"], start_timeout_s=10)
    with monkeypatch.context() as patch, first:
        patch.setattr(Ownership, "submit", lambda *_, **__: Future())  # the home gets no write
        with pytest.raises(to.BrokerUnavailable):
            first.subscribe(["eu/a", "ap/a"])
    with shop.subscriber(["eu/a"]) as second:
        shop.publish("eu/a", "ap/a")
        second.ack(second.poll(5))
    shop.kill(shop.eu)
    shop.admin().seal("eu", shop.eu.time_ms)
    with pytest.raises(to.StateError, match="Position unknown"):
        shop.subscriber(["eu/a", "ap/a"])


def test_a_failed_change_does_not_uncover_the_record_of_a_fenced_first_start(shop, monkeypatch):
    shop.subscriber(["eu/a"], nonce="a").close()
    late_write, shop.eu.positions = shop.eu.positions, {}
    with shop.subscriber(home="us", nonce="b", start_timeout_s=10) as first:
        first.subscribe(["us/a"])
        shop.rest(12, first)
        shop.eu.positions |= late_write
        monkeypatch.setattr(first._source.subscription.ownership, "submit", lambda *_, **__: Future())  # a cut link
        with pytest.raises(to.BrokerUnavailable):
            first.subscribe(["eu/a", "us/a"])
    with shop.subscriber(["us/a"]) as second:
        second.subscribe(["eu/a", "us/a"])
        shop.publish("eu/a")
        assert names(drain(second)) == ["eu1"]


def test_a_site_that_is_writing_cannot_be_sealed_and_a_seal_cannot_change(shop):
    with pytest.raises(to.StateError, match="Site is still writing: the slice log of 'us'"):
        shop.admin().seal("us")
    shop.kill(shop.us)
    with pytest.raises(to.SettingsError, match="Time of the seal unknown"):
        shop.admin().seal("us")
    shop.admin().seal("us", 5)
    with pytest.raises(to.SettingsError, match="Two different seals: 'us' is already sealed at 5"):
        shop.admin().seal("us", 6)
    shop.ap.announce(encode_entry("shop", Seal("us", 1, 6)))
    with pytest.raises(to.Contradiction, match="Two different seals: site 'us'"):
        shop.reader(["a"])


def test_a_file_that_differs_from_the_members_is_refused(shop):
    eu, us, ap = shop.federation.sites
    swapped = replace(shop.federation, sites=(replace(eu, rank=2), replace(us, rank=1), ap))
    with pytest.raises(to.SettingsError, match="Ranks differ: the federation file gives site 'eu' rank 2"):
        shop.reader(["us/a"], federation=swapped)
    with pytest.raises(to.SettingsError, match="Site belongs to another federation"):
        shop.reader(federation=replace(shop.federation, name="other"))
    shop.ap.members.clear()
    with pytest.raises(to.SettingsError, match="Site has not joined: 'ap'"):
        shop.reader(["a"])


def test_a_recreated_domain_is_refused(shop):
    running = shop.reader()
    position, shop.us.log = running.position, "another"
    for attempt in (lambda: running.poll(5), shop.reader, lambda: shop.admin().join(print)):
        with pytest.raises(to.SettingsError, match="Site was recreated: the domain of 'us'"):
            attempt()
    for site in shop.sites.values():
        site.members.clear()
    shop.admin().join(lambda site: None)
    with pytest.raises(to.SettingsError, match="another incarnation of site 'us'"):
        shop.reader(start=position)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        *(({name: "x"}, f"Not available with federation=: {name}") for name in ("domain", "pattern", "control_key")),
        ({"lease_s": 5}, "Not available with federation=: lease_s"),
        ({"standby": True}, "A standby of a federation needs a home"),
        ({"max_wait_ms": 5, "positions": to.SqlitePositions("unused.db")}, "positions= cannot be used with"),
        ({"start": to.Position("d", "log", 1)}, "Position belongs to one domain"),
        ({"start": to.FederationPosition("other", 0, 0, 0, 0, ())}, "Position belongs to another federation"),
        ({"home": "mars"}, "Unknown site"),
        ({"max_wait_ms": 0}, "max_wait_ms = 0 must be at least 1"),
        ({"federation": None, "domain": "d", "max_wait_ms": 5}, "max_wait_ms needs live=True or federation="),
        ({"federation": None}, "Missing argument: domain"),
    ],
)
def test_unsupported_settings_are_refused_by_name(shop, settings, message):
    with pytest.raises(to.SettingsError, match=message):
        shop.subscriber(**settings)


def burst(shop, topics="a" * 60):
    for site, topic in product((shop.eu, shop.us), topics):
        site.publish(topic)
    shop.rest(1)


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("settings", [{}, {"where": "_topic = 'a'"}, {"max_buffered_events": 30}])
def test_whole_slices_give_the_same_deliveries_as_single_events(monkeypatch, live, settings):
    def history():
        # With some seeds, the single events' extra polls fill a limited buffer earlier, and the schedules part.
        shop, seen = Shop(monkeypatch, seed=3), []
        for topics in (["eu/a", "us/a"], ["eu/a", "eu/b", "us/a"], ["eu/b", "us/a"]):
            with shop.subscriber(topics, live=live, nonce=str(len(seen)), **settings) as subscriber:
                burst(shop, "aaaaaaaaaaaab" * 5)
                for most in (17, 100, 100, 13, 100, 100, 13):
                    batch = subscriber.poll_batch(most, 5)
                    seen += [batch.value, batch.site, batch.sequence, batch.position if batch else None]
                    seen += [(event, event.redelivered, str(event.position)) for event in batch]
                    seen.append(str(subscriber._source.stream.merge.exact_position()))
                    if most == 17:
                        subscriber.ack(batch)
                seen.append(replace(subscriber.metrics(), lag_s=0))
        shop.rest(1)
        sent = [decode_receipts(one.value, dict(one.headers)) for one in shop.eu.receipts + shop.us.receipts]
        return seen, [list(zip(r.sequence, r.offset, r.n, r.g, r.redelivered, strict=True)) for r in sent]

    by_slices = history()
    monkeypatch.setattr(Merge, "take_more", lambda _, taken, __: [taken.item])
    assert by_slices == history()


def outcomes(site):
    sent = [decode_receipts(one.value, dict(one.headers)) for one in site.receipts]
    found = {one.index[at]: (one, at) for one in sent for at in range(len(one))}.values()
    return [(OUTCOMES[one.outcome[at]], one.attempts[at], one.errors[one.error[at]]) for one, at in found]


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("has_store", [False, True])
def test_receipts_have_the_outcomes(shop, live, has_store, tmp_path):
    failures = {1: [KeyError], 3: [ValueError] * 2}

    def handle(event, *_):
        if errors := failures.get(event.sequence):
            raise errors.pop()

    store = to.SqlitePositions(tmp_path / "shop.db") if has_store else None
    with shop.subscriber(live=live, positions=store) as subscriber:
        shop.publish("eu/a", "us/a", "eu/a")
        shop.rest(10)
        with pytest.raises(to.HandlerFailed):
            subscriber.run(handle, retry=to.Retry(times=1))
    shop.rest(1)
    assert outcomes(shop.eu) == [("acknowledged", 2, "KeyError"), ("failed", 2, "ValueError")]
    assert outcomes(shop.us) == [("acknowledged", 1, "")]


def test_receipts_wait_for_only_so_many_acknowledgements(shop, monkeypatch):
    monkeypatch.setattr(receipts, "_MAX_HELD", 2)
    subscriber = shop.subscriber()
    shop.publish("eu/a", "eu/a", "eu/a")
    assert len(drain(subscriber)) == 3
    assert outcomes(shop.eu) == [(None, 1, "")]


def test_batches_end_at_a_position_within_a_slice(shop):
    burst(shop)
    events = drain(shop.reader())
    reader = shop.reader(until=events[90].position)
    assert [event for _ in range(20) for event in reader.poll_batch(100, 5)] == events[:91]


def test_a_batch_builds_events_only_on_request(shop, monkeypatch):
    subscriber = shop.subscriber()
    burst(shop, "a" * 200)
    batch = next(each for each in (subscriber.poll_batch(10, 5) for _ in range(40)) if each._columns)
    with monkeypatch.context() as patch:
        patch.setattr(TimedRun, "events", property(lambda _: pytest.fail("an event was built")))
        table, position = batch.split(10)[0].to_arrow(), batch.position
        subscriber.ack(batch)
    stored = pickle.dumps(batch)
    assert b"TimedRun" not in stored
    copy = pickle.loads(stored)
    assert (copy.to_arrow(), copy.position, list(copy)) == (table, position, list(batch))


def test_a_batch_tags_only_the_delivered_part_of_a_slice(shop):
    with shop.subscriber() as first:
        burst(shop)
        assert len(list(islice(first, 30))) == 30
    second = shop.subscriber()
    flags = [event.redelivered for _ in range(20) for event in second.poll_batch(100, 5)]
    assert flags == [True] * 30 + [False] * 90


def test_an_error_within_a_batch_is_raised_after_the_events_already_taken(shop, monkeypatch):
    reader, take = shop.reader(), Merge.take

    def fail(*_):
        raise to.EventsLost("deleted")

    def take_and_break(merge, lane):
        monkeypatch.setattr(merge, "peek", fail)
        return take(merge, lane)

    shop.publish("eu/a", "us/a")
    monkeypatch.setattr(Merge, "take", take_and_break)
    assert names(reader.poll_batch(10, 5)) == ["eu1"]
    with pytest.raises(to.EventsLost, match="deleted"):
        reader.poll_batch(10, 5)


@pytest.mark.parametrize(("backlog", "live", "expected"), [(300, False, 1), (300, True, 0), (1, False, 0)])
def test_a_backlog_with_a_save_for_every_ack_is_reported_once(shop, caplog, monkeypatch, backlog, live, expected):
    monkeypatch.setattr("totalorder.subscriber.monitoring.slow_saves.MIN_SHARE", 0.0)  # only the backlog decides
    with shop.subscriber(live=live) as subscriber:
        for _ in range(300 // backlog):
            for _ in range(backlog):
                shop.eu.publish("a")
            for event in islice(subscriber, backlog):
                subscriber.ack(event)
    warnings = [text for text in caplog.messages if "of federation 'shop' is behind because every ack" in text]
    assert len(warnings) == expected
