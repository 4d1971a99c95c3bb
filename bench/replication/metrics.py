"""The paper's delivery properties and metrics, computed from a trace without any knowledge of the protocol."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from totalorder.bench.replication.workload import FailoverWorkload, Publication


class Delivery(NamedTuple):
    """A subscription-forwarding broker passed a publication on to its matching subscribers."""

    time_ms: float
    publication: Publication
    via_replica: bool


@dataclass
class Trace:
    """What a run recorded. Time 0 is when the replica sends its first requests."""

    deliveries: defaultdict[str, list[Delivery]] = field(default_factory=lambda: defaultdict(list))
    contacted_ms: dict[str, float] = field(default_factory=dict)
    """When each neighbour received the replica's request."""
    replicated_ms: float = 0.0
    """When the replica received the last subscription."""
    exempt: set[Publication] = field(default_factory=set)
    """Publications that were routed to a dead broker. The weak properties do not apply to them."""


@dataclass(frozen=True, kw_only=True)
class Metrics:
    """The result of one run. Per-subscription metrics are means over the subscriptions for which they are defined."""

    complete: bool
    ordered: bool
    lost: float
    """The fraction of the expected deliveries that never happened, exempt publications included."""
    dropped: float
    """The same fraction without the exempt publications."""
    resumption_ms: float | None
    """The publication delivery resumption delay (PDRD)."""
    ordering_degree: float | None
    last_pending_ms: float | None
    """The last message processed time (LMPT)."""
    replication_ms: float
    finished_ms: float


def ordering_degree(sequence: Sequence[int]) -> float:
    """Return the sum of (S - D) f(D) over S squared, where f(D) of the S messages are displaced by D places."""
    size = len(sequence)
    by_rank = sorted(range(size), key=sequence.__getitem__)
    return sum(size - abs(rank - position) for rank, position in enumerate(by_rank)) / size**2


def _mean(weighted: Sequence[tuple[float, int]]) -> float | None:
    total = sum(weight for _, weight in weighted)
    return sum(value * weight for value, weight in weighted) / total if total else None


def evaluate(workload: FailoverWorkload, trace: Trace) -> Metrics:
    """Compare what each subscription received with what was published.

    Complete delivery means that each matching publication arrived exactly once. The paper's Property 1 compares two
    subscribers between two common publications, and would therefore accept the loss of a prefix or a suffix.
    """
    complete = ordered = True
    lost, dropped, resumption, degree, last_pending = (list[tuple[float, int]]() for _ in range(5))
    alike = Counter((each.home, each.attribute, each.above) for each in workload.subscriptions)
    for (home, attribute, above), weight in alike.items():
        expected = [each for each in workload.publications if each.attribute == attribute and each.value > above]
        matching = set(expected)
        received = [each for each in trace.deliveries[home] if each.publication in matching]
        sequence = [each.publication for each in received]
        required = [each for each in expected if each not in trace.exempt]
        complete &= sorted(sequence) == required
        ordered &= sequence == sorted(sequence)
        for shares, wanted in ((lost, expected), (dropped, required)):
            if wanted:
                shares.append((len(set(wanted).difference(sequence)) / len(wanted), weight * len(wanted)))
        if sequence:
            degree.append((ordering_degree([each.sequence for each in sequence]), weight))
        first_ms = next((each.time_ms for each in received if each.via_replica), None)
        if first_ms is not None:
            resumption.append((first_ms - trace.contacted_ms[home], weight))
            pending = [each.time_ms for each in received if each.publication.sequence < workload.scenario.pending]
            if pending:
                last_pending.append((max(0.0, pending[-1] - first_ms), weight))
    return Metrics(
        complete=complete,
        ordered=ordered,
        lost=_mean(lost) or 0.0,
        dropped=_mean(dropped) or 0.0,
        resumption_ms=_mean(resumption),
        ordering_degree=_mean(degree),
        last_pending_ms=_mean(last_pending),
        replication_ms=trace.replicated_ms,
        finished_ms=max((each[-1].time_ms for each in trace.deliveries.values() if each), default=0.0),
    )
