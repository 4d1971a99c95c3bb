"""Deletes the start of the tables, after the audits have passed there.

The floor is recorded before any row is deleted, and audits read only rows after it. An interrupted deletion therefore
leaves valid tables, and the next one finishes it.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import datetime

from totalorder.errors import StateError
from totalorder.sinks.audit import boundary
from totalorder.sinks.audit.commits import changes_since
from totalorder.sinks.audit.evidence import Evidence, before
from totalorder.sinks.audit.incremental import audit_incrementally
from totalorder.sinks.audit.verdicts import violated
from totalorder.sinks.audit.window import LASTING, Boundary, Window

_BOUNDS = "SELECT batch, g, cut, partitions, batch_time, cuts_offset, is_key FROM batches, cuts"
# The lineage job rereads cuts from the last key cut that later cuts continue, and compares them with the table.
_KEY_CUT = """
SELECT (SELECT count(*) FROM cuts), coalesce(max(cut), 0)
FROM (SELECT cut, max_by(is_key, cuts_offset) AS is_key FROM cuts GROUP BY cut) AS valid
WHERE is_key AND cut < (SELECT max(cut) FROM cuts)"""


@dataclass(frozen=True, kw_only=True)
class Floor:
    """The start of the retained rows. `held_by` names a subscriber whose pending events keep it earlier."""

    window: Window
    held_by: str | None


def raise_floor(evidence: Evidence, time: datetime) -> Floor:
    """Audits what is new, and moves the floor to the last batch before `time` that nothing needs any more.

    The caller must hold `evidence.locked()`. Raises StateError if an audit is violated.
    """
    outcome = audit_incrementally(evidence)
    if violated(outcome.results):
        names = ", ".join(result.audit.name for result in outcome.results if result.verdict == "violated")
        raise StateError(
            f"No rows were deleted, because audits are violated: {names}",
            remedy="Run `totalorder audit --incremental` to see the violations",
        )
    progress, retained = evidence.progress.read(), evidence.progress.retained()
    with evidence.open(retained, [_BOUNDS]) as auditor:
        ((cuts, key_cut),) = auditor.query(_KEY_CUT)[1]
        wanted = f"{before(time)} AND g <= {outcome.proven_g}" + (f" AND cut < {key_cut}" if cuts else "")
        at = unheld = boundary.last_boundary(auditor, wanted)
        if outcome.awaited is not None:
            at = boundary.last_boundary(auditor, f"{wanted} AND g < {outcome.awaited[1]}")
    held_by = outcome.awaited[0] if outcome.awaited is not None and at != unheld else None
    if at is None or at <= retained.after:
        return Floor(window=retained, held_by=held_by)
    start = next((one for one in reversed(progress.checkpoints) if one.at <= at), progress.floor)
    with evidence.open(evidence.progress.window(start, at), boundary.QUERIES) as auditor:
        baseline = boundary.summary(auditor, at)
    if not changes_since(evidence.files, progress.commits).spare(at):
        raise StateError(
            f"No rows were deleted, because rows up to position {at.g:,} arrived after the audits had run",
            remedy="Run the command again, or choose an earlier time",
        )
    later = tuple(one for one in progress.checkpoints if one.at > at)
    evidence.progress.write(replace(progress, floor=evidence.progress.add(at, baseline), checkpoints=later))
    return Floor(window=Window(after=at, facts=baseline), held_by=held_by)


def obsolete(floor: Window) -> Iterator[tuple[str, str]]:
    """Yields each table with the SQL condition for the rows that neither the audits nor the lineage job need.

    The job resumes from the last batch, response and receipts, and rebuilds the groups from all subscription changes.
    """
    at: Boundary = floor.after
    if not at.batch:
        return
    facts = floor.baseline.to_pylist()
    earlier = [
        f"(receipts_partition = {row['partition']} AND receipts_offset < {row['offset']})"
        for row in facts
        if row["kind"] == "receipts"
    ]
    if earlier:
        yield "deliveries", f"g <= {at.g} AND ({' OR '.join(earlier)})"
    yield "events", f"g <= {at.g} AND batch <= {at.batch}"
    yield "batches", f"batch < {at.batch}"
    yield "cuts", f"cut <= {at.cut}"
    for row in facts:
        if row["kind"] == "response" and row.get("g") is not None:
            yield "subscriptions", f"g < {row['g']} AND batch < {at.batch} AND kind NOT IN {LASTING}"
