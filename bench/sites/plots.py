"""Draws figures 9 to 14 in one image."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from totalorder.bench.harness.plots import drawing
from totalorder.bench.sites.deployment import CLIENTS, SERVERS, Means
from totalorder.bench.workload import SHAPES

Curves = Mapping[tuple[str, float], Mapping[int, Means]]
"""For each protocol and shape, the results by event rate or by subscription size."""
_COLOURS = {0.349: "tab:orange", 0.901: "tab:blue"}


def draw(by_rate: Curves, by_size: Curves, rate: int, path: Path) -> Path:
    """Writes the image. Figures 11 and 12 show the runs at `rate`."""
    with drawing(path, 3, 2, inches=(11, 11), dpi=80) as (_, axes):
        _curves(axes[0], by_rate, (9, 10), "events offered per second", 1)
        axes[0][0].axhline(300, color="grey", linewidth=1, label="paper: under 300 ms")
        axes[0][1].plot([5000], [4000], "k*", markersize=10, label="paper: peak of over 4,000")
        for one, number, shape in zip(axes[1], (11, 12), SHAPES[::-1], strict=True):
            one.bar(
                np.arange(1, SERVERS + 1), by_rate["chain", shape][rate].forwarded, color=_COLOURS[shape], label="chain"
            )
            one.plot(
                np.arange(1, SERVERS + 1), by_rate["merge", shape][rate].forwarded, "ko", label="merge", clip_on=False
            )
            one.set(
                title=f"Figure {number}: outgoing bandwidth, shape {shape}",
                xlabel="server",
                ylabel="%",
                yticks=range(0, 101, 20),
            )
        _curves(axes[2], by_size, (13, 14), f"subscribed topics in total, at {rate:,} events/s", CLIENTS)
        for one in axes.flat:
            one.set_ylim(0, 1.45 * one.get_ylim()[1])  # leaves room for the legend
            one.grid(visible=True, alpha=0.3)
            one.legend(fontsize="small", loc="upper left", ncols=2)
    return path


def _curves(axes: Any, curves: Curves, numbers: tuple[int, int], label: str, scale: int) -> None:
    latency, throughput = axes
    for (protocol, shape), points in curves.items():
        x, results, name = [key * scale for key in points], points.values(), f"{protocol} {shape}"
        style = {"color": _COLOURS[shape], "markersize": 4, "marker": "s" if protocol == "chain" else "o"}
        line = "--" if protocol == "chain" else "-"
        if protocol == "chain":
            latency.plot(x, [one.request_ms for one in results], ":", color=_COLOURS[shape], label=f"{name}, timestamp")
        latency.plot(x, [one.delivery_ms for one in results], line, label=f"{name}, delivery", **style)
        throughput.plot(x, [one.per_s for one in results], line, label=name, **style)
    latency.set(title=f"Figure {numbers[0]}: mean latency", xlabel=label, ylabel="ms")
    throughput.set(title=f"Figure {numbers[1]}: throughput", xlabel=label, ylabel="events per second")
