"""Turns the CPU times of tasks and processes into work and span. Pure."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import dropwhile, takewhile
from typing import Any

import numpy as np

from totalorder.errors import Error

TASK_THREADS, WORKERS = "JVM: task threads", "Python workers"
COMPILER, COLLECTOR = "JVM: compiler", "JVM: garbage collector"
Sample = tuple[float, Mapping[str, float]]
"""A time, and the CPU seconds that each part of the job has used until then."""
Run = dict[str, Any]
"""The figures of one job at one k, as `account` returns them."""
_FULL, _LAST_FULL = 0.6, 0.95
"""The share of the largest trigger's events that makes one full. The backlog's last may also lack some tasks."""
_POLLING = ("Driver's Python", "Source's Python", "JVM: Thread", "JVM: Spark Context C", "JVM: kafka admin")
"""The starts of the parts that only poll while tasks run. "JVM: Thread" serves Python's calls into the JVM."""


@dataclass(frozen=True, kw_only=True)
class Trigger:
    """A finished trigger. Its times are seconds since the epoch."""

    start_s: float
    end_s: float
    events: int


@dataclass(frozen=True, kw_only=True)
class Task:
    """A finished task. `stage` is Spark's id, and `label` is the same for that stage in every trigger."""

    stage: int
    label: str
    start_s: float
    end_s: float
    jvm_s: float
    python_s: float
    shuffled_bytes: int
    result_bytes: int


def warm_triggers(triggers: Sequence[Trigger]) -> list[Trigger]:
    """Returns the consecutive full triggers after the first, which loads the state. Raises Error if there are none."""
    sizes = [trigger.events for trigger in triggers]
    least = _FULL * max(sizes)
    rest = dropwhile(lambda trigger: trigger.events < least, triggers[1:])
    if not (found := list(takewhile(lambda trigger: trigger.events >= least, rest))):
        raise Error(f"No full trigger followed the first. Their events: {sizes}")
    is_partial = found[-1] is triggers[-1] and sizes[-1] < _LAST_FULL * max(sizes)
    return found[:-1] if is_partial and len(found) > 1 else found


def used_between(samples: Sequence[Sample], start_s: float, end_s: float) -> dict[str, float]:
    """Returns each part's CPU seconds between two times, interpolated between the samples."""
    times = [time_s for time_s, _ in samples]
    used = {}
    for part in samples[-1][1]:
        before, after = np.interp((start_s, end_s), times, [totals.get(part, 0.0) for _, totals in samples])
        used[part] = float(after - before)
    return used


def account(triggers: Sequence[Trigger], tasks: Sequence[Task], samples: Sequence[Sample]) -> Run:
    """Returns the figures of consecutive triggers. Times are the mean CPU seconds of one trigger.

    Work is the processes' total, and all of it that no task accounts for is serial. Polling follows the clock, so the
    polling while tasks wait for a core is in neither: it is `queued_polling_s`.
    """
    start_s, end_s, count = triggers[0].start_s, triggers[-1].end_s, len(triggers)
    tasks = [task for task in tasks if start_s <= task.start_s <= end_s]
    events = sum(trigger.events for trigger in triggers)
    used = {part: seconds / count for part, seconds in used_between(samples, start_s, end_s).items()}
    compiler_s, collector_s = used.pop(COMPILER, 0.0), used.pop(COLLECTOR, 0.0)

    stages = _stages(tasks, count)
    in_tasks = {TASK_THREADS: sum(one["jvm_s"] for one in stages), WORKERS: sum(one["python_s"] for one in stages)}
    outside = {part: max(0.0, seconds - in_tasks.get(part, 0.0)) for part, seconds in used.items()}
    slowest_s = sum(stage["slowest_s"] for stage in stages)
    polling_s, busy_s = (seconds / count for seconds in _polling(tasks, samples))
    queued_s = polling_s * max(0.0, 1 - slowest_s / busy_s)
    outside_s = sum(outside.values()) - queued_s
    return {
        "triggers": count,
        "events": events / count,
        "tasks": max(stage["tasks"] for stage in stages),
        "elapsed_s": (end_s - start_s) / count,
        "work_s": sum(used.values()) - queued_s,
        "span_s": outside_s + slowest_s,
        "serial_s": outside_s + sum(stage["alone_s"] for stage in stages),
        "queued_polling_s": queued_s,
        "compiler_s": compiler_s,
        "collector_s": collector_s,
        "reconciled": sum(in_tasks.values()) / sum(used.get(part, 0.0) for part in in_tasks),
        "shuffled_bytes_per_event": sum(task.shuffled_bytes for task in tasks) / events,
        "result_bytes_per_event": sum(task.result_bytes for task in tasks) / events,
        "stages": stages,
        "outside": {part: round(seconds, 4) for part, seconds in outside.items() if round(seconds, 4)},
    }


def _polling(tasks: Sequence[Task], samples: Sequence[Sample]) -> tuple[float, float]:
    """Returns the CPU seconds of the polling parts while any task runs, and for how many seconds one does."""
    busy: list[list[float]] = []
    for task in sorted(tasks, key=lambda task: task.start_s):
        if busy and task.start_s <= busy[-1][1]:
            busy[-1][1] = max(busy[-1][1], task.end_s)
        else:
            busy.append([task.start_s, task.end_s])

    totals = [sum(seconds for part, seconds in used.items() if part.startswith(_POLLING)) for _, used in samples]
    polling = np.interp(busy, [time_s for time_s, _ in samples], totals)
    return float(np.diff(polling).sum()), float(np.diff(busy).sum())


def _stages(tasks: Sequence[Task], triggers: int) -> list[dict[str, Any]]:
    """Adds up the stages of each label, as if no two stages ran at once. `alone_s` counts those with one task."""
    by_stage: dict[tuple[int, str], list[Task]] = defaultdict(list)
    for task in tasks:
        by_stage[task.stage, task.label].append(task)

    sums: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    widest = Counter[str]()
    for (_, label), own in sorted(by_stage.items()):
        slowest_s = max(task.jvm_s + task.python_s for task in own)
        figures = {
            "stages": 1,
            "jvm_s": sum(task.jvm_s for task in own),
            "python_s": sum(task.python_s for task in own),
            "slowest_s": slowest_s,
            "alone_s": slowest_s if len(own) == 1 else 0.0,
        }
        for name, value in figures.items():
            sums[label][name] += value / triggers
        widest[label] = max(widest[label], len(own))
    return [{"label": label, "tasks": widest[label], **figures} for label, figures in sums.items()]


def serial_line(runs: Sequence[Run]) -> tuple[float, float] | None:
    """Returns the serial CPU seconds per event and per trigger, or None without two sizes.

    The line goes through the smallest and the largest run with k > 1. With one task, all work is serial.
    """
    divided = sorted((run for run in runs if run["k"] > 1), key=lambda run: run["events"])
    if len(divided) < 2 or divided[-1]["events"] < 1.5 * divided[0]["events"]:
        return None
    small, large = divided[0], divided[-1]
    slope = (large["serial_s"] - small["serial_s"]) / (large["events"] - small["events"])
    return slope, small["serial_s"] - slope * small["events"]


def with_all_polling(run: Run) -> Run:
    """Returns a run's figures with the polling while its tasks wait for a core."""
    return run | {name: run[name] + run["queued_polling_s"] for name in ("work_s", "span_s", "serial_s")}
