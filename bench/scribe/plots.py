"""The plot of `bench scribe`. Published values are black."""

from collections.abc import Mapping
from math import ceil, log
from pathlib import Path
from typing import Any

import numpy as np

from totalorder.bench.harness.plots import drawing
from totalorder.bench.scribe.published import NODES, VALUES
from totalorder.bench.scribe.trees import Lookups, TreeCosts
from totalorder.bench.workload import Ints


def plot(path: Path, lookups: Mapping[int, Lookups], costs: TreeCosts) -> Path:
    """Plot the hops by overlay size, and the distributions of delay and stress in the largest overlay."""
    with drawing(path, 2, 2, inches=(10, 7.2), dpi=90) as (figure, ((hops, delay), (nodes, links))):
        sizes = list(lookups)
        figure.suptitle(f"Trees among {sizes[-1]:,} nodes. The published values (black) are for {NODES:,}.")

        hops.plot(sizes, [each.hops.mean() for each in lookups.values()], "o-", label="mean")
        hops.plot(sizes, [np.percentile(each.hops, 99) for each in lookups.values()], "^:", label="99th percentile")
        dense = np.geomspace(sizes[0], sizes[-1], 500)
        hops.plot(dense, [ceil(log(size, 16)) for size in dense], "k--", label="published bound on the mean")
        hops.set(xscale="log", xlabel="nodes", ylabel="hops of a route", ylim=(0, None))

        for ratios, label in ((costs.rad, "ratio of mean delays (RAD)"), (costs.rmd, "ratio of maximum delays (RMD)")):
            delay.plot(np.sort(ratios), np.arange(1, len(ratios) + 1) / len(ratios), label=label)
        delay.plot([VALUES["rad_median"], VALUES["rad_max"]], [0.5, 1], "k*", markersize=9, label="published RAD")
        delay.set(xlabel="delay relative to IP multicast", ylabel="fraction of groups with at most this")

        _tail(nodes, costs.tables, "children tables", "tables_max", "*")
        _tail(nodes, costs.entries, "children in all tables", "entries_max", "D")
        nodes.set(xlabel="per node", ylabel="nodes with at least this many")
        _tail(links, costs.stress, "trees", "stress_max", "*")
        _tail(links, costs.ip_stress, "IP multicast", "ip_stress_max", "D")
        links.set(xlabel="messages per link", ylabel="links with at least this many")

        for axes in (hops, delay, nodes, links):
            axes.grid(alpha=0.3)
            axes.legend(fontsize="small")
    return path


def _tail(axes: Any, counts: Ints, label: str, maximum: str, marker: str) -> None:
    at_least = np.bincount(counts)[::-1].cumsum()[::-1]
    axes.loglog(np.arange(1, len(at_least)), at_least[1:], label=label)
    axes.plot(VALUES[maximum], 1, f"k{marker}", markersize=9 if marker == "*" else 5, label="its published maximum")
