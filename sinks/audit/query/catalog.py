"""Writes the SQL statements that register the tables, views and audits in a Spark catalog.

The catalog's views run without this package. They cannot read the folder `_audit`, so the script contains what
retention has left there as constants, and the views fail once retention has deleted more.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import count

import numpy as np

from totalorder.sinks import chunking
from totalorder.sinks.audit.definitions import Audit, audits
from totalorder.sinks.audit.query.root import table_path
from totalorder.sinks.audit.query.sql_text import literal, without_comments, words_of
from totalorder.sinks.audit.window import BASELINE_TYPES, Window
from totalorder.sinks.schema import PROOFS_NAME, TABLES

_PART_BYTES = 30_000
"""The most constants in one view. Derby, Spark's default metastore, stores at most 32,700 characters of a view."""
_UNION = "\nUNION ALL\n"
_OUTDATED = (
    "Retention has deleted rows since these views were created. Run `totalorder catalog` and its statements again"
)


def default_schema(domain: str | None) -> str:
    """Returns the name of a domain's schema, with only the characters that every catalog accepts."""
    return "totalorder" if domain is None else f"totalorder_{re.sub(r'[^a-z0-9]', '_', domain.lower())}"


def view_name(audit: Audit) -> str:
    """Returns the name of a view, a check or a report in the catalog."""
    prefix = "report" if audit.judges == "never" else "audit"
    return audit.view or f"{prefix}_{audit.name.replace('-', '_')}"


def obstacle(audit: Audit) -> str | None:
    """Returns why an audit cannot be a view, or None if it can."""
    if audit.parameters:
        return f"it needs a value for {' and '.join(audit.parameters)}"
    if "find_circle" in words_of(audit.sql):
        return "its search for cycles is a Python function"
    return None


def script(root: str, schema: str, window: Window, *, first_batch: int, has_proofs: bool) -> str:
    """Returns the statements. They can be run again, and change no table.

    Args:
        root: The absolute path or the URI of the tables.
        schema: The schema to create, optionally with its catalog. It must need no quoting beyond backticks.
        window: The rows that retention has kept.
        first_batch: The first batch of that window.
        has_proofs: Whether the table `proofs` exists.
    """
    quoted = ".".join(f"`{part}`" for part in schema.split("."))
    names = [*TABLES, *([PROOFS_NAME] if has_proofs else [])]
    tables = [
        f"CREATE TABLE IF NOT EXISTS {name} USING delta LOCATION {literal(table_path(root, name))}" for name in names
    ]

    # The views come first, and each of them uses only earlier ones.
    possible = sorted((audit for audit in audits() if obstacle(audit) is None), key=lambda audit: not audit.view)
    views = [
        f"CREATE OR REPLACE VIEW {view_name(audit)} COMMENT {literal(audit.title)} AS\n{_query(audit, quoted, window)}"
        for audit in possible
    ]
    statements = [
        f"CREATE SCHEMA IF NOT EXISTS {quoted}",
        f"USE {quoted}",
        *tables,
        *_baseline(window, first_batch),
        *views,
    ]
    return "\n".join(_comments()) + "\n\n" + "\n\n".join(f"{statement};" for statement in statements)


def _comments() -> Iterator[str]:
    yield "-- Registers the lineage tables of totalorder, and its audits as views. It needs Spark with Delta Lake."
    yield "-- The rows of a view audit_NAME are violations. A view report_NAME only informs."
    yield "-- A table that is already registered keeps its location, so use another schema for another root."
    yield "--"
    yield "-- These audits cannot be views. Run them with: totalorder audit --only NAME"
    for audit in audits():
        if (reason := obstacle(audit)) is not None:
            yield f"--   {audit.name}: {reason}"


def _query(audit: Audit, schema: str, window: Window) -> str:
    """Returns an audit's SQL without comments. After retention, it sees only the window's rows of each table."""
    sql = without_comments(audit.sql)
    retained = [
        f"{name} AS (SELECT * FROM {schema}.{name} WHERE {condition})"
        for name in TABLES
        if name in words_of(sql) and (condition := window.where(name))
    ]
    if not retained:
        return sql
    rest = f",\n{sql.removeprefix('WITH').lstrip()}" if sql.startswith("WITH") else f"\n{sql}"
    return "WITH " + ",\n".join(retained) + rest


def _baseline(window: Window, first_batch: int) -> Iterator[str]:
    """Yields the statements for the view `baseline`, and first for further views if its rows do not fit in one.

    Its first SELECT has no rows, but fails if the view is outdated.
    """
    nulls = ", ".join(f"CAST(NULL AS {kind}) AS `{name}`" for name, kind in BASELINE_TYPES.items() if name != "kind")
    guard = f"CASE WHEN min(batch) > {first_batch} THEN CAST(raise_error({literal(_OUTDATED)}) AS STRING) END"
    first = f"SELECT kind, {nulls}\nFROM (SELECT {guard} AS kind FROM batches) WHERE kind IS NOT NULL"

    rows = [", ".join(literal(row[name]) for name in BASELINE_TYPES) for row in window.baseline.to_pylist()]
    typed = enumerate(BASELINE_TYPES.items(), 1)
    casts = ", ".join(f"CAST(col{at} AS {kind}) AS `{name}`" for at, (name, kind) in typed)
    selects = [f"SELECT {casts} FROM VALUES\n{part}" for part in _packed([f"  ({row})" for row in rows], ",\n")]

    names, comment = (f"baseline_part_{number}" for number in count(1)), literal("Some rows of the view baseline")
    while len(selects) > 1:
        parts = {next(names): sql for sql in selects}
        yield from (f"CREATE OR REPLACE VIEW {name} COMMENT {comment} AS\n{sql}" for name, sql in parts.items())
        selects = _packed([f"SELECT * FROM {name}" for name in parts], _UNION)

    comment = literal("The summary of the rows that retention has deleted")
    yield f"CREATE OR REPLACE VIEW baseline COMMENT {comment} AS\n" + _UNION.join([first, *selects])


def _packed(items: Sequence[str], separator: str) -> list[str]:
    """Joins the items into as few texts of at most `_PART_BYTES` as their order allows."""
    sizes = np.array([len(item.encode()) + len(separator) for item in items], np.int64)
    return [separator.join(items[first:end]) for first, end in chunking.runs(sizes, _PART_BYTES)]
