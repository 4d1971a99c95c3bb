"""`totalorder bench partitions`: compares the job with the baselines as the number of event partitions grows.

They run in alternating trials in one Spark session, on the same topics. A query that falls behind gets a limited time
to catch up. If it does not, the benchmark reports that and skips its higher rates.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from pyspark.sql.streaming.query import StreamingQuery

from totalorder.bench.harness.batches import BatchTimes
from totalorder.bench.harness.cluster import Cluster, copies_of
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.latency import Receiver, delays_of
from totalorder.bench.harness.outcome import Outcome, Request, Size, progress, write_page
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.job.command import KINDS
from totalorder.bench.partitions.memory import memory_of
from totalorder.bench.partitions.page import Phase, QueryResult, page, summary, tables
from totalorder.errors import Error

MAX_IN_TOPIC = 64


@dataclass(frozen=True, kw_only=True)
class Layout:
    """A set of event topics with `each` partitions per topic and `partitions` in total.

    Events go to `written` partitions of the first topic, or to all partitions if `written` is 0.
    """

    partitions: int
    topics: tuple[str, ...]
    each: int
    written: int

    @classmethod
    def of(cls, partitions: int, written: int = 0) -> "Layout":
        """Spreads the partitions over the fewest topics of equal size, with at most 64 partitions each."""
        count = next(
            count
            for count in range(1, partitions + 1)
            if partitions % count == 0 and partitions // count <= MAX_IN_TOPIC
        )
        prefix = f"of-{partitions}-{written}" if written else f"of-{partitions}"
        topics = tuple(f"{prefix}-{number}" for number in range(count))
        return cls(partitions=partitions, topics=topics, each=partitions // count, written=written)

    @property
    def name(self) -> str:
        """The label used in the output."""
        part = f" ({self.written} written to)" if self.written else ""
        return f"{self.partitions:,}{part}"

    @property
    def load(self) -> tuple[tuple[str, ...], int]:
        """The topics that receive events, and the number of partitions used in each."""
        return (self.topics[:1], self.written) if self.written else (self.topics, self.each)


@dataclass(frozen=True, kw_only=True)
class PartitionsPlan:
    """The size of a run.

    Each kind of query first runs an unmeasured trial of `warm_up_s` on the first of `partitions`. A trial publishes for
    `settle_s` at the first of `rates` (events per second), then for `phase_s` at each rate. After each phase, all
    events must arrive within `patience_s`. Finally, the last of `partitions` is repeated with events on only `written`
    of them, which shows the cost of idle partitions.
    """

    partitions: tuple[int, ...]
    written: int
    rates: tuple[int, ...]
    warm_up_s: float
    settle_s: float
    phase_s: float
    patience_s: float

    @property
    def layouts(self) -> list[Layout]:
        """The layouts in the order in which they are measured."""
        return [*map(Layout.of, self.partitions), Layout.of(self.partitions[-1], self.written)]


PLANS = {
    Size.SMOKE: PartitionsPlan(
        partitions=(16,), written=2, rates=(200,), warm_up_s=0.5, settle_s=0.5, phase_s=1, patience_s=10
    ),
    Size.QUICK: PartitionsPlan(
        partitions=(4, 256), written=4, rates=(200, 3_000), warm_up_s=15, settle_s=5, phase_s=8, patience_s=15
    ),
    Size.FULL: PartitionsPlan(
        partitions=(4, 64, 256, 1_000),
        written=4,
        rates=(200, 3_000, 10_000),
        warm_up_s=90,
        settle_s=15,
        phase_s=30,
        patience_s=30,
    ),
}


def run(request: Request) -> Outcome:
    """Measures all layouts, smallest first. The outcome writes a page and data to `request.out`."""
    plan = PLANS[request.size]
    layouts = plan.layouts
    found = {layout.name: {kind: QueryResult() for kind in KINDS} for layout in layouts}
    progress("Starting a broker and Spark")
    with Cluster(layouts[0].topics, partitions=layouts[0].each) as cluster, JavaProducer(cluster.servers) as producer:
        for layout in layouts[1:]:
            create_topics(cluster.servers, [*layout.topics, *copies_of(layout.topics)], layout.each)
        for kind in KINDS:
            progress(f"Warming up, {KINDS[kind]}: {plan.warm_up_s:g} s at {plan.rates[0]} events/s")
            _LayoutTrial(cluster, producer, plan, layouts[0], kind).warm_up()
        for layout in layouts:
            topics, each = layout.load
            producer.prime(topics, each)
            producer.prime(copies_of(topics), layout.each)
            for kind in KINDS:
                _LayoutTrial(cluster, producer, plan, layout, kind).run(found[layout.name][kind])
    data = summary(plan.rates, found)
    write = partial(write_page, request.out, "partitions", data, page(data))
    return Outcome(data=data, tables=tables(data), write=write)


class _LayoutTrial:
    """One trial of one query on one layout, with one receiver for all rates."""

    def __init__(
        self, cluster: Cluster, producer: JavaProducer, plan: PartitionsPlan, layout: Layout, kind: str
    ) -> None:
        self._cluster = cluster
        self._producer = producer
        self._plan = plan
        self._layout = layout
        self._kind = kind
        self._sent = 0

    def warm_up(self) -> None:
        """Runs the query for `warm_up_s` and discards the results."""
        with self._started("warm-up") as (query, receiver):
            self._phase(query, receiver, self._plan.rates[0], self._plan.warm_up_s)

    def run(self, measured: QueryResult) -> None:
        """Publishes at each rate until the query falls behind. An Error ends the trial and is recorded."""
        plan, name = self._plan, f"{self._layout.name} partitions, {KINDS[self._kind]}"
        progress(f"{name}: starting")
        try:
            with self._started("trial") as (query, receiver):
                self._publish(BatchTimes(query), plan.rates[0], plan.settle_s)
                for rate in plan.rates:
                    phase = self._phase(query, receiver, rate, plan.phase_s)
                    measured.phases[rate] = phase
                    progress(f"{name} at {rate} events/s: {phase.describe()}")
                    if phase.missing:
                        break
                measured.memory = memory_of(self._cluster.spark)
        except Error as error:
            measured.failure = error.what
            progress(f"{name}: {error.what}")

    @contextmanager
    def _started(self, name: str) -> Iterator[tuple[StreamingQuery, Receiver]]:
        layout = self._layout
        settings = self._cluster.settings(
            f"partitions-{layout.topics[0]}-{self._kind}-{name}", topics=layout.topics, starting_offsets="latest"
        )
        way, topics = (
            ("stamps-subscriber", layout.topics) if self._kind == "job" else ("plain", copies_of(layout.topics))
        )
        with (
            self._cluster.running(self._kind, settings, layout.each) as query,
            self._cluster.receiver(way, settings.domain, topics=topics, each=layout.each) as receiver,
        ):
            yield query, receiver

    def _phase(self, query: StreamingQuery, receiver: Receiver, rate: int, seconds: float) -> Phase:
        times = BatchTimes(query)
        before = len(times.poll())
        began = time.time()
        acknowledged_s = self._publish(times, rate, seconds)
        rows = receiver.all_of(self._sent, self._plan.patience_s)
        delays = delays_of(rows, began)
        return Phase(
            delays=delays,
            missing=round(rate * seconds) - len(delays),
            acknowledged_s=acknowledged_s,
            batches=tuple(times.poll()[before:]),
        )

    def _publish(self, times: BatchTimes, rate: int, seconds: float) -> float:
        """Publishes for `seconds` and returns the median time to the broker's acknowledgement, in seconds."""
        self._producer.start(*self._layout.load, rate, round(rate * seconds))

        def collect() -> None:
            with suppress(Error):  # The producer must finish before the next trial. `_phase` reports a failed query.
                times.poll()

        published = self._producer.finish(collect)
        self._sent += published.events
        return published.acknowledged_s
