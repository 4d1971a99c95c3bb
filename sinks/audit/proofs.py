"""Writes the Delta table `proofs`, which records what each incremental audit checked and found."""

from collections.abc import Sequence
from datetime import UTC, datetime

import pyarrow as pa
from deltalake import write_deltalake
from deltalake.exceptions import DeltaError

from totalorder.errors import StateError
from totalorder.sinks.audit.evidence import Evidence
from totalorder.sinks.audit.failures import spark_errors
from totalorder.sinks.audit.verdicts import Result
from totalorder.sinks.decode import arrow_schema
from totalorder.sinks.local_reader import open_local
from totalorder.sinks.schema import PROOFS, PROOFS_NAME


def rows(results: Sequence[Result], time_s: float, after_g: int, through_g: int, *, acknowledged: bool) -> pa.Table:
    """Returns one row for each audit of a run."""
    found = []
    for result in results:
        is_violated = result.verdict == "violated"
        found.append(
            {
                "audit": result.audit.name,
                "audited_time": datetime.fromtimestamp(time_s, UTC),
                "verdict": "acknowledged" if is_violated and acknowledged else result.verdict,
                "after_g": after_g,
                "proven_g": after_g if is_violated else max(after_g, through_g),
                "violations": len(result.rows) if is_violated else 0,
                "rows_examined": result.rows_examined,
            }
        )
    return pa.Table.from_pylist(found, schema=arrow_schema(PROOFS))


def append(evidence: Evidence, added: pa.Table) -> None:
    """Appends rows, and creates the table if it is missing. The audit lock excludes other writers."""
    path = f"{evidence.root}/{PROOFS_NAME}"
    if open_local(evidence.root, "cuts") is None:  # Only Spark can use this root.
        with spark_errors(f"the table {path}"):
            evidence.spark().createDataFrame(added).coalesce(1).write.format("delta").mode("append").save(path)
        return
    try:
        write_deltalake(path, added, mode="append")
    except DeltaError as error:
        raise StateError(f"Cannot record the audits in {path}: {error}", remedy="Check that it is writable") from error
