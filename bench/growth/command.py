"""`totalorder bench growth`: how the engine's CPU time and state size grow with the domain.

There are two seeded series. One adds topics while the subscriptions stay constant. The other adds topic-subscriptions,
which are (subscriber, topic) pairs, while the topics stay constant, up to the paper's two million (§5.2).

The engine runs with shape 0.349 and `min_subscriptions=1`, and subscriptions are granted 1,000 at a time. "Batch"
stamps and encodes 2,500 events after a warm-up, and "save" and "read" encode and decode the whole state. The run fails
if a growth exponent exceeds 0.5 for a cost per event or pair, or 1 for the state.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import median_low

import numpy as np

from totalorder.bench.domain import Domain
from totalorder.bench.harness.outcome import Outcome, Request, Table, progress
from totalorder.bench.harness.plots import Panel, draw
from totalorder.bench.harness.usage import median_of, timed
from totalorder.bench.workload import Workload
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.state import State, decode_cold, decode_hot, encode_cold, encode_hot
from totalorder.sequencer.wire.control import encode_answer
from totalorder.sequencer.wire.stamps_codec import encode_stamps

BATCH = 2_500
SHAPE = 0.349
"""The flatter of the paper's two shapes, which has the larger sequencing groups."""
_BULK = 1_000
"""The number of subscribe requests per batch."""
_SETTLE, _REPEATS = 20_000, 5


@dataclass(frozen=True, kw_only=True)
class Scale:
    """The size of a domain. Each of `subscribers` subscribes to `size` of the `topics` topics."""

    topics: int
    subscribers: int
    size: int

    @property
    def topic_subscriptions(self) -> int:
        """The number of (subscriber, topic) pairs."""
        return self.subscribers * self.size


@dataclass(frozen=True, kw_only=True)
class Point:
    """The costs of one domain. All times are CPU times."""

    topics: int
    subscribers: int
    size: int
    topic_subscriptions: int
    mean_group: float
    subscriptions_per_s: float
    topic_subscription_us: float
    """The cost of a subscription divided by its number of topics."""
    batch_ms: float
    """The time to compute and encode the stamps of 2,500 events."""
    entries_per_event: float
    hot_bytes: int
    cold_bytes: int
    save_ms: float
    """The time to encode the hot and cold state. The job encodes the cold one only if subscriptions or names change."""
    recovery_ms: float
    """The time to decode the hot and cold state."""


READING = "recovery_ms by bytes"
CLAIMS: Mapping[str, float | None] = {
    "topic_subscription_us": 0.5,
    "batch_ms": 0.5,
    "entries_per_event": 0.5,
    "cold_bytes": 1.0,
    "save_ms": 1.0,
    "recovery_ms": None,
    READING: 1.0,
}
"""The upper limit on each measure's growth exponent, in both series."""


def run(request: Request) -> Outcome:
    """Measures both series. The outcome writes the plots to `request.out`."""
    by_topics, by_subscriptions = request.size.pick(smoke=_SMOKE, quick=_QUICK, full=_FULL)
    known: dict[Scale, Point] = {}
    for scale in dict.fromkeys((*by_topics, *by_subscriptions)):
        progress(f"{scale.topics:,} topics, {scale.subscribers:,} subscribers with {scale.size} topics each")
        known[scale] = measure(scale)
    lines = {
        "topics": [known[scale] for scale in by_topics],
        "topic_subscriptions": [known[scale] for scale in by_subscriptions],
    }
    slopes = {axis: slopes_of(points, axis) for axis, points in lines.items()}
    broken = exceeded(slopes)

    def write() -> list[Path]:
        return [_plot(request.out / f"growth-{axis.replace('_', '-')}.png", lines[axis], axis) for axis in lines]

    return Outcome(
        data={
            **{axis: {"points": [asdict(point) for point in lines[axis]], "slopes": slopes[axis]} for axis in lines},
            "claims_held": not broken,
        },
        tables=[*(_table(axis, points) for axis, points in lines.items()), _slopes_table(slopes)],
        write=write,
        broken=request.size.pick(smoke=(), quick=broken, full=broken),  # Smoke sizes are too small to time.
    )


def _scales(topics: Sequence[int], subscribers: int, sizes: Sequence[int]) -> tuple[list[Scale], list[Scale]]:
    """Returns the two series. The second one starts with a tenth of the subscribers."""
    constant = 1_000
    return (
        [Scale(topics=count, subscribers=subscribers, size=10) for count in topics],
        [
            Scale(topics=constant, subscribers=subscribers // 10, size=10),
            *(Scale(topics=constant, subscribers=subscribers, size=size) for size in sizes),
        ],
    )


_SMOKE = _scales([10, 100], 100, [10, 20])
_QUICK = _scales([10, 100, 1_000, 10_000], 2_000, [10, 20, 50, 100, 200])
_FULL = _scales([10, 100, 1_000, 10_000], 10_000, [10, 20, 50, 100, 200])


def measure(scale: Scale) -> Point:
    """Builds the domain with the engine and measures its costs."""
    workload = Workload(topics=scale.topics, shape=SHAPE)
    domain = Domain(workload, min_subscriptions=1, events=_SETTLE + BATCH * (_REPEATS + 1))
    subscribing = _subscribe(domain, workload, scale)
    domain.run(domain.next_batch(_SETTLE))
    batch_s, entries = median_low(_batch(domain) for _ in range(_REPEATS))
    (hot, cold), save_s = median_of(_REPEATS, lambda: (encode_hot(domain.state.hot), encode_cold(domain.state.cold)))
    _, recovery_s = median_of(_REPEATS, lambda: State(hot=decode_hot(hot), cold=decode_cold(cold)))
    return Point(
        **asdict(scale),
        topic_subscriptions=scale.topic_subscriptions,
        mean_group=round(float(domain.group_sizes().mean()), 1),
        subscriptions_per_s=round(scale.subscribers / subscribing),
        topic_subscription_us=round(subscribing / scale.topic_subscriptions * 1e6, 2),
        batch_ms=round(batch_s * 1e3, 2),
        entries_per_event=round(entries / BATCH, 2),
        hot_bytes=len(hot),
        cold_bytes=len(cold),
        save_ms=round(save_s * 1e3, 2),
        recovery_ms=round(recovery_s * 1e3, 2),
    )


def _subscribe(domain: Domain, workload: Workload, scale: Scale) -> float:
    """Returns the seconds needed to grant all subscriptions and encode the responses."""
    wanted = workload.subscriptions(scale.subscribers, scale.size)
    total = 0.0
    for first in range(0, scale.subscribers, _BULK):
        requests = domain.requests(wanted[first : first + _BULK])
        _, seconds = timed(partial(_grant, domain, requests))
        total += seconds
    return total


def _grant(domain: Domain, requests: Batch) -> None:
    for answer in domain.run(requests).answers:
        encode_answer(answer)


def _batch(domain: Domain) -> tuple[float, int]:
    """Returns the seconds needed to compute and encode the next batch's stamps, and their number of entries."""
    batch = domain.next_batch(BATCH)

    def work() -> int:
        stamps = domain.run(batch).stamps
        for stamped in stamps:
            encode_stamps(stamped)
        return sum(len(stamped.rows.entry_topic) for stamped in stamps)

    entries, seconds = timed(work)
    return seconds, entries


def slope(x: Sequence[float], y: Sequence[float]) -> float:
    """Returns the growth exponent, which is the slope of a log-log fit: 1 is linear and 0 is constant."""
    return float(np.polyfit(np.log(x), np.log(y), 1)[0])


def slopes_of(points: Sequence[Point], axis: str) -> dict[str, float]:
    """Returns each measure's exponent in one series, and that of recovery time against the size of the state."""
    x = [getattr(point, axis) for point in points]
    found = {name: slope(x, [getattr(point, name) for point in points]) for name in CLAIMS if name != READING}
    found[READING] = slope(
        [point.cold_bytes + point.hot_bytes for point in points], [point.recovery_ms for point in points]
    )
    return {name: round(value, 2) for name, value in found.items()}


def exceeded(slopes: Mapping[str, Mapping[str, float]]) -> list[str]:
    """Returns a message for each exponent that exceeds its limit."""
    return [
        f"Growth limit exceeded: {_label(name)} has exponent {of[name]:.2f} in {_label(axis)}; the limit is {limit:g}"
        for axis, of in slopes.items()
        for name, limit in CLAIMS.items()
        if limit is not None and of[name] > limit
    ]


def _label(name: str) -> str:
    return name.replace("topic_subscription", "topic-subscription").replace("_", " ")


def _plot(path: Path, points: Sequence[Point], axis: str) -> Path:
    shown: Mapping[str, Callable[[Point], float]] = {
        "per topic-subscription, µs": lambda point: point.topic_subscription_us,
        f"per batch of {BATCH:,}, ms": lambda point: point.batch_ms,
        "recovery, ms": lambda point: point.recovery_ms,
        "cold state, MB": lambda point: point.cold_bytes / 1e6,
    }
    panel = Panel(
        title=f"Cost as {_label(axis)} grow (m = 1)",
        x=_label(axis),
        y="see the legend",
        lines={name: [(getattr(point, axis), of(point)) for point in points] for name, of in shown.items()},
        log_y=True,
    )
    return draw(path, [panel])


def _table(axis: str, points: Sequence[Point]) -> Table:
    return Table(
        title=f"As {_label(axis)} grow (m = 1; batch: {BATCH:,} events)",
        columns=("topics", "pairs", "group", "subs/s", "batch ms", "cold MB", "save ms", "read ms"),
        rows=[
            (
                *(f"{point.topics:,}", f"{point.topic_subscriptions:,}", f"{point.mean_group:,.0f}"),
                *(f"{point.subscriptions_per_s:,}", f"{point.batch_ms:.1f}", f"{point.cold_bytes / 1e6:.2f}"),
                *(f"{point.save_ms:,.0f}", f"{point.recovery_ms:,.0f}"),
            )
            for point in points
        ],
    )


def _slopes_table(slopes: Mapping[str, Mapping[str, float]]) -> Table:
    return Table(
        title="Growth exponents (1 is linear, 0 is constant)",
        columns=("measure", *map(_label, slopes), "upper limit"),
        rows=[
            (_label(name), *(f"{of[name]:.2f}" for of in slopes.values()), "" if limit is None else f"{limit:g}")
            for name, limit in CLAIMS.items()
        ],
    )
