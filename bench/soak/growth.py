"""Decides which series of a soak test grow, and plots them."""

import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any

from totalorder.bench.harness.plots import drawing

Series = dict[tuple[str, str], list[tuple[float, float]]]
"""The minutes and values of each quantity of each subject."""
SHARE = 0.1
"""A series grows if its last third exceeds its middle third by this share, and by the quantity's noise."""
_NOISE = {
    "python_mb": 5,
    "allocated_mb": 1,
    "objects": 5_000,
    "heap_mb": 10,
    "files": 5,
    "threads": 5,
    "disk_mb": 1,
    "disk_files": 50,
    "median_s": 1,
}
"""The quantities that are judged. A JVM's resident size is not, because it rises until the heap has its full size."""
_COLOURS = (*(f"C{number}" for number in range(10)), "black", "gold")
_PANELS = {
    "python_mb": "Python memory (MB)",
    "allocated_mb": "Allocated by malloc (MB)",
    "objects": "Python's small allocations",
    "java_mb": "JVM resident size (MB)",
    "heap_mb": "JVM heap after a collection (MB)",
    "files": "Open files",
    "threads": "Threads",
    "cpu_s": "CPU time (s)",
    "disk_mb": "Disk (MB)",
    "disk_files": "Files on disk",
    "median_s": "Median latency (s)",
    "p99_s": "99th percentile of latency (s)",
}
_LATENCIES = ("median_s", "p99_s")
"""These get a logarithmic axis, because live latency is about a hundredth of that by stamps."""


@dataclass(frozen=True, kw_only=True)
class Trend:
    """The medians of a series in the middle and the last third of a run. The first third is the warm-up.

    `floor_rise` is the difference of their minimums. It tells a leak from a pool that fills and empties.
    """

    subject: str
    quantity: str
    middle: float
    last: float
    floor_rise: float

    @property
    def grows(self) -> bool:
        """Whether the difference is more than noise."""
        return min(self.last - self.middle, self.floor_rise) > max(SHARE * self.middle, _NOISE[self.quantity])


def series_of(samples: Iterable[Mapping[str, Any]]) -> Series:
    """Rearranges the lines of samples.jsonl."""
    series: Series = defaultdict(list)
    for sample in samples:
        for subject, values in sample["of"].items():
            for quantity, value in values.items():
                series[subject, quantity].append((sample["minute"], value))
    return series


def trends(series: Series) -> list[Trend]:
    """Returns the trend of every series that should be level. History, in Kafka and in the tables, should not.

    A process that reports its allocations is judged by those. Its resident size also has the allocator's free memory.
    """
    end = max(minute for points in series.values() for minute, _ in points)
    found = []
    for (subject, quantity), points in sorted(series.items()):
        middle = [value for minute, value in points if end / 3 <= minute < 2 * end / 3]
        last = [value for minute, value in points if minute >= 2 * end / 3]
        if quantity == "python_mb" and (subject, "allocated_mb") in series:
            continue
        if quantity in _NOISE and middle and last and not subject.startswith("history"):
            medians = {"middle": statistics.median(middle), "last": statistics.median(last)}
            found.append(Trend(subject=subject, quantity=quantity, floor_rise=min(last) - min(middle), **medians))
    return found


def cores(series: Series) -> dict[str, float]:
    """Returns each process's mean use of the CPU after the warm-up."""
    found = {}
    for (subject, quantity), points in sorted(series.items()):
        if quantity == "cpu_s" and len(points) > 1:
            (start, before_s), (end, after_s) = points[len(points) // 3], points[-1]
            found[subject] = (after_s - before_s) / (60 * (end - start))
    return found


def plot(series: Series, path: Path) -> None:
    """Draws one panel per quantity, with a common legend."""
    subjects = sorted({subject for subject, _ in series if not subject.startswith("history")})
    colours = dict(zip(subjects, cycle(_COLOURS), strict=False))
    lines = {}
    with drawing(path, 3, 4, inches=(17, 9), dpi=80) as (figure, grid):
        for axes, (quantity, title) in zip(grid.flat, _PANELS.items(), strict=True):
            for subject in subjects:
                if points := series.get((subject, quantity)):
                    (lines[subject],) = axes.plot(*zip(*points, strict=True), color=colours[subject], linewidth=1.2)
            axes.set(title=title, xlabel="Minutes")
            axes.grid(visible=True, alpha=0.3)
            if quantity in _LATENCIES and axes.lines:
                axes.set_yscale("log")
                axes.yaxis.set_major_formatter("{x:g}")
            else:
                axes.set_ylim(0, 1.05 * axes.get_ylim()[1])
        figure.legend(lines.values(), lines.keys(), loc="outside lower center", ncols=len(_COLOURS))
