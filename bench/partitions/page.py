"""Formats the results of `totalorder bench partitions` as JSON, tables and a Markdown page."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import median
from typing import Any

import numpy as np

from totalorder.bench.harness.batches import WHOLE, BatchTime
from totalorder.bench.harness.latency import percentiles_ms
from totalorder.bench.harness.outcome import Table, cell, markdown
from totalorder.bench.job.command import KINDS
from totalorder.bench.partitions.memory import SessionMemory
from totalorder.bench.workload import Floats

_HEAD = """# Partitions

    totalorder bench partitions       # 40 minutes; --quick: 8; --out DIR writes the method, tables and data

This benchmark measures how the number of event partitions affects latency. It runs the job and two stateless Spark
baselines ([ADR 12](../adr/0012-two-baselines.md)) alternately, in one Spark session against one local broker. Topics
have up to 64 partitions each, and keyed events of 200 bytes go to the partitions in rotation. The last layout writes to
only a few partitions, to show the cost of idle ones.

Latency is measured as on the [job's page](job.md), from the producer's call to delivery. A plain consumer reads from
the baselines, and a `Subscriber` of all topics reads from the job and acknowledges each batch. *Behind* means that some
events had not arrived by the deadline, and gives the share that had. Higher rates are then skipped (-).

With default settings, Spark's Kafka source polls each drained partition for 0.5 s in turn, which dominates the
baseline's batches. The publisher is Java's producer without compression, as in [`bench rates`](rates.md), which covers
live delivery. If the broker cannot keep up, all latencies reflect the publisher's queue.
"""

_MEMORY = """## Memory

Memory is measured at the end of a trial. All trials share one JVM, so its resident size only grows. The heap is
measured after a full collection. Pages that Python processes share are counted once.
"""

_MEMORIES = ("Java", "heap", "Python")
_PARTS = {"p50_ms": "median", "p99_ms": "99th percentile"}
_MEDIANS = {
    "acknowledged_ms": "Time until the broker's acknowledgement",
    "trigger_ms": "Trigger duration",
}


@dataclass(frozen=True, kw_only=True)
class Phase:
    """The results at one event rate.

    `delays` has the latencies, in seconds, of the events that arrived in time, and `missing` counts the others.
    `acknowledged_s` is the median time until the broker acknowledged an event.
    """

    delays: Floats
    missing: int
    acknowledged_s: float
    batches: tuple[BatchTime, ...]

    def describe(self) -> str:
        """Return a one-line summary."""
        if self.missing:
            return f"behind, {len(self.delays)} of {len(self.delays) + self.missing} arrived"
        p50, p99 = percentiles_ms(self.delays)
        return f"p50 {p50:,.0f} ms, p99 {p99:,.0f} ms, acknowledged after {self.acknowledged_s * 1_000:,.0f} ms"


@dataclass
class QueryResult:
    """The results of one query on one layout. `phases` is keyed by event rate."""

    phases: dict[int, Phase] = field(default_factory=dict)
    memory: SessionMemory | None = None
    failure: str | None = None


# --- JSON -------------------------------------------------------------------------------------------------------------


def summary(rates: Sequence[int], found: Mapping[str, Mapping[str, QueryResult]]) -> dict[str, Any]:
    """Return the JSON summary by layout and rate. A ratio of job to baseline is null if either fell behind."""
    return {
        layout: {
            "rates": {str(rate): _at(rate, kinds) for rate in rates},
            "memory": {kind: asdict(each.memory) if each.memory else None for kind, each in kinds.items()},
            "failure": {kind: each.failure for kind, each in kinds.items()},
        }
        for layout, kinds in found.items()
    }


def _at(rate: int, kinds: Mapping[str, QueryResult]) -> dict[str, Any]:
    figures = {kind: _figures(each.phases.get(rate)) for kind, each in kinds.items()}
    ratios = {
        f"{part.removesuffix('_ms')}_to_{kind}": _ratio(figures["job"][part], figures[kind][part])
        for part in _PARTS
        for kind in KINDS
        if kind != "job"
    }
    return figures | ratios


def _figures(phase: Phase | None) -> dict[str, Any]:
    """Summarize a phase. The percentiles are null if any event missed the deadline."""
    delays: Floats = phase.delays if phase else np.empty(0)
    missing, batches = (phase.missing, phase.batches) if phase else (0, ())
    figures: dict[str, Any] = {
        "events": len(delays) + missing,
        "came": len(delays),
        "p50_ms": None,
        "p99_ms": None,
        "acknowledged_ms": phase.acknowledged_s * 1_000 if phase else None,
        "trigger_ms": median(batch.ms[WHOLE] for batch in batches) if batches else None,
    }
    if len(delays) and not missing:
        figures["p50_ms"], figures["p99_ms"] = percentiles_ms(delays)
    return figures


def _ratio(job: float | None, copy: float | None) -> float | None:
    return job / copy if job is not None and copy is not None else None


# --- Tables -----------------------------------------------------------------------------------------------------------


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Return the tables of latency, acknowledgement time, trigger duration and memory."""
    delays = [_delays(data, part, title) for part, title in _PARTS.items()]
    return [*delays, *(_medians(data, part, title) for part, title in _MEDIANS.items()), _memory(data)]


def page(data: Mapping[str, Any]) -> str:
    """Return the method, the tables and any failures as Markdown."""
    *times, memory = map(markdown, tables(data))
    return "\n".join([_HEAD, *times, _failures(data), _MEMORY, memory])


def _delays(data: Mapping[str, Any], part: str, title: str) -> Table:
    ratios = [f"{part.removesuffix('_ms')}_to_{kind}" for kind in KINDS if kind != "job"]
    return Table(
        title=f"Latency, ms: {title}",
        columns=("partitions", "events/s", *KINDS.values(), "job : baseline", "job : tuned"),
        rows=[
            (*load, *(_delay(at[kind], part) for kind in KINDS), *(cell(at[name], 2) for name in ratios))
            for load, at in _loads(data)
        ],
    )


def _medians(data: Mapping[str, Any], part: str, title: str) -> Table:
    return Table(
        title=f"{title}, ms: median",
        columns=("partitions", "events/s", *KINDS.values()),
        rows=[(*load, *(cell(at[kind][part], 0) for kind in KINDS)) for load, at in _loads(data)],
    )


def _loads(data: Mapping[str, Any]) -> Iterator[tuple[tuple[str, str], Mapping[str, Any]]]:
    """Yield the first two cells of each row, with the row's figures."""
    for name, layout in data.items():
        for rate, at in layout["rates"].items():
            yield (name, f"{int(rate):,}"), at


def _delay(figures: Mapping[str, Any], part: str) -> str:
    if figures[part] is None and figures["events"]:
        return f"behind: {figures['came'] / figures['events']:.0%}"
    return cell(figures[part], 0)


def _memory(data: Mapping[str, Any]) -> Table:
    kinds = [(kind, name) for kind in KINDS for name in SessionMemory.__dataclass_fields__]
    return Table(
        title="MB",
        columns=("partitions", *(f"{called}: {what}" for called in KINDS.values() for what in _MEMORIES)),
        rows=[
            (called, *(cell((layout["memory"][kind] or {}).get(name), 0) for kind, name in kinds))
            for called, layout in data.items()
        ],
    )


def _failures(data: Mapping[str, Any]) -> str:
    lines = [
        f"- {partitions} partitions, {KINDS[kind]}: {what}\n"
        for partitions, layout in data.items()
        for kind, what in layout["failure"].items()
        if what
    ]
    return "".join(lines)
