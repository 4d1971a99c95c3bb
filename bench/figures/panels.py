"""Defines the plots, which show the measurements next to the values stated in the paper's text."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from totalorder.bench.figures.paper import SERVERS
from totalorder.bench.harness.plots import Panel, Points, draw

_SUBSCRIPTIONS = "total topic-subscriptions"
_RATE = "events/s published"
_SERVERS = [str(number) for number in range(1, SERVERS + 1)]
_LIVE_AXES = {"rate": _RATE, "subscriptions": _SUBSCRIPTIONS}

Point = Mapping[str, Any]
Series = Mapping[str, Sequence[Point]]
"""The points of each line, by shape."""


def draw_all(out: Path, data: Mapping[str, Series]) -> list[Path]:
    """Writes the four images and returns their paths."""
    by_rate, by_subscriptions = data["by_rate"], data["by_subscriptions"]
    latency_limit = {"below 300 ms (0.901)": [(rate, 300) for rate in _ends(by_rate, "rate")]}
    peak = {"peak, more than 4k (0.901)": [(5_000, 4_000)]}
    images = {
        "size": _size(data["size"]),
        "latency": [
            _latency("Latency by event rate (fig. 9)", by_rate, "rate", latency_limit),
            _latency("Latency by subscriptions (fig. 13)", by_subscriptions, "subscriptions", {}),
        ],
        "throughput": [
            _throughput("Throughput by event rate (fig. 10)", by_rate, "rate", peak),
            _throughput("Throughput by subscriptions (fig. 14)", by_subscriptions, "subscriptions", {}),
        ],
        "bandwidth": [
            _forwarded(data["forwarded"], "0.901", 11),
            _forwarded(data["forwarded"], "0.349", 12),
            _share(by_rate, "rate"),
            _share(by_subscriptions, "subscriptions"),
        ],
    }
    return [draw(out / f"figures-{name}.png", panels) for name, panels in images.items()]


def _size(sizes: Series) -> list[Panel]:
    by_m = {
        **{f"{shape}, m = 2": points for shape, points in sizes.items()},
        **{f"{shape}, m = 1": [{**point, **point["m1"]} for point in points] for shape, points in sizes.items()},
    }
    return [
        Panel(
            title="Mean timestamp size (fig. 7), and deltas",
            x=_SUBSCRIPTIONS,
            y="entries",
            log_y=True,
            lines=_lines(by_m, "subscriptions", "mean"),
            dashed=_lines(by_m, "subscriptions", "delta_entries", ", delta"),
            paper={"46 (0.349)": [(100_000, 46)], "17 (0.901)": [(100_000, 17)]},
        ),
        Panel(
            title="Standard deviation of the size (fig. 8)",
            x=_SUBSCRIPTIONS,
            y="entries",
            lines=_lines(by_m, "subscriptions", "std"),
        ),
    ]


def _latency(title: str, series: Series, axis: str, paper: Mapping[str, Points]) -> Panel:
    means = _lines(series, axis, "mean_ms", ", mean")
    tails = _lines(series, axis, "p99_ms", ", p99")
    return Panel(
        title=title, x=_LIVE_AXES[axis], y="ms from publishing to stamp", lines=means, dashed=tails, paper=paper
    )


def _throughput(title: str, series: Series, axis: str, paper: Mapping[str, Points]) -> Panel:
    lines = _lines(series, axis, "stamps_per_s")
    return Panel(title=title, x=_LIVE_AXES[axis], y="stamps/s", lines=lines, paper=paper, log_y=axis == "rate")


def _forwarded(series: Series, shape: str, figure: int) -> Panel:
    point = series[shape][0]
    return Panel(
        title=f"Forwarded by the paper's protocol, {shape} (fig. {figure})",
        x="server",
        y="% of the server's timestamp bytes",
        bars={
            "counted once per server": [100 * each for each in point["once"]],
            "counted at each manager": [100 * each for each in point["per_manager"]],
        },
        categories=_SERVERS,
    )


def _share(points: Series, axis: str) -> Panel:
    shares = {
        f"shape {shape}, stamps": [(point[axis], 100 * point["stamps_share"]) for point in of]
        for shape, of in points.items()
    }
    between = {"between managers": [(end, 0.0) for end in _ends(points, axis)]}
    return Panel(title=f"totalorder, by {axis}", x=_LIVE_AXES[axis], y="% of the log's bytes", lines=shares | between)


def _lines(points: Series, x: str, y: str, suffix: str = "") -> dict[str, Points]:
    return {f"shape {name}{suffix}": [(point[x], point[y]) for point in of] for name, of in points.items()}


def _ends(points: Series, axis: str) -> tuple[float, float]:
    of = [point[axis] for point in next(iter(points.values()))]
    return min(of), max(of)
