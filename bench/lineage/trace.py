"""Times `trace` by key, in turns with another release's report `who-received` about the same event."""

from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Any

import pyarrow.compute as pc
from deltalake import DeltaTable

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.outcome import Table, progress
from totalorder.bench.lineage.releases import root_of
from totalorder.bench.lineage.usage import CommandUsage


def measure(deployment: Deployment, against: Path, *, events: int, trials: int) -> dict[str, Any]:
    """Queries the tables that each release has written. `trace` fails if it does not find the event."""
    this, other = root_of(deployment, "this"), root_of(deployment, "other")
    rows = DeltaTable(this / "events").to_pyarrow_dataset()
    (event,) = rows.head(1, columns=["topic", "n", "key"], filter=pc.field("g") >= events // 2).to_pylist()
    report = ("audit", "--only", "who-received", "--param", f"topic={event['topic']}", "--param", f"n={event['n']}")

    seconds: dict[str, list[float]] = {"trace": [], "who_received": []}
    for trial in range(trials):
        seconds["trace"].append(CommandUsage("trace", "--key", event["key"].decode(), "--tables", str(this)).seconds)
        seconds["who_received"].append(CommandUsage(*report, "--tables", str(other), release=against).seconds)
        progress(f"Trial {trial + 1}: " + ", ".join(f"{name} {times[-1]:.2f} s" for name, times in seconds.items()))

    ratio = median(seconds["trace"]) / median(seconds["who_received"])
    return {"events": events, "seconds": seconds, "time_to_other": ratio}


def table(data: Mapping[str, Any]) -> Table:
    """Formats the figures."""
    row = ("Time, s", *(f"{median(times):,.2f}" for times in data["seconds"].values()), f"{data['time_to_other']:.3f}")
    title = f"One event among {data['events']:,}, medians of {len(data['seconds']['trace'])} trials"
    return Table(title=title, columns=("figure", "trace", "the other's who-received", "ratio"), rows=[row])
