"""The stored results of `bench services` and `bench replicas`. Each has a file, so that it can be replaced alone."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from figures_results import ROOT, Comparison, Run, Spread, comparisons, rounded

COMMANDS = {
    "services": "services --quick",
    "replicas": "replicas --only constraints --only queries --only requests --only rows",
}
_SIZES = ("seconds", "events", "batch_size")
_KEPT = ("part", "title")


def file_of(benchmark: str) -> Path:
    """Return where a benchmark's result is stored."""
    return ROOT / f"docs/performance/{benchmark}.json"


def stored() -> dict[str, Run]:
    """Return the stored result of each benchmark that has one."""
    files = {name: file_of(name) for name in COMMANDS}
    return {name: json.loads(file.read_text(encoding="utf-8")) for name, file in files.items() if file.exists()}


def result_of(outputs: Sequence[Mapping[str, Any]]) -> Run:
    """Combine the JSON outputs of runs with `--only`. A later row replaces an earlier one of the same name.

    Raises ValueError if the runs have different sizes.
    """
    sizes = [{name: output[name] for name in _SIZES if name in output} for output in outputs]
    if any(size != sizes[0] for size in sizes):
        raise ValueError(f"the runs have different sizes: {sizes}")

    rows = {}
    for row in (row for output in outputs for row in output["rows"]):
        trials = {role: [rounded(trial[row["figure"]]) for trial in own] for role, own in row["trials"].items()}
        rows[row["name"]] = {name: row[name] for name in _KEPT} | trials
    return sizes[0] | {"rows": rows}


def comparison(row: Mapping[str, Any]) -> Comparison:
    """Summarize a row that has a baseline."""
    return comparisons([{"trials": {"row": list(zip(row["this"], row["baseline"], strict=True))}}])["row"]


def spread(row: Mapping[str, Any]) -> Spread:
    """Summarize a row's own trials."""
    return Spread.of(row["this"])
