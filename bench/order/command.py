"""`totalorder bench order`: how often an event is ordered before the event that caused it.

Pairs of a parent and a child event go through the real job. The child is published some time after the parent was
acknowledged or delivered, by a producer with a correct or a wrong clock. The stamps show which was ordered first.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product

from totalorder.bench.harness.batches import BatchTimes
from totalorder.bench.harness.cluster import Cluster
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.load import fill
from totalorder.bench.harness.outcome import Outcome, Request, Size, progress, write_page
from totalorder.bench.harness.stamps import read_stamps
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.harness.worker import Task
from totalorder.bench.order.load import (
    CLOCKS_MS,
    Case,
    Pair,
    are_children_first,
    publish_after_reading,
    publish_pairs,
)
from totalorder.bench.order.page import Judged, Variant, page, summary, tables

GAPS_MS = (0, 1, 3, 5, 10, 20)
TOPIC_ORDER = "topic_order"
"""The setting that orders topics when timestamps are equal."""
_CHECK_S = 0.2
_TIMEOUT_S = 120.0
_READING_S = 1.0
_FIRST = (None, None)
"""The keys of the initial events, one per topic."""


@dataclass(frozen=True, kw_only=True)
class OrderPlan:
    """The size of a run: `pairs` pairs per case at `rate` pairs per second, after an unmeasured warm-up."""

    partitions: tuple[int, ...]
    pairs: int
    rate: int
    warm_up_s: float

    def variants(self) -> list[Variant]:
        """Returns the variants to run."""
        return [
            Variant(kind=kind, partitions=partitions)
            for partitions in self.partitions
            for kind in ("plain", "log-append", TOPIC_ORDER)
        ]


PLANS = {
    Size.SMOKE: OrderPlan(partitions=(2,), pairs=1, rate=50, warm_up_s=0.5),
    Size.QUICK: OrderPlan(partitions=(2, 64, 256), pairs=36, rate=250, warm_up_s=8),
    Size.FULL: OrderPlan(partitions=(2, 64, 256), pairs=1_000, rate=250, warm_up_s=20),
}


def cases_of(variant: Variant, *, read: bool) -> list[Case]:
    """Returns the cases to measure for a variant.

    With broker timestamps the producer's clock does not matter, so only the worst clock is used. With `topic_order`,
    the parent's topic always sorts last by name, which shows that the setting overrides the names.
    """
    gaps: Sequence[int | None] = (None,) if read else GAPS_MS
    clocks = list(CLOCKS_MS)[-1:] if variant.kind == "log-append" else list(CLOCKS_MS)
    names = (False,) if variant.kind == TOPIC_ORDER else (True, False)
    return [
        Case(gap_ms=gap, clock=clock, parent_named_first=first) for gap, clock, first in product(gaps, clocks, names)
    ]


def drawn(cases: Sequence[Case], count: int) -> list[Case]:
    """Returns `count` cases in equal shares, grouped by clock and topic name order and shuffled within each group.

    Clocks must not be mixed. A partition's time is the maximum of its records' timestamps, so a child with a correct
    clock would hide the wrong clocks of later ones.
    """
    found = [cases[number % len(cases)] for number in range(count)]
    random.Random(1).shuffle(found)
    return sorted(found, key=lambda case: (case.clock, case.parent_named_first))


def run(request: Request) -> Outcome:
    """Runs each variant in its own domain. The outcome writes a page and data to `request.out`."""
    plan = PLANS[request.size]
    variants, found = plan.variants(), {}
    progress("Starting a broker and Spark")
    with Cluster(variants[0].topics, partitions=variants[0].each) as cluster:
        for variant in variants[1:]:
            create_topics(cluster.servers, variant.topics, variant.each, **variant.configs)
        for variant in variants:
            found[variant] = _VariantTrial(cluster, plan, variant).judged()
    data = summary(plan.pairs, found)
    write = partial(write_page, request.out, "order", data, page(data))
    return Outcome(data=data, tables=tables(data), write=write)


class _VariantTrial:
    """Runs one variant with its own domain, job and publishers."""

    def __init__(self, cluster: Cluster, plan: OrderPlan, variant: Variant) -> None:
        self._cluster, self._plan, self._variant = cluster, plan, variant
        more = {TOPIC_ORDER: variant.topics[::-1]} if variant.kind == TOPIC_ORDER else {}
        self._settings = cluster.settings(f"order-{variant.name}", topics=variant.topics, **more)

    def judged(self) -> list[Judged]:
        """Returns every pair after the warm-up, with whether its child was ordered first."""
        plan, name = self._plan, self._variant.name
        self._cluster.subscribe(self._settings, [self._variant.topics])
        fill(self._cluster.servers, self._variant.topics, _FIRST)
        with self._cluster.sequencing(self._settings) as query:
            times = BatchTimes(query)
            live = cases_of(self._variant, read=False)
            progress(f"{name}: warming up")
            warm = self._published(times, drawn(live, round(plan.rate * plan.warm_up_s)), read=False)
            progress(f"{name}: {len(live)} cases, {plan.pairs} pairs each, child sent after the acknowledgement")
            pairs = self._published(times, drawn(live, plan.pairs * len(live)), read=False)
            read = cases_of(self._variant, read=True)
            progress(f"{name}: {len(read)} cases, {plan.pairs} pairs each, child sent after the delivery")
            pairs += self._published(times, drawn(read, plan.pairs * len(read)), read=True)
            progress(f"{name}: the same with a live subscriber")
            read = [replace(case, is_live=True) for case in read]
            pairs += self._published(times, drawn(read, plan.pairs * len(read)), read=True)
            count, stamps = len(_FIRST) + 2 * (len(warm) + len(pairs)), partial(read_stamps, self._settings)
            wait_until(lambda: len(stamps().g) >= count, "Stamping", _TIMEOUT_S, check=times.check, every_s=_READING_S)
        first = are_children_first(pairs, stamps())
        progress(f"{name}: {sum(first)} of {len(pairs)} children were ordered before their parents")
        return [
            Judged(pair.case, pair.gap_s, pair.acknowledged_s, is_first)
            for pair, is_first in zip(pairs, first, strict=True)
        ]

    def _published(self, times: BatchTimes, cases: Sequence[Case], *, read: bool) -> list[Pair]:
        variant, settings, rate = self._variant, self._settings, self._plan.rate
        arguments = (self._cluster.servers, variant.topics, variant.each, cases, rate)
        work = Task(publish_after_reading, *arguments, settings.domain) if read else Task(publish_pairs, *arguments)
        timeout_s = 2 * len(cases) / rate + 2 * _TIMEOUT_S
        with work as publisher:
            pairs: list[Pair] = publisher.receive("Publishing pairs", timeout_s, check=times.check, every_s=_CHECK_S)
        return pairs
