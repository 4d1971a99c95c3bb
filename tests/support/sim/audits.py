"""Runs the audit SQL on the tables of a simulation run with DuckDB, which is about 80 times faster than Spark here.

sqlglot translates each file once per process. tests/sinks/test_audits_translated.py checks that the translations find
planted faults, and tests/integration/test_audits_simulated.py checks that they agree with Spark.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow as pa
from sim.checker import Checker
from sim.embedded_auditor import EmbeddedAuditor
from sim.simulation import Simulation

from totalorder.sequencer.wire.stamps import Source
from totalorder.sinks.audit.auditor import Auditor, Result, choose

_ALL_ROWS = 10**6


def check_audits(sim: Simulation, tables: Mapping[str, pa.Table]) -> None:
    """Raise AssertionError if an audit reports rows for a run that kept all guarantees."""
    with DuckAuditor(tables) as auditor:
        results = ask_all(auditor)
    for result in results:
        name, rows = result.audit.name, rows_of(result) if result.verdict == "violated" else []
        found = [row for row in rows if not any(excuse(sim, row) for excuse in _EXCUSES.get(name, ()))]
        assert not found, f"the audit {name} finds {len(found)} rows, first {found[0]}"


def _has_no_receipt(sim: Simulation, row: Mapping[str, Any]) -> bool:
    """Whether a process without receipts delivered the event, which looks like a gap once later ones have receipts."""
    mute = [process for process in sim.by_nonce.values() if process.id == row["subscriber"] and not process.receipts]
    place = Source(row["kafka_topic"], row["topic_id"], row["partition"]), row["offset"]
    is_skipped = bool(mute) and place in sim.cleaner.removed
    return is_skipped or any(event.g == row["g"] for process in mute for event in process.events)


def _is_forgotten(sim: Simulation, row: Mapping[str, Any]) -> bool:
    """Whether compaction removed a change that lineage read but no process saw, so the previous topic set stayed."""
    is_fenced = row.get("taken_over_g") is not None and row["g"] > row["taken_over_g"]
    return not is_fenced and row["g"] in Checker(sim).forgotten(row["subscriber"])


_EXCUSES = {"gaps": (_has_no_receipt, _is_forgotten), "subscribed": (_is_forgotten,)}
"""For each audit, the rows that a correct run may produce. See "Limits" in docs/operations/audits.md."""


class DuckAuditor(EmbeddedAuditor):
    """An auditor for tiny tables in memory. Use it as a context manager."""

    def __init__(self, tables: Mapping[str, pa.Table]) -> None:
        super().__init__({name: rows.combine_chunks() for name, rows in tables.items()}, threads=1)


def ask_all(auditor: Auditor, names: Sequence[str] = ()) -> list[Result]:
    """Run the named audits without a row limit. The default is all audits that need no parameter."""
    return [auditor.ask(audit, max_rows=_ALL_ROWS) for audit in choose(names)]


def rows_of(result: Result) -> list[dict[str, Any]]:
    """Return the rows as dictionaries keyed by column name."""
    return [dict(zip(result.columns, row, strict=True)) for row in result.rows]
