"""Decides which replicas are wrong, from their votes on the events at which their sums differ.

The sum with the most votes stands. In a tie, a committed sum beats a proposed one, and then the earlier beats the
later. Disputes are decided in the order in which they began, and a loser has no vote in later ones. So all replicas
that know the same votes find the same losers, and at least one replica has not lost.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from totalorder.service.history.records import Dispute, Proposal, Vote

MAX_DISPUTES = 20
"""The losers of older ones are final."""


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
        known = self.by_event.get(dispute.event)
        votes = {} if known is None else dict(known.votes)
        for replica, vote in dispute.votes.items():
            votes[replica] = min(vote, votes.get(replica, vote))
        label = (known and known.label) or dispute.label

        self.by_event[dispute.event] = Dispute(event=dispute.event, label=label, votes=votes)
        if len(self.by_event) > MAX_DISPUTES:
            oldest = self._in_order()[0]
            self.excluded |= _losers(oldest, {}, self.excluded).keys()
            del self.by_event[oldest.event]
        return known != self.by_event.get(dispute.event, known)

    def losers(self, proposals: Mapping[str, Proposal]) -> dict[str, Loss]:
        """Return the replicas that have committed a sum which does not stand."""
        losers = dict.fromkeys(self.excluded, Loss())
        for dispute in self._in_order():
            proposed = {replica: each.vote for replica, each in proposals.items() if each.event == dispute.event}
            losers |= _losers(dispute, proposed, losers)
        return losers

    def trust(self, replica: str, proposal: Proposal | None) -> None:
        """Let a replica win all its disputes."""
        for dispute in self.by_event.values():
            proposed = proposal.vote if proposal is not None and proposal.event == dispute.event else None
            if (own := dispute.votes.get(replica, proposed)) is not None:
                self.excluded |= {other for other, vote in dispute.votes.items() if vote.sum != own.sum}
        self.excluded.discard(replica)

    def forget(self, replicas: Iterable[str]) -> None:
        """Remove the votes of replicas that have followed another order."""
        gone = set(replicas)
        for event, dispute in list(self.by_event.items()):
            votes = {replica: vote for replica, vote in dispute.votes.items() if replica not in gone}
            self.by_event[event] = dispute.model_copy(update={"votes": votes})
            if not votes:
                del self.by_event[event]

    def _in_order(self) -> list[Dispute]:
        def began(dispute: Dispute) -> tuple[int, int]:
            return min((vote.at_ms for vote in dispute.votes.values()), default=0), dispute.event

        return sorted(self.by_event.values(), key=began)


def _losers(dispute: Dispute, proposed: Mapping[str, Vote], earlier: Iterable[str]) -> dict[str, Loss]:
    votes = {**proposed, **dispute.votes}
    sides: defaultdict[int, list[str]] = defaultdict(list)
    for replica in sorted(votes.keys() - set(earlier)):
        sides[votes[replica].sum].append(replica)

    def strength(side: list[str]) -> tuple[int, bool, int, str]:
        is_committed = any(replica in dispute.votes for replica in side)
        return len(side), is_committed, -min(votes[replica].at_ms for replica in side), side[0]

    winners = max(sides.values(), key=strength, default=[])
    loss = Loss(dispute.label, tuple(winners))
    return {replica: loss for side in sides.values() if side != winners for replica in side if replica in dispute.votes}
