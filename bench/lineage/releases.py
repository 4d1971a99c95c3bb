"""Times `lineage --until-caught-up --keys` on a backlog, in turns with another release's job, which stores no keys."""

from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Any

import pyarrow.compute as pc
from deltalake import DeltaTable

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.outcome import Table, progress
from totalorder.bench.lineage import backlog
from totalorder.bench.lineage.usage import CommandUsage
from totalorder.errors import Error


def root_of(deployment: Deployment, release: str, trial: int = 0) -> Path:
    """Returns the tables that a trial of the release "this" or "other" writes."""
    return deployment.processes.folder / f"tables-{release}-{trial}"


def measure(deployment: Deployment, against: Path, *, events: int, trials: int) -> dict[str, Any]:
    """Records the deployment's backlog into new tables in each trial. Returns the trials and the ratios of medians."""
    seconds: dict[str, list[float]] = {"this": [], "other": []}
    cpu_s: dict[str, list[float]] = {"this": [], "other": []}
    for trial in range(trials):
        for release in sorted(seconds, reverse=trial % 2 == 1):
            usage = _record(deployment, root_of(deployment, release, trial), against if release == "other" else None)
            backlog.check_rows(root_of(deployment, release, trial), events)
            seconds[release].append(usage.seconds)
            cpu_s[release].append(usage.driver_cpu_s + usage.executors_cpu_s)
            progress(f"Trial {trial + 1}, {release} release: {usage.seconds:.1f} s, {cpu_s[release][-1]:.1f} CPU s")

    return {
        "events": events,
        "seconds": seconds,
        "cpu_s": cpu_s,
        "time_to_other": median(seconds["this"]) / median(seconds["other"]),
        "cpu_to_other": median(cpu_s["this"]) / median(cpu_s["other"]),
    }


def _record(deployment: Deployment, root: Path, release: Path | None) -> CommandUsage:
    words = (*backlog.catch_up_words(deployment), "--tables", str(root))
    if release is not None:
        return CommandUsage(*words, release=release)

    usage = CommandUsage(*words, "--keys")
    if missing := DeltaTable(root / "events").to_pyarrow_dataset().count_rows(filter=pc.field("key").is_null()):
        raise Error(f"The table events lacks {missing:,} keys")
    return usage


def table(data: Mapping[str, Any]) -> Table:
    """Formats the figures."""
    rows = [
        (name, *(f"{median(data[figure][release]):,.1f}" for release in ("this", "other")), f"{data[ratio]:.2f}")
        for name, figure, ratio in (("Time, s", "seconds", "time_to_other"), ("CPU time, s", "cpu_s", "cpu_to_other"))
    ]
    title = f"The lineage job on {data['events']:,} events, medians of {len(data['seconds']['this'])} trials"
    return Table(title=title, columns=("figure", "this, with keys", "other", "ratio"), rows=rows)
