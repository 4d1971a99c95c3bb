"""`totalorder catalog`: prints the statements that register the tables, views and audits in a Spark catalog."""

import re
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.jobs.rows import write_lines
from totalorder.cli.jobs.tables import Config, Spark, Tables, failures_exit_2, lazy_session, located
from totalorder.cli.options import option
from totalorder.errors import SettingsError

if TYPE_CHECKING:
    from totalorder.sinks.audit.evidence import Evidence

_HELP = """Print the SQL that registers the lineage tables, their views and the audits in a Spark catalog.

Run the output with spark-sql or any Spark session that has Delta Lake. The views need nothing from totalorder. The
audits that cannot be views are listed at the top.
"""
_SCHEMA = re.compile(r"[\w-]+(\.[\w-]+)?", re.ASCII)
_START = "SELECT max(domain), min(batch) FROM batches"


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("catalog", short_help="Print the SQL that registers the tables and audits in Spark.", help=_HELP)(run)


@failures_exit_2()
def run(
    tables: Tables = None,
    schema: Annotated[
        str | None, option("--schema [CATALOG.]NAME", "The schema to create.  [default: totalorder_DOMAIN]")
    ] = None,
    spark: Spark = None,
    config: Config = None,
) -> None:
    """Prints the statements."""
    from totalorder.sinks.audit.definitions import audits
    from totalorder.sinks.audit.evidence import Evidence
    from totalorder.sinks.audit.query import catalog
    from totalorder.sinks.schema import PROOFS_NAME

    if schema is not None and not _SCHEMA.fullmatch(schema):
        raise SettingsError(f"Invalid name: --schema {schema}", remedy="Use letters, digits and underscores")

    with lazy_session(*located(config, tables, spark)) as (root, session):
        evidence = Evidence(root, session)
        window = evidence.progress.retained()
        with evidence.open(window, [_START]) as auditor:
            ((domain, first_batch),) = auditor.query(_START)[1]
        _check_migrated(evidence)
        has_proofs = bool(evidence.files.names(f"{PROOFS_NAME}/_delta_log"))

    schema = schema or catalog.default_schema(domain)
    write_lines([catalog.script(evidence.root, schema, window, first_batch=first_batch or 1, has_proofs=has_proofs)])
    left_out = ", ".join(audit.name for audit in audits() if catalog.obstacle(audit))
    print(f"These audits cannot be views, and need `totalorder audit`: {left_out}.", file=sys.stderr)


def _check_migrated(evidence: "Evidence") -> None:
    """Raises SettingsError if a table lacks a column. A view could not show it as null and also notice its arrival."""
    from totalorder.sinks.audit.query.root import table_path
    from totalorder.sinks.delta_files import data_files
    from totalorder.sinks.schema import TABLES

    for name, table in TABLES.items():
        path, files = table_path(evidence.root, name), data_files(evidence.root, name)
        columns = evidence.spark().read.format("delta").load(path).columns if files is None else files.columns
        if missing := [column for column in table.names if column not in columns]:
            raise SettingsError(
                f"The table {path} was written by an earlier release, and has no column {', '.join(missing)}",
                remedy="Start this release's lineage job on the tables once, which adds the columns",
            )
