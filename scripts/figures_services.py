"""The stored result of `totalorder bench services`. It has its own file, so that it can be replaced by itself."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from figures_results import ROOT, Comparison, Run, Spread, comparisons, rounded

RESULT = ROOT / "docs/performance/services.json"
COMMAND = "services --quick"
_SIZES = ("seconds", "events", "batch_size")
_KEPT = ("part", "title", "is_cost", "must")


def stored() -> Run | None:
    """Return the stored result, if there is one."""
    return json.loads(RESULT.read_text(encoding="utf-8")) if RESULT.exists() else None


def result_of(outputs: Sequence[Mapping[str, Any]]) -> Run:
    """Combine the JSON outputs of runs with `--only`. A later row replaces an earlier one of the same name.

    Raises ValueError if the runs have different sizes.
    """
    sizes = [{name: output[name] for name in _SIZES} for output in outputs]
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
