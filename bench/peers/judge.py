"""Pure functions that compute a scenario's results from the subscribers' delivery logs."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from totalorder.bench.peers.load import PAYLOAD_BYTES
from totalorder.bench.workload import Ints
from totalorder.demo.compare import account, all_agreements

EVENT, SENT_US, AT_US = range(3)
"""The columns of a delivery log, which has one row per delivery, in delivery order."""


@dataclass(frozen=True, kw_only=True)
class Heard:
    """One subscriber's deliveries, expected events and bytes received on its sockets in one scenario."""

    rows: Ints
    expected: Ints
    received_bytes: int


@dataclass(frozen=True, kw_only=True)
class Figures:
    """One peer's results in one scenario.

    `violations` counts the pairs of subscribers that disagree on the order of their common events.
    """

    deliveries_per_s: float
    p50_ms: float
    p99_ms: float
    bytes_ratio: float
    violations: int
    subscriber_pairs: int
    events_in_different_order: int
    """The number of event pairs in a different order, summed over all pairs of subscribers."""
    lost: int
    repeated: int
    foreign: int

    def as_json(self, *, with_delay: bool) -> dict[str, Any]:
        """Returns the fields as a dict. Latency can be omitted, because it is meaningless for a backlog."""
        return {name: value for name, value in vars(self).items() if with_delay or name not in ("p50_ms", "p99_ms")}


def judge(heard: Mapping[str, Heard], *, start_us: int, measured_from_us: int) -> Figures:
    """Evaluates a scenario that started at `start_us`. Speed and latency cover events sent since `measured_from_us`."""
    rows = np.concatenate([each.rows for each in heard.values()])
    measured = rows[rows[:, SENT_US] >= measured_from_us]
    accounts = [account(each.expected, each.rows[:, EVENT]) for each in heard.values()]
    pairs = all_agreements({name: each.rows[:, EVENT] for name, each in heard.items()}).values()
    p50_ms, p99_ms = delays_ms(measured)
    return Figures(
        deliveries_per_s=speed(measured, since_us=max(start_us, measured_from_us)),
        p50_ms=p50_ms,
        p99_ms=p99_ms,
        bytes_ratio=bytes_ratio(heard),
        violations=sum(pair.disagreements > 0 for pair in pairs),
        subscriber_pairs=len(pairs),
        events_in_different_order=sum(pair.disagreements for pair in pairs),
        lost=sum(each.missing for each in accounts),
        repeated=sum(each.repeated for each in accounts),
        foreign=sum(each.foreign for each in accounts),
    )


def delays_ms(rows: Ints) -> tuple[float, float]:
    """Returns the median and 99th percentile of the latency, or zeros if there are no deliveries."""
    if not len(rows):
        return 0.0, 0.0
    p50, p99 = np.percentile(rows[:, AT_US] - rows[:, SENT_US], [50, 99]) / 1000
    return float(p50), float(p99)


def speed(rows: Ints, *, since_us: int) -> float:
    """Returns the deliveries per second between `since_us` and the last delivery."""
    return len(rows) / max(int(rows[:, AT_US].max()) - since_us, 1) * 1e6 if len(rows) else 0.0


def bytes_ratio(heard: Mapping[str, Heard]) -> float:
    """Returns the bytes received per payload byte delivered, for the subscribers of a subset of the topics."""
    subsets = [each for name, each in heard.items() if name.startswith("subset")]
    useful = sum(len(each.rows) for each in subsets) * PAYLOAD_BYTES
    return sum(each.received_bytes for each in subsets) / useful if useful else 0.0
