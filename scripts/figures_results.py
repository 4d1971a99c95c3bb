"""The benchmarks of `make figures`, the trials that it keeps from them, and their medians and ranges."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Self

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "docs/performance/results.json"

_RATES = "rates --quick --trigger-ms auto"
_BACKLOG = f"{_RATES} --parts backlog --trials 7"
_LATENCY = f"{_RATES} --parts latency --trials 3"
COMMANDS = {
    "throughput": "job",
    "backlog": f"{_BACKLOG} --ways stamps,live,subscriber,iterator --events 1000000",
    "wide backlog": f"{_BACKLOG} --ways stamps,live,subscriber --partitions 300 --events 160000 --linger-ms 20",
    "latency": f"{_LATENCY} --ways iterator --rates 200,5000,20000 --seconds 8",
    "wide latency": f"{_LATENCY} --ways iterator --partitions 300 --rates 1000,5000 --seconds 8",
    "latency by stamps": f"{_LATENCY} --ways stamps-subscriber --rates 200 --seconds 20",
    "quiet": "rates --quick --parts quiet",
}
"""The arguments of `totalorder bench`."""

Run = dict[str, Any]
Trials = dict[str, list[tuple[float, float]]]
"""For each figure, the value of each trial and that of the baseline's trial beside it."""
_BACKLOG_FIGURES = ("cpu_us_per_event", "process_cpu_s", "peak_mb")
_DIGITS = 4


def trials_of(name: str, data: Mapping[str, Any]) -> Trials:
    """Return all trials in the JSON output of one of the COMMANDS."""
    readers = {"throughput": _throughput, "backlog": _backlog, "latency": _latency, "quiet": _quiet}
    (pairs,) = (read(data) for word, read in readers.items() if word in name)
    trials: Trials = defaultdict(list)
    for figure, value, baseline in pairs:
        trials[figure].append((rounded(value), rounded(baseline)))
    return trials


def rounded(value: float) -> float:
    """Drop the digits that are not worth storing."""
    return float(f"{value:.{_DIGITS}g}")


def _throughput(data: Mapping[str, Any]) -> Iterator[tuple[str, float, float]]:
    speeds = data["throughput_trials"]
    for baseline in ("copy", "tuned"):
        for value, other in zip(speeds["job"], speeds[baseline], strict=True):
            yield f"throughput {baseline}", value, other


def _backlog(data: Mapping[str, Any]) -> Iterator[tuple[str, float, float]]:
    trials = {row["way"]: row["trials"] for row in data["backlog"]}
    for row in data["backlog"]:
        for figure in _BACKLOG_FIGURES if row["way"] != row["baseline"] else ():
            for value, other in zip(row["trials"][figure], trials[row["baseline"]][figure], strict=True):
                yield f"backlog {row['partitions']} {row['way']} {figure}", value, other


def _latency(data: Mapping[str, Any]) -> Iterator[tuple[str, float, float]]:
    for row in data["latency"]:
        for step in row["steps"]:
            for figure in ("p50_ms", "p99_ms"):
                name = f"latency {row['partitions']} {row['way']} {step['rate']} {figure}"
                yield name, step[figure], step[f"plain_{figure}"]


def _quiet(data: Mapping[str, Any]) -> Iterator[tuple[str, float, float]]:
    for row in data["quiet"]:
        name = f"quiet {row['case'].replace(' ', '')}"
        for own, plain in zip(row["trials"]["this"], row["trials"]["plain"], strict=True):
            yield f"{name} cpu_ms_per_s", 1000 * own["cores"], 1000 * plain["cores"]
            for figure in ("requests_per_s", "p50_ms"):
                yield f"{name} {figure}", own[figure], plain[figure]


@dataclass(frozen=True, kw_only=True)
class Spread:
    """The median and the range of some trials."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Self:
        """Summarize at least one value."""
        return cls(median=median(values), low=min(values), high=max(values))


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """A figure and its baseline. Each trial has its own ratio, so a ratio never spans two runs."""

    value: Spread
    baseline: Spread
    ratio: Spread
    trials: int


def comparisons(runs: Sequence[Run]) -> dict[str, Comparison]:
    """Pool all trials of all runs."""
    pooled: Trials = defaultdict(list)
    for run in runs:
        for name, trials in run["trials"].items():
            pooled[name] += trials

    return {
        name: Comparison(
            value=Spread.of([value for value, _ in trials]),
            baseline=Spread.of([baseline for _, baseline in trials]),
            ratio=Spread.of([value / baseline for value, baseline in trials]),
            trials=len(trials),
        )
        for name, trials in pooled.items()
    }
