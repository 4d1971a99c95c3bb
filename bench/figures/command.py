"""`totalorder bench figures`: measures the figures of the paper's evaluation (§5.3, §5.4).

Timestamp size is computed from the subscriptions, and the traffic between the paper's servers from its protocol.
Latency and throughput are measured on the real job.

The workload is the paper's, and a subscription is a pair of a subscriber and a topic.

Size. Every topic counts once and is a member of its own group, so an unsubscribed topic has size 1. Group sizes are a
mean over topics, while deltas are a mean over events, without keyframes and each topic's first event.

Latency and throughput. The job, one broker, the publisher and the consumer share one machine, with no emulated links.
There are 1,000 keys on four Kafka partitions, 200-byte events and 1,000 subscribers, with m = 1. Each point is one
phase at a steady rate, after a warm-up. Throughput includes the final latency.

Bandwidth. 1,000 clients are spread evenly over five sites, with m = 2. `paper` has the assumptions. The stamps' share
of the bytes is measured in the same phases as the latency.
"""

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from totalorder.bench.figures.live import Domains, LoadPoint, Seen, measured
from totalorder.bench.figures.panels import Point, Series, draw_all
from totalorder.bench.figures.paper import SERVERS, forwarded_by_site
from totalorder.bench.figures.size import timestamp_sizes
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, progress, write_json
from totalorder.bench.workload import SHAPES, Workload

TOPICS = 1_000


@dataclass(frozen=True, kw_only=True)
class FiguresPlan:
    """The size of a run. Subscriptions are counted as (subscriber, topic) pairs."""

    clients: int
    sizes: tuple[int, ...]
    """The numbers of topics per client at which timestamp size is computed."""
    events: int
    rates: tuple[int, ...]
    subscriptions: tuple[int, ...]
    rate: int
    """The event rate that is used while the number of subscriptions varies."""
    live: Domains
    draws: int
    """The number of random subscription sets over which the traffic between the paper's servers is averaged."""

    def by_rate(self, shape: float) -> list[LoadPoint]:
        """Returns the loads for figures 9 and 10."""
        return [LoadPoint(shape=shape, subscriptions=self.subscriptions[0], rate=rate) for rate in self.rates]

    def by_subscriptions(self, shape: float) -> list[LoadPoint]:
        """Returns the loads for figures 13 and 14."""
        return [LoadPoint(shape=shape, subscriptions=count, rate=self.rate) for count in self.subscriptions]

    def loads(self) -> list[LoadPoint]:
        """Returns all loads without duplicates."""
        found = [load for shape in SHAPES for load in (*self.by_rate(shape), *self.by_subscriptions(shape))]
        return list(dict.fromkeys(found))


PLANS = {
    Size.SMOKE: FiguresPlan(
        clients=200,
        sizes=(1, 10),
        events=2_000,
        rates=(400,),
        subscriptions=(1_000,),
        rate=400,
        live=Domains(subscribers=100, warm_up_s=0.5, phase_s=1),
        draws=1,
    ),
    Size.QUICK: FiguresPlan(
        clients=10_000,
        sizes=(1, 10, 50, 200),
        events=20_000,
        rates=(500, 5_000),
        subscriptions=(10_000, 200_000),
        rate=5_000,
        live=Domains(subscribers=1_000, warm_up_s=5, phase_s=6),
        draws=5,
    ),
    Size.FULL: FiguresPlan(
        clients=10_000,
        sizes=(1, 2, 5, 10, 20, 50, 100, 200),
        events=60_000,
        rates=(500, 1_000, 2_000, 5_000, 10_000),
        subscriptions=(10_000, 50_000, 200_000),
        rate=5_000,
        live=Domains(subscribers=1_000, warm_up_s=10, phase_s=10),
        draws=10,
    ),
}


def run(request: Request) -> Outcome:
    """Measures all figures. The outcome writes the plots and the data to `request.out`.

    Each part of the data has a list of points for each shape.
    """
    plan = PLANS[request.size]
    data = {
        "size": _by_shape(lambda shape: [_size(plan, shape, size) for size in plan.sizes]),
        "forwarded": _by_shape(lambda shape: [_forwarded(plan, shape, count) for count in plan.subscriptions]),
    }
    seen = measured(plan.live, plan.loads())
    data["by_rate"] = _by_shape(lambda shape: [_live(load, seen[load]) for load in plan.by_rate(shape)])
    data["by_subscriptions"] = _by_shape(
        lambda shape: [_live(load, seen[load]) for load in plan.by_subscriptions(shape)]
    )

    def write() -> list[Path]:
        return [*draw_all(request.out, data), write_json(request.out / "figures.json", data)]

    tables = [
        _size_table(data["size"]),
        _live_table(data["by_rate"], "rate", "events/s", "9, 10"),
        _live_table(data["by_subscriptions"], "subscriptions", "subscriptions", "13, 14"),
        _server_table(data["forwarded"]),
    ]
    return Outcome(data=data, tables=tables, write=write)


def _by_shape(points: Callable[[float], list[Point]]) -> Series:
    return {str(shape): points(shape) for shape in SHAPES}


def _size(plan: FiguresPlan, shape: float, size: int) -> Point:
    progress(f"Timestamp size, shape {shape}: {plan.clients:,} clients with {size} topics each")
    by_m = timestamp_sizes(Workload(topics=TOPICS, shape=shape), plan.clients, size, plan.events)
    return {"subscriptions": plan.clients * size, **_rounded(asdict(by_m[2]), 2), "m1": _rounded(asdict(by_m[1]), 2)}


def _forwarded(plan: FiguresPlan, shape: float, count: int) -> Point:
    progress(f"Traffic between the paper's servers, shape {shape}: {count:,} subscriptions")
    clients = plan.live.subscribers
    found = forwarded_by_site(Workload(topics=TOPICS, shape=shape), clients, count // clients, plan.draws)
    return {"subscriptions": count, **{name: each.round(4).tolist() for name, each in vars(found).items()}}


def _live(load: LoadPoint, seen: Seen) -> Point:
    return asdict(load) | _rounded(asdict(seen) | {"stamps_share": seen.stamps_share}, 3)


def _rounded(values: Mapping[str, float], digits: int) -> dict[str, float]:
    return {name: round(value, digits) for name, value in values.items()}


def _size_table(sizes: Series) -> Table:
    return Table(
        title="Timestamp size, entries (figures 7, 8)",
        columns=("shape", "subscriptions", "m=2 mean", "std", "delta", "m=1 mean", "std", "delta"),
        rows=[
            [shape, f"{point['subscriptions']:,}", *_size_cells(point), *_size_cells(point["m1"])]
            for shape, points in sizes.items()
            for point in points
        ],
    )


def _size_cells(size: Mapping[str, float]) -> list[str]:
    return [f"{size[name]:.1f}" for name in ("mean", "std", "delta_entries")]


def _live_table(series: Series, axis: str, title: str, figures: str) -> Table:
    formats = {
        axis: ",",
        **dict.fromkeys(("mean_ms", "p50_ms", "p99_ms", "stamps_per_s"), ",.0f"),
        "stamps_share": ".1%",
    }
    return Table(
        title=f"From publishing to stamp, ms (figures {figures})",
        columns=("shape", title, "mean", "p50", "p99", "stamps/s", "of bytes"),
        rows=[
            [shape, *(format(point[name], spec) for name, spec in formats.items())]
            for shape, points in series.items()
            for point in points
        ],
    )


def _server_table(paper: Series) -> Table:
    return Table(
        title="Forwarded to other servers by the paper's protocol (figures 11, 12)",
        columns=("shape", "subscriptions", "counted", *(str(number) for number in range(1, SERVERS + 1))),
        rows=[
            [shape, f"{point['subscriptions']:,}", label, *(f"{each:.1%}" for each in point[name])]
            for shape, points in paper.items()
            for point in points
            for label, name in (("once", "once"), ("per TM", "per_manager"))
        ],
    )
