"""Sets the measured figures beside their targets, and formats and draws them."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from totalorder.bench.harness.outcome import Table, cell
from totalorder.bench.harness.plots import Panel, draw
from totalorder.bench.scale.account import Run, serial_line, with_all_polling

Data = Mapping[str, Any]
"""The JSON output, with a key for each measured part."""
JOBS = {"paper": "Sequencer, the paper's workload", "single": "Sequencer, a single topic", "lineage": "Lineage"}
_MUST_K, _GOAL_K = 16, 64
_ORDERING = {"16": (10, 100), "10000": (3, 20)}
_AGAINST = {
    "rate": ("Events/s on the paper's workload", 1.1, 1.8),
    "job": ("Events/s in `bench job`", 0.95, 1.3),
    "latency": ("Latency by stamps at 200 events/s", 1.1, 0.8),
}
_SMALL_SHARE = 0.02
"""A part outside the tasks gets a row of its own if it has this share of their time in some run."""


@dataclass(frozen=True, kw_only=True)
class Figure:
    """A figure with the value that it must reach, and its goal. With `at_most`, lower is better."""

    label: str
    value: float
    must: float | None = None
    goal: float | None = None
    at_most: bool = False

    def misses(self, target: float | None) -> bool:
        """Returns whether there is a target, and the value does not reach it."""
        return target is not None and (self.value > target if self.at_most else self.value < target)

    def cells(self) -> list[str]:
        """Returns the figure's row."""
        sign = "≤" if self.at_most else "≥"
        targets = (
            "" if target is None else f"{sign} {target:.3g}{', missed' if self.misses(target) else ''}"
            for target in (self.must, self.goal)
        )
        return [self.label, f"{self.value:,.0f}" if self.value >= 100 else f"{self.value:.3g}", *targets]


def figures(data: Data) -> Iterator[Figure]:
    """Yields the figures of the measured parts."""
    for job in (job for job in JOBS if job in data):
        yield from _job_figures(job, data[job])
        yield from _serial_figures(job, data[job], data.get(f"{job}_quarter"))
    for partitions, rate in data.get("ordering", {}).items():
        label = f"The ordering layer alone, without Spark, {int(partitions):,} partitions: million events/s"
        yield Figure(label=label, value=rate / 1e6, must=_ORDERING[partitions][0], goal=_ORDERING[partitions][1])
    if copy := data.get("copy"):
        label = f"Lineage's rate on {copy['events']:,} events : a plain copy's"
        yield Figure(label=label, value=copy["ratio"], must=0.75, goal=1.5)
    if audit := data.get("audit"):
        label = f"The largest audit task's share of the rows, {audit['events']:,} events, k = {audit['k']}"
        yield Figure(label=label, value=audit["share"], must=1 / 8, goal=1 / 32, at_most=True)
    for part, (name, must, goal) in _AGAINST.items():
        if found := data.get(part):
            label = f"{name} : {found['version']}"
            yield Figure(label=label, value=found["ratio"], must=must, goal=goal, at_most=part == "latency")


def _job_figures(job: str, runs: Sequence[Run]) -> Iterator[Figure]:
    def at(run: Run, name: str, value: float, must: float, goal: float, *, at_most: bool = False) -> Figure:
        return Figure(
            label=f"{JOBS[job]}: {name}, k = {run['k']}",
            value=value,
            must=must if run["k"] == _MUST_K else None,
            goal=goal if run["k"] == _GOAL_K else None,
            at_most=at_most,
        )

    divided = [run for run in runs if run["k"] > 1]
    for run in divided:
        yield at(run, "work ÷ span", _gain(run), *((6, 20) if job == "lineage" else (8, 30)))
    for run in divided if job != "lineage" and runs[0]["k"] == 1 else ():
        yield at(run, "CPU per event : that at k = 1", _cpu_us(run) / _cpu_us(runs[0]), 1.25, 1.1, at_most=True)


def _serial_figures(job: str, runs: Sequence[Run], quarter: Run | None) -> Iterator[Figure]:
    """With a smaller run at the largest k, the target applies to the line through those two."""
    name, pair = JOBS[job], [quarter, runs[-1]] if quarter else runs
    if line := serial_line(pair):
        yield Figure(label=f"{name}: serial µs per event", value=1e6 * line[0], must=0.1, goal=0.03, at_most=True)
        yield Figure(label=f"{name}: serial ms per trigger", value=1e3 * line[1])
    if line := serial_line(list(map(with_all_polling, pair))):
        yield Figure(label=f"{name}: serial µs per event, with all polling", value=1e6 * line[0])
    if quarter and (line := serial_line(runs)):
        yield Figure(label=f"{name}: serial µs per event, with further tasks", value=1e6 * line[0])


def _gain(run: Run) -> float:
    return float(run["work_s"] / run["span_s"])


def _cpu_us(run: Run) -> float:
    return float(1e6 * run["work_s"] / run["events"])


def targets_table(data: Data) -> Table:
    """Formats the figures and their targets."""
    rows = [figure.cells() for figure in figures(data)]
    return Table(title="Figures and targets", columns=("Figure", "Measured", "Must", "Goal"), rows=rows)


_TOTALS: Mapping[str, tuple[Callable[[Run], float], int]] = {
    "Measured triggers": (lambda run: run["triggers"], 0),
    "Events": (lambda run: run["events"], 0),
    "Tasks of the widest stage": (lambda run: run["tasks"], 0),
    "Work, ms": (lambda run: 1e3 * run["work_s"], 0),
    "Span, ms": (lambda run: 1e3 * run["span_s"], 0),
    "Of that, serial, ms": (lambda run: 1e3 * run["serial_s"], 0),
    "Polling while tasks wait for a core, not counted, ms": (lambda run: 1e3 * run["queued_polling_s"], 0),
    "Elapsed on two cores, ms": (lambda run: 1e3 * run["elapsed_s"], 0),
    "CPU per event, µs": (_cpu_us, 2),
    "Shuffled bytes per event": (lambda run: run["shuffled_bytes_per_event"], 2),
    "Bytes to the driver per event": (lambda run: run["result_bytes_per_event"], 2),
    "JVM compiler, not counted, ms": (lambda run: 1e3 * run["compiler_s"], 0),
    "JVM garbage collector, not counted, ms": (lambda run: 1e3 * run["collector_s"], 0),
    "Work ÷ span": (_gain, 2),
    "Work ÷ span with all polling": (lambda run: _gain(with_all_polling(run)), 2),
    "Work ÷ span with a serial collector": (
        lambda run: (run["work_s"] + run["collector_s"]) / (run["span_s"] + run["collector_s"]),
        2,
    ),
    "Tasks' sum : their threads' and workers' total": (lambda run: run["reconciled"], 3),
}


def totals_table(job: str, runs: Sequence[Run]) -> Table:
    """Formats a job's mean trigger, with a column for each k."""
    rows = [[name, *(cell(value(run), digits) for run in runs)] for name, (value, digits) in _TOTALS.items()]
    return Table(title=f"{JOBS[job]}: one trigger", columns=("", *(f"k = {run['k']}" for run in runs)), rows=rows)


def _stages_table(job: str, runs: Sequence[Run]) -> Table:
    times = {"JVM": "jvm_s", "Python": "python_s", "slowest task": "slowest_s"}
    rows = [
        [stage["label"], str(run["k"]), cell(stage["stages"], 1), str(stage["tasks"])]
        + [cell(1e3 * stage[key], 0) for key in times.values()]
        for run in runs
        for stage in run["stages"]
    ]
    return Table(title=f"{JOBS[job]}: stages, CPU ms", columns=("", "k", "stages", "tasks", *times), rows=rows)


def _outside_table(job: str, runs: Sequence[Run]) -> Table:
    outside = [run["outside"] for run in runs]
    large = {part for own in outside for part, seconds in own.items() if seconds >= _SMALL_SHARE * sum(own.values())}
    times = {part: [own.get(part, 0.0) for own in outside] for part in sorted(large)}
    times["Others"] = [sum(seconds for part, seconds in own.items() if part not in large) for own in outside]
    rows = [[part, *(cell(1e3 * seconds, 0) for seconds in own)] for part, own in times.items()]
    columns = ("", *(f"k = {run['k']}" for run in runs))
    return Table(title=f"{JOBS[job]}: outside the tasks, CPU ms", columns=columns, rows=rows)


def tables(data: Data) -> list[Table]:
    """Formats each job's breakdown, and then the figures."""
    parts = (totals_table, _stages_table, _outside_table)
    return [*(table(job, data[job]) for job in JOBS if job in data for table in parts), targets_table(data)]


def plot(path: Path, data: Data) -> list[Path]:
    """Draws work and span by k for each measured job, and their ratios. Returns the path, if there is such a job."""
    jobs = {JOBS[job]: data[job] for job in JOBS if job in data}
    if not jobs:
        return []

    parts = {"work": "work_s", "span": "span_s", "serial part of the span": "serial_s"}
    panels = []
    for title, runs in jobs.items():
        lines = {name: [(run["k"], run[key]) for run in runs] for name, key in parts.items()}
        panels.append(Panel(title=title, x="tasks, k", y="CPU seconds per trigger", lines=lines, log_y=True))
    ratios = {title: [(run["k"], _gain(run)) for run in runs] for title, runs in jobs.items()}
    ideal = sorted({(run["k"], run["k"]) for runs in jobs.values() for run in runs})
    panels.append(Panel(title="Work ÷ span", x="tasks, k", y="ratio", lines=ratios | {"k": ideal}, log_y=True))
    return [draw(path, panels)]
