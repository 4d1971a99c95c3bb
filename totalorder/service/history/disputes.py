"""Decides which replicas are wrong, from their votes on the events at which their sums differ.

The sum of a trusted replica stands, or else the one with the most votes. In a tie, a committed sum beats a proposed
one, and then the earlier beats the later. Disputes are decided in the order in which they began, and a loser has no
vote in later ones. So all replicas that know the same votes find the same losers, and at least one has not lost.

A sum that a replica has from a backup confirms nothing, so it counts only if no replica has computed it too.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from totalorder.service.history.records import Dispute, Proposal, Vote

MAX_DISPUTES = 20
"""The losers of older ones are final."""
COPIED_MS = -1
"""The time of a sum from a backup. It is the lowest, so a merge prefers it to that sum's time after a restart."""


class Loss(NamedTuple):
    """The event at which a replica has lost, and against whom. Both are empty if its loss is final."""

    label: str = ""
    winners: tuple[str, ...] = ()


class Disputes:
    """The known disputes.

    Attributes:
        by_event: The disputes, by the key of their event.
        excluded: The replicas whose loss is final.
    """

    def __init__(self, disputes: Iterable[Dispute], excluded: Iterable[str]) -> None:
        self.by_event = {dispute.event: dispute for dispute in disputes}
        self.excluded = set(excluded)

    def merge(self, dispute: Dispute) -> bool:
        """Add a dispute or its votes. Returns whether anything was new."""
        known = self.by_event.get(dispute.event, dispute)
        votes = dict(known.votes)
        for replica, vote in dispute.votes.items():
            votes[replica] = min(vote, votes.get(replica, vote))
        trusted = max(known.trusted, dispute.trusted)
        merged = Dispute(event=dispute.event, label=known.label or dispute.label, votes=votes, trusted=trusted)

        is_new = merged != self.by_event.get(dispute.event)
        self.by_event[dispute.event] = merged
        if len(self.by_event) > MAX_DISPUTES:
            oldest = next(iter(self.by_event.values()))
            self.excluded |= self.losers({}).keys() & oldest.votes.keys()
            del self.by_event[oldest.event]
        return is_new

    def separates(self, first: str, second: str) -> bool:
        """Return whether two replicas have committed different sums in a dispute, so that another would add nothing."""
        votes = (dispute.votes for dispute in self.by_event.values())
        return any(first in each and second in each and each[first].sum != each[second].sum for each in votes)

    def losers(self, proposals: Mapping[str, Proposal], earlier: Iterable[str] = ()) -> dict[str, Loss]:
        """Return the replicas that have committed a sum which does not stand, and those that have lost `earlier`."""
        losers = dict.fromkeys([*self.excluded, *earlier], Loss())
        for dispute in self._in_order():
            proposed = {
                replica: each.vote
                for replica, each in proposals.items()
                if each.event == dispute.event and (not each.is_void or replica == dispute.trusted[1])
            }
            losers |= _losers(dispute, proposed, losers)
        return losers

    def forget(self, replicas: Iterable[str]) -> None:
        """Remove the votes of replicas that have followed another order."""
        gone = set(replicas)
        for event, dispute in list(self.by_event.items()):
            votes = {replica: vote for replica, vote in dispute.votes.items() if replica not in gone}
            self.by_event[event] = dispute.model_copy(update={"votes": votes})
            if not votes:
                del self.by_event[event]

    def _in_order(self) -> list[Dispute]:
        def began(dispute: Dispute) -> tuple[float, int]:
            return min(map(_computed_ms, dispute.votes.values()), default=0), dispute.event

        return sorted(self.by_event.values(), key=began)


def _computed_ms(vote: Vote) -> float:
    return math.inf if vote.at_ms == COPIED_MS else vote.at_ms


def _losers(dispute: Dispute, proposed: Mapping[str, Vote], earlier: Iterable[str]) -> dict[str, Loss]:
    votes = {**proposed, **dispute.votes}
    sides: defaultdict[int, list[str]] = defaultdict(list)
    for replica in sorted(votes.keys() - set(earlier)):
        sides[votes[replica].sum].append(replica)

    def strength(side: list[str]) -> tuple[bool, int, bool, float, str]:
        is_committed = any(replica in dispute.votes for replica in side)
        count = max(sum(votes[replica].at_ms != COPIED_MS for replica in side), 1)
        first_ms = min(_computed_ms(votes[replica]) for replica in side)
        return dispute.trusted[1] in side, count, is_committed, -first_ms, side[0]

    winners = max(sides.values(), key=strength, default=[])
    loss = Loss(dispute.label, tuple(winners))
    return {replica: loss for side in sides.values() if side != winners for replica in side if replica in dispute.votes}
