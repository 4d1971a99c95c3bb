"""The part of `totalorder cdc check` that reads the source and the target."""

from collections.abc import Mapping
from dataclasses import replace

from totalorder.cdc.check import Finding
from totalorder.cdc.replica.database import choose_tables, connected
from totalorder.cdc.replica.tables import Table, with_partitions
from totalorder.cdc.replica.target import Target
from totalorder.cdc.source.catalog import read_catalog
from totalorder.cdc.source.problems import SourceCheck
from totalorder.cdc.source.selection import Selection


def check_databases(
    source_url: str | None,
    target_url: str | None,
    selection: Selection,
    settings: Mapping[str, str] | None,
    publication: str | None,
) -> tuple[list[str], list[Finding]]:
    """Returns the tables that need a topic, and the findings for each database that is given."""
    names: list[str] = []
    findings: list[Finding] = []
    copies, given = None, settings or {}
    if target_url is not None:
        with connected(target_url) as target:
            copies = {table.name: table for table in target.read_tables()}
            names, findings = _check_target(target, copies, selection)
    if source_url is None:
        return names, [*findings, Finding("The source's tables were not checked. Give --source", is_problem=False)]
    with connected(source_url, role="source") as source:
        catalog = read_catalog(
            source,
            publication=publication or given.get("publication.name", "dbz_publication"),
            slot=given.get("slot.name", "debezium"),
            user=given.get("database.user", ""),
        )
    check = SourceCheck(catalog, selection, copies, settings)
    return check.with_topics, [*check.findings(), *findings]


def _check_target(target: Target, tables: Mapping[str, Table], selection: Selection) -> tuple[list[str], list[Finding]]:
    present = [name for name in selection.listed if name in tables]
    chosen = replace(selection, tables=present).choose(tables) if present or not selection.listed else set()
    chosen |= set(selection.listed)
    if tables and not chosen:
        return [], [Finding("The target has no table to replicate. Check --to and --exclude-table")]
    names, problems = choose_tables(target, sorted(chosen))
    parents = {name for name, table in tables.items() if table.is_partitioned}
    named = parents.intersection(present)  # Only the source shows whether its changes have the partitions' names.
    left_out = (parents | with_partitions(named, tables)) - named
    return [name for name in names if name not in left_out], [Finding(text.removesuffix(".")) for text in problems]
