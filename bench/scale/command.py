"""`totalorder bench scale`: measures how well the Spark jobs divide their work among k tasks.

The real jobs run on a real broker with `local[2]` and `spark.default.parallelism=k`, so the k tasks run two at a time.
The figures are CPU times and their ratios. There is no rate for cores that the machine does not have.

Work is all CPU time of a warm trigger. Span is the slowest task of each stage, plus all CPU time outside the tasks. The
JVM's compiler and garbage collector are in neither, and are reported beside them. docs/performance/README.md has the
whole method.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from totalorder.bench.harness.outcome import Outcome, Request, Size, progress, write_json
from totalorder.bench.lineage import command as lineage_command
from totalorder.bench.scale import against, lineage, ordering, report, sequencer
from totalorder.bench.scale.backlog import PLANS, WORKLOADS, ScalePlan
from totalorder.errors import SettingsError

_ALONE = (*WORKLOADS, "ordering", "lineage", "copy", "audit")
_COMPARED = {"rate": against.rate, "job": against.job, "latency": against.latency}
_TASKS = {str(k) for k in range(1, 65)}


def run(request: Request) -> Outcome:
    """Measures the chosen parts. At full size, a figure that misses its "must" fails the command."""
    plan, parts = narrowed(PLANS[request.size], request.flags), _parts(request)
    other = request.flags.get("against")
    version = against.version_of(other) if other else None

    data: dict[str, Any] = {}
    if workloads := [workload for workload in WORKLOADS if workload in parts]:
        data |= sequencer.measure(plan, workloads)
    if "ordering" in parts:
        progress("Timing the ordering layer")
        data["ordering"] = {str(count): ordering.events_per_s(plan, count) for count in ordering.PARTITIONS}
    if "lineage" in parts:
        data |= lineage.measure(plan)
    if "copy" in parts:
        data["copy"] = lineage_command.run(replace(request, flags={})).data["backlogs"][-1]
    if "audit" in parts:
        events, k = request.size.pick(smoke=2_000, quick=1_000_000, full=2_000_000), max(plan.ks)
        data["audit"] = {"events": events, "k": k, "share": lineage.largest_audit_share(events, k)}
    for part in (part for part in _COMPARED if part in parts):
        progress(f"Comparing with {version}: {part}")
        data[part] = {"version": version} | _COMPARED[part](plan, request.size, request.flags["against"])

    def write() -> list[Path]:
        return [write_json(request.out / "scale.json", data), *report.plot(request.out / "scale.png", data)]

    is_full = request.size is Size.FULL
    missed = [figure.label for figure in report.figures(data) if figure.misses(figure.must)]
    return Outcome(data=data, tables=report.tables(data), write=write, broken=missed if is_full else ())


def narrowed(plan: ScalePlan, flags: Mapping[str, Any]) -> ScalePlan:
    """Applies `--tasks` and `--cut`. Raises SettingsError for an invalid number of tasks."""
    if "tasks" in flags:
        if not (listed := {word.strip() for word in flags["tasks"].split(",")}) <= _TASKS:
            raise SettingsError(
                f"--tasks: {flags['tasks']!r} is invalid", remedy="List numbers from 1 to 64, as in 1,4,16"
            )
        plan = replace(plan, ks=tuple(sorted(map(int, listed))))
    return replace(plan, cuts=dict.fromkeys(plan.cuts, flags["cut"])) if "cut" in flags else plan


def _parts(request: Request) -> Sequence[str]:
    parts = request.parts([*_ALONE, *_COMPARED])
    if "against" in request.flags:
        return parts
    if named := [part for part in request.flags.get("only", ()) if part in _COMPARED]:
        raise SettingsError(f"--only {named[0]} needs --against", remedy="Add --against with another release's Python")
    return [part for part in parts if part in _ALONE]
