"""A restart opens its streams while it takes over the id, on simulated sites."""

import pytest
from federations.network import SimLinks
from federations.operated import Operated

import totalorder as to
from totalorder.sites.session.ownership import Ownership


def note_calls(monkeypatch, owner, name, calls):
    method = getattr(owner, name)

    def noted(*arguments, **options):
        calls.append(name)
        return method(*arguments, **options)

    monkeypatch.setattr(owner, name, noted)


@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize("fixed", [False, True])
def test_a_restart_opens_each_stream_once_and_before_its_claim(monkeypatch, tmp_path, fixed, has_store):
    sites, calls = Operated(), []

    def start():
        store = to.SqlitePositions(tmp_path / "bank.db") if has_store else None
        return sites.service("s", fixed=fixed, home="us", positions=store)

    first = start()
    sites.rest(3)
    first.stop()
    sites.publish(sites.ap)

    note_calls(monkeypatch, SimLinks, "follow", calls)
    note_calls(monkeypatch, Ownership, "_claim", calls)
    second = start()
    sites.rest(3)
    assert (second.got, calls) == ([("ap", 1)], ["follow", "follow", "follow", "_claim"])


def test_streams_from_another_position_are_closed_unread(monkeypatch):
    sites = Operated()
    first = sites.service("s", topics=["eu/a", "us/a"], home="us")
    sites.publish(sites.eu)
    sites.rest(6)
    early = dict(sites.us.positions)
    sites.publish(sites.eu, sites.us)
    sites.rest(6)
    first.stop()
    sites.publish(sites.us, sites.eu)

    # The guess sees an older record, as if the predecessor had saved again before the claim.
    newest, claim = dict(sites.us.positions), Ownership._claim
    sites.us.positions = early

    def claim_later(*arguments, **options):
        sites.us.positions = newest
        return claim(*arguments, **options)

    monkeypatch.setattr(Ownership, "_claim", claim_later)
    second = sites.service("s", topics=["eu/a", "us/a"], home="us")
    guessed = list(second.links.followers)
    sites.rest(3)
    assert second.got == [("us", 2), ("eu", 3)]
    assert [follower.is_closed for follower in guessed] == [True, True]


def test_a_restart_needs_no_guess_from_a_home_that_is_lost():
    sites = Operated()
    first = sites.service("s", home="us")
    sites.rest(6)
    sites.us.is_sampling = False
    sites.admin().seal("us")
    sites.rest(6)
    first.stop()
    sites.destroy(sites.us)

    second = sites.service("s", home="us", start_timeout_s=10)
    sites.publish(sites.eu)
    sites.rest(6)
    assert (second.got, second.error) == ([("eu", 1)], None)
