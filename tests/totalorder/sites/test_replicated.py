"""Which records of a region's ordered topic survive the loss of any one region."""

import pytest

from totalorder.sites.core.membership import Membership, Rejoin, Seal
from totalorder.sites.core.position import Cursor, FederationPosition
from totalorder.sites.core.replicated import ReplicatedEnd, is_replicated


def at(seals=(), **sites):
    """Return a position. A site has the time of its last event and whole slice, or a pair of these."""
    pairs = {site: times if isinstance(times, tuple) else (times, times) for site, times in sites.items()}
    cursors = [Cursor(site, "abcdef", 0, through, last, int(site in seals)) for site, (last, through) in pairs.items()]
    return FederationPosition("bank", 0, 0, 0, 0, tuple(cursors))


def members(*entries):
    membership = Membership("bank", {})
    for entry in entries:
        membership.add_entry(entry)
    return membership


@pytest.mark.parametrize(
    ("own", "peers", "entries", "expected"),
    [
        pytest.param(at(us=5, eu=9), [at(us=5, eu=0)], [], True, id="the peer has the home's events"),
        pytest.param(at(us=5, eu=0), [at(us=4, eu=9)], [], False, id="it lacks one"),
        pytest.param(at(us=5), [at(us=(5, 4))], [], False, id="it has a part of the slice"),
        pytest.param(at(us=5), [at(eu=9)], [], False, id="it does not read the home"),
        pytest.param(at(us=5), [None], [], False, id="it is unknown"),
        pytest.param(at(us=0, eu=9), [None], [], True, id="all events are from another region"),
        pytest.param(at(us=5), [None, at(us=4), at(us=6)], [], True, id="one peer is enough"),
        pytest.param(at(us=5, eu=3), [], [Seal("eu", 1, 3)], True, id="all others are sealed"),
        pytest.param(at(us=5, eu=4), [], [Seal("eu", 1, 3)], False, id="it has passed their seal"),
        pytest.param(at(us=5, ap=3), [at(us=5, ap=2)], [Seal("ap", 1, 3)], False, id="the only copy of a sealed site"),
        pytest.param(at(us=5, ap=3), [at(us=5, ap=3)], [Seal("ap", 1, 3)], True, id="two copies of a sealed site"),
        pytest.param(at(us=5, ap=3), [at(us=5)], [Seal("ap", 1, 3)], False, id="the peer lacks a sealed site"),
        pytest.param(at(us=5, ap=3), [at(us=5)], [Seal("ap", 1, 3, final=True)], True, id="that site has left"),
        pytest.param(at(us=5), [at(["us"], us=9)], [], False, id="the peer knows of a seal and rejoin"),
        pytest.param(at(us=5), [at(["us"], us=9)], [Seal("us", 1, 4), Rejoin("us", 1, 8)], False, id="postponed there"),
        pytest.param(
            at(["us"], us=5), [at(["us"], us=9)], [Seal("us", 1, 4), Rejoin("us", 1, 8)], True, id="postponed in both"
        ),
        pytest.param(at(us=5, ap=3), [at(us=5, ap=4)], [Seal("ap", 1, 3)], False, id="the peer has passed a seal"),
    ],
)
def test_a_record_is_replicated_if_no_seal_can_undo_it(own, peers, entries, expected):
    assert is_replicated(own, "us", peers, members(*entries)) == expected


def test_the_end_follows_the_peer_through_the_commits_and_never_goes_back():
    replicated = ReplicatedEnd("us", members())
    for end, time_ms in ((10, 1), (10, 1), (20, 2), (30, 3)):
        replicated.note_commit(end, at(us=time_ms))

    ends = []
    for peers in ([None], [at(us=2)], [None], []):
        replicated.advance(peers)
        ends.append(replicated.end)
    assert ends == [0, 20, 20, 30]


def test_a_commit_beyond_a_seal_never_counts_and_does_not_block_later_ones():
    replicated = ReplicatedEnd("us", members(Seal("eu", 1, 4), Rejoin("eu", 1, 8)))
    replicated.note_commit(10, at(eu=5))
    replicated.advance([])
    assert replicated.end == 0

    replicated.note_commit(20, at(["eu"], eu=9))
    replicated.advance([])
    assert replicated.end == 20
