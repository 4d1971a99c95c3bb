"""Who loses a dispute."""

import pytest
from hypothesis import given, strategies as st

from totalorder.service.history.disputes import MAX_DISPUTES, Disputes
from totalorder.service.history.records import Dispute, Proposal, Vote


def dispute(event=1, trusted=(0, ""), **votes):
    return Dispute(event=event, label="", votes=votes, trusted=trusted)


def losers(disputes, **proposals):
    known = Disputes((), ())
    for each in disputes:
        known.merge(each)
    return "".join(sorted(known.losers(proposals)))


EARLY, LATE = Vote(1, 10), Vote(2, 20)


@pytest.mark.parametrize(
    ("disputes", "proposals", "expected"),
    [
        ([dispute(a=EARLY, b=LATE)], {}, "b"),
        ([dispute(a=EARLY, b=LATE, c=LATE)], {}, "a"),
        ([dispute(a=LATE)], {"b": Proposal(1, EARLY)}, ""),
        ([dispute(a=EARLY)], {"b": Proposal(1, LATE), "c": Proposal(1, LATE)}, "a"),
        ([dispute(a=EARLY)], {"b": Proposal(1, LATE), "c": Proposal(1, LATE, is_void=True)}, ""),
        ([dispute(a=EARLY, trusted=(1, "b"))], {"b": Proposal(1, LATE, is_void=True)}, "a"),
        ([dispute(a=EARLY, b=EARLY, c=LATE, trusted=(2, "c")), dispute(trusted=(1, "a"))], {}, "ab"),
        ([dispute(2, b=Vote(3, 30), a=Vote(4, 40)), dispute(a=EARLY, b=LATE)], {}, "b"),
    ],
)
def test_the_losers(disputes, proposals, expected):
    assert losers(disputes, **proposals) == expected


def test_a_loss_outlasts_its_dispute():
    later = [dispute(event, a=Vote(1, event)) for event in range(2, MAX_DISPUTES + 2)]
    assert losers([dispute(a=EARLY, b=LATE), *later]) == "b"


_VOTES = st.dictionaries(st.sampled_from("abcd"), st.builds(Vote, st.integers(0, 2), st.integers(0, 3)), min_size=1)


@given(st.lists(st.builds(lambda event, votes: dispute(event, **votes), st.integers(1, 3), _VOTES), min_size=1))
def test_the_order_of_the_records_does_not_matter_and_a_replica_is_left(disputes):
    assert losers(disputes) == losers(reversed(disputes))
    assert {name for each in disputes for name in each.votes} - set(losers(disputes))
