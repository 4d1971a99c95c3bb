"""Formats the results of `totalorder bench order` as JSON, tables and a Markdown page."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from totalorder.bench.harness.latency import percentiles_ms
from totalorder.bench.harness.outcome import Table, markdown
from totalorder.bench.order.load import CLOCKS_MS, Case

_HEAD = """# Causal order

    totalorder bench order            # 30 minutes; --quick: 5; --out DIR writes the method and tables

All subscribers see one order. This benchmark measures how well that order follows cause and effect. It publishes a
child event, such as a refund, after its parent, such as a payment, and counts the children that are ordered first. It
runs the real job against one local broker.

- The numbered columns give the time in ms from the parent's acknowledgement to the publication of the child. In the
  *read* column, the child is published after a subscriber has delivered the parent, and in the *live* column
  after a live subscriber has.
- *Clock* is the timestamp of the child: correct (*honest*), copied from the parent, or too early. The parent's clock is
  correct and is read before publishing, so a slow acknowledgement can hide an error in the child's clock.
- *Names* gives the alphabetical order of the two topics.

Each topic has half of the partitions, and each event goes to a random one. Producers use `acks=all` and do not linger.
The gaps are mixed at a steady rate. Each clock is tested separately, because the sort key is the latest timestamp in a
partition and a correct clock would mask a wrong one.
"""
_TITLES = {
    "plain": "Children ordered first, with producer timestamps",
    "log-append": "Children ordered first, with LogAppendTime",
    "topic_order": "Children ordered first, with producer timestamps and the parent's topic first in topic_order",
}
_READ = "read"


@dataclass(frozen=True, kw_only=True)
class Variant:
    """Two topics with `each` partitions, in alphabetical order. `kind` is a key of `_TITLES`."""

    kind: str
    partitions: int

    @property
    def name(self) -> str:
        return f"{self.kind.replace('_', '-')}-{self.partitions}"

    @property
    def topics(self) -> tuple[str, str]:
        return f"{self.name}-a", f"{self.name}-b"

    @property
    def each(self) -> int:
        return self.partitions // 2

    @property
    def configs(self) -> dict[str, str]:
        """The Kafka settings of both topics."""
        return {"message_timestamp_type": "LogAppendTime"} if self.kind == "log-append" else {}


class Judged(NamedTuple):
    """The measured times of one pair, and whether the child was ordered first."""

    case: Case
    gap_s: float
    acknowledged_s: float
    is_child_first: bool


def summary(pairs: int, found: Mapping[Variant, Sequence[Judged]]) -> dict[str, Any]:
    """Return the JSON summary of every case in every variant. `pairs` is the number of pairs per case."""
    return {
        "pairs_a_case": pairs,
        "children_first": sum(judged.is_child_first for all_judged in found.values() for judged in all_judged),
        "pairs": sum(map(len, found.values())),
        "cases": [
            {"kind": variant.kind, "partitions": variant.partitions} | _case(case, all_judged)
            for variant, all_judged in found.items()
            for case in dict.fromkeys(sorted((judged.case for judged in all_judged), key=_sort_key))
        ],
    }


def _sort_key(case: Case) -> tuple[bool, int, bool, int, bool]:
    return (
        not case.parent_named_first,
        [*CLOCKS_MS].index(case.clock),
        case.gap_ms is None,
        case.gap_ms or 0,
        case.is_live,
    )


def _case(case: Case, all_judged: Sequence[Judged]) -> dict[str, Any]:
    own = [judged for judged in all_judged if judged.case == case]
    return {
        "parent_named_first": case.parent_named_first,
        "clock": case.clock,
        "gap_ms": case.gap_ms,
        "live": case.is_live,
        "pairs": len(own),
        "children_first": sum(judged.is_child_first for judged in own),
        "true_gap_ms": _percentiles([judged.gap_s for judged in own]),
        "acknowledged_ms": _percentiles([judged.acknowledged_s for judged in own]),
    }


def _percentiles(seconds: Sequence[float]) -> dict[str, float]:
    median, p99 = percentiles_ms(seconds)
    return {"median": round(median, 2), "p99": round(p99, 2)}


# --- Tables -----------------------------------------------------------------------------------------------------------


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Return one table per kind of variant, and one of the measured times."""
    kinds = dict.fromkeys(case["kind"] for case in data["cases"])
    return [*(_shares(kind, data) for kind in kinds), _times(data["cases"])]


def page(data: Mapping[str, Any]) -> str:
    """Return the method and the tables as Markdown."""
    return "\n".join([_HEAD, *map(markdown, tables(data))])


def _shares(kind: str, data: Mapping[str, Any]) -> Table:
    rows: dict[tuple[str, ...], dict[str, str]] = {}
    for case in data["cases"]:
        if case["kind"] == kind:
            first = "parent, child" if case["parent_named_first"] else "child, parent"
            clock = "the broker's" if kind == "log-append" else case["clock"]
            rows.setdefault((str(case["partitions"]), first, clock), {})[_gap(case)] = _share(case)
    columns = dict.fromkeys(gap for row in rows.values() for gap in row)
    return Table(
        title=f"{_TITLES[kind]} ({data['pairs_a_case']:,} pairs each)",
        columns=("partitions", "names", "clock", *columns),
        rows=[(*head, *(row[gap] for gap in columns)) for head, row in rows.items()],
    )


def _gap(case: Mapping[str, Any]) -> str:
    if case["gap_ms"] is None:
        return "live" if case.get("live") else _READ
    return str(case["gap_ms"])


def _share(case: Mapping[str, Any]) -> str:
    """Format a share, as a count if it is below 0.5%, so that rare inversions stay visible."""
    first, pairs = case["children_first"], case["pairs"]
    if not first:
        return "0"
    return f"{first / pairs:.1%}" if first * 200 >= pairs else f"{first} of {pairs:,}"


def _times(cases: Sequence[Mapping[str, Any]]) -> Table:
    """Tabulate the median of medians and the worst 99th percentile of acknowledgements and of each gap."""
    by_name: dict[str, list[Mapping[str, float]]] = {}
    for case in cases:
        name = f"acknowledgement, {case['partitions']} partitions"
        by_name.setdefault(name, []).append(case["acknowledged_ms"])
    for case in cases:
        by_name.setdefault(f"gap {_gap(case)}", []).append(case["true_gap_ms"])
    return Table(
        title="Measured acknowledgement times and gaps, ms",
        columns=("", "median", "largest 99th percentile"),
        rows=[
            (name, f"{np.median([each['median'] for each in of]):.2f}", f"{max(each['p99'] for each in of):.2f}")
            for name, of in by_name.items()
        ],
    )
