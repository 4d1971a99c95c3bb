"""The rules that keep the regions' ordered topics equal, with simulated sites and topics in memory."""

from contextlib import suppress
from dataclasses import replace
from itertools import count

import pytest
from federations.network import Killed, Network, SimAdmin, SimLinks

import totalorder as to
from totalorder.export import copies, records
from totalorder.export.catch_up import append_from
from totalorder.export.growth import converted_position
from totalorder.export.state import TopicState
from totalorder.kafka.transport import Record
from totalorder.sites import consumer
from totalorder.sites.core.membership import Membership, Seal, encode_entry


class Bank(Network):
    def __init__(self, monkeypatch, seed=1):
        super().__init__(seed=seed)
        self.eu, self.us, self.ap = self.sites.values()
        monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(self, live=live))

    def admin(self):
        return SimAdmin(self.federation, SimLinks(self), timeout_s=5)

    def join(self, **arguments):
        self.admin().join(lambda site: None, **arguments)

    def membership(self):
        found = Membership(self.federation.name, self.federation.ranks)
        found.add(self.eu.members)
        return found

    def publish(self, *sites):
        """Publish events, each in a later slice than the one before."""
        for site in sites:
            self.sites[site].publish("a")
            end = self.now + 1
            while self.now < end:
                self.step()

    def lose_us(self, sealed_ms):
        self.us.is_sampling = self.us.is_reachable = False
        for site in (self.eu, self.ap):
            site.announce(encode_entry(self.federation.name, Seal("us", 1, sealed_ms)))


class Region:
    """An ordered topic in memory: a Copy, the part of OrderedTopic that a catch-up uses, and a simple export."""

    def __init__(self, bank, label, start="earliest"):
        self.bank, self.label, self.position = bank, label, start
        unused = {"partition_by": "key", "where": None, "first_offsets": [0], "checked": [0]}
        self.state = TopicState(id=label, topic_id=label, sequence=0, since=0, origin=None, **unused)
        self.committed, self._open, self.commits_left = {}, [], -1

    @property
    def first(self):
        return min(self.committed, default=self.state.sequence + 1)

    def record(self, sequence):
        return self.committed.get(sequence)

    def records(self, after, through):
        return (self.committed[sequence] for sequence in range(after + 1, through + 1))

    def write_copies(self, found):
        self._open += found

    def commit(self, saved):
        found, self._open = self._open, []
        if self.commits_left == 0:
            raise Killed
        self.commits_left -= 1
        for record in found:
            self.state.sequence += 1
            self.committed[self.state.sequence] = record
        self.position = to.FederationPosition.parse(saved["position"])

    def export(self, seconds=5, **settings):
        """Export until nothing has arrived for a while."""
        arguments = {"federation": self.bank.federation, "start": self.position, "live": True} | settings
        with to.Reader(["a"], **arguments) as reader:
            self.state.origin = self.state.origin or str(reader.position)
            try:
                for item in iter(lambda: reader.poll(seconds), None):
                    self.write_copies([_record_of(item, self.state.sequence + 1)])
                    self.commit({"position": str(item.position)})
            finally:
                self.commit({"position": str(reader._source.stream.merge.exact_position())})

    def catch_up(self, peer):
        copies.check_within_seals(peer, self.bank.membership())
        copies.check_continues(self, peer)
        append_from(peer, self, {})

    def names(self):
        found = self.committed.values()
        return [f"{dict(one.headers)[records.SITE].decode()}{int(one.value)}" if one.value else "lost" for one in found]


def _record_of(item, sequence):
    if isinstance(item, to.Lost):
        return Record("ordered", 0, sequence, None, None, records.marker_headers(item, sequence), 1)
    headers = tuple((name, value.encode()) for name, value in records.headers_of(item, sequence))
    return Record("ordered", 0, sequence, item.key, item.value, headers, 1)


@pytest.fixture
def bank(monkeypatch):
    return Bank(monkeypatch)


def lagging_survivor(bank):
    """Return the regions eu and ap, of which only eu has exported the last events of us."""
    bank.join()
    eu, ap = Region(bank, "eu"), Region(bank, "ap")
    bank.publish("us", "eu")
    ap.export()
    bank.publish("us", "ap", "us")
    eu.export()
    return eu, ap


def read_through(region, site):
    return next(cursor.through_ms for cursor in region.position.cursors if cursor.site == site)


# --- growth -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("applied", [0, 2, 3])
def test_a_converted_position_continues_with_exactly_the_events_that_the_database_lacks(bank, applied):
    bank.publish("eu", "us", "eu", "eu")
    bank.join(sealed=True)
    start = converted_position(to.Position("d-eu", "log-eu", applied), "eu", bank.sites, bank.membership())
    early, late = Region(bank, "early", start), Region(bank, "late", start)
    early.export()

    for site in ("us", "ap"):
        bank.admin().rejoin(site)
    bank.publish("ap")
    for region in (early, late):
        region.export(20)
        assert region.names() == [*["eu1", "eu2", "eu3"][applied:], "us1", "ap1"]


@pytest.mark.parametrize("is_rejoined", [False, True])
def test_a_position_converts_only_while_no_other_site_has_counted(bank, is_rejoined):
    bank.join(sealed=is_rejoined)
    if is_rejoined:
        bank.admin().rejoin("us")
    with pytest.raises(to.SettingsError, match=r"Position belongs to one domain.*--catch-up-from"):
        converted_position(to.Position("d-eu", "log-eu", 1), "eu", bank.sites, bank.membership())


# --- catching up ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(4))
def test_a_survivor_copies_a_lost_regions_last_events_exactly_once(monkeypatch, seed):
    monkeypatch.setattr(copies, "_BATCH_RECORDS", 1 + seed % 2)
    bank = Bank(monkeypatch, seed)
    eu, ap = lagging_survivor(bank)
    bank.lose_us(read_through(eu, "us"))
    with pytest.raises(to.EventsLost):
        ap.export(100)

    for attempt in count():
        ap.commits_left = min(attempt, 1)
        with suppress(Killed):
            ap.catch_up(eu)
            break
        assert ap.position >= copies.position_of(ap.record(ap.state.sequence))
    assert attempt > 1
    assert copies.unreached_seals(ap.position, bank.membership()) == []

    ap.commits_left = -1
    bank.publish("eu", "ap")
    for region in (eu, ap):
        region.export()
        assert region.names() == ["us1", "eu1", "us2", "ap1", "us3", "eu2", "ap2"]
    assert copies.compare(ap, eu).equal == range(1, 8)


def test_an_export_can_resume_after_any_transaction_of_a_catch_up(bank, monkeypatch):
    monkeypatch.setattr(copies, "_BATCH_RECORDS", 1)
    eu, ap = lagging_survivor(bank)
    ap.commits_left = 1
    with pytest.raises(Killed):
        ap.catch_up(eu)
    ap.commits_left = -1
    ap.export()
    assert ap.names() == eu.names()


def test_only_the_longest_topic_skips_a_loss_and_the_others_copy_its_marker(bank):
    eu, ap = lagging_survivor(bank)
    bank.lose_us(read_through(eu, "us") + 2_000)

    def is_further(peer, own):
        return copies.is_further(peer, own.state.sequence, ("us", read_through(own, "us") + 1))

    assert (is_further(eu, ap), is_further(ap, eu)) == (True, False)
    ap.catch_up(eu)
    assert copies.unreached_seals(ap.position, bank.membership()) == ["us"]
    assert (is_further(eu, ap), is_further(ap, eu)) == (False, False)

    eu.export(100, on_lost="skip")
    assert is_further(eu, ap)
    ap.catch_up(eu)
    bank.publish("ap")
    for region in (eu, ap):
        region.export()
        assert region.names()[4:] == ["us3", "lost", "ap2"]
    assert copies.compare(ap, eu).markers == 1


def test_of_two_equal_topics_the_one_that_has_read_more_empty_slices_is_further(bank):
    eu, ap = lagging_survivor(bank)
    ap.export()
    eu.export()
    assert eu.names() == ap.names()
    assert copies.is_further(eu, ap.state.sequence, ("us", read_through(ap, "us") + 1))
    assert not copies.is_further(ap, eu.state.sequence, ("us", read_through(eu, "us") + 1))
    assert not copies.is_further(eu, ap.state.sequence, None)


def test_a_region_that_exported_beyond_its_seal_stops_and_is_no_peer(bank):
    eu, us = lagging_survivor(bank)
    sealed_ms = read_through(eu, "us")
    bank.publish("us")
    us.export()
    bank.lose_us(sealed_ms)
    with pytest.raises(to.Contradiction, match="Peer has left the order"):
        eu.catch_up(us)
    with pytest.raises(to.Contradiction, match=r"^Delivered beyond a seal"):
        us.export()

    bank.publish("eu")
    eu.export()
    for refused in (us.catch_up, lambda peer: copies.compare(us, peer)):
        with pytest.raises(to.Contradiction, match=r"record 6 is us/a\[0\]@4 in ap, but eu/a\[0\]@2 in eu.*Rebuild"):
            refused(eu)


def test_a_catch_up_needs_a_peer_that_is_ahead_and_has_the_next_record(bank):
    eu, ap = lagging_survivor(bank)
    with pytest.raises(to.StateError, match="Peer is behind: eu ends at record 5, and ap at 2"):
        eu.catch_up(ap)
    del eu.committed[1], eu.committed[2]
    with pytest.raises(to.StateError, match="Cannot compare the regions"):
        ap.catch_up(eu)
    del eu.committed[3]
    with pytest.raises(to.EventsLost, match="eu no longer has record 3"):
        ap.catch_up(eu)


def test_topics_without_records_must_have_the_same_start(bank):
    bank.join()
    same, eu = Region(bank, "same"), Region(bank, "eu")
    same.export()
    bank.publish("us")
    later = Region(bank, "later", "now")
    later.export()
    bank.publish("eu")
    eu.export()

    with pytest.raises(to.Contradiction, match="which later has passed without exporting it"):
        later.catch_up(eu)
    later.export()
    with pytest.raises(to.StateError, match="Cannot compare the regions"):
        same.catch_up(later)
    same.catch_up(eu)
    assert same.names() == ["us1", "eu1"]


# --- comparing --------------------------------------------------------------------------------------------------------


def test_a_comparison_says_what_it_has_not_covered(bank):
    eu, ap = lagging_survivor(bank)
    del eu.committed[1]
    found = copies.compare(ap, eu)
    assert (found.earlier, found.equal, found.only_there) == (range(1, 2), range(2, 3), range(3, 6))
    assert copies.compare(eu, ap) == replace(found, only_here=found.only_there, only_there=found.only_here)
    del eu.committed[2]
    with pytest.raises(to.StateError, match="Nothing was verified: ap has records 1 to 2, and eu has records 3 to 5"):
        copies.compare(ap, eu)


@pytest.mark.parametrize("field", ["key", "value", "headers"])
def test_a_comparison_finds_other_content(bank, field):
    eu, ap = lagging_survivor(bank)
    record = ap.committed[1]
    ap.committed[1] = record._replace(**{field: (("a", b"b"), *record.headers) if field == "headers" else b"9"})
    with pytest.raises(to.Contradiction, match=r"record 1 is .* in ap, but has other content in eu"):
        copies.compare(ap, eu)
