"""`totalorder sql`: runs an SQL query on the lineage tables."""

from typing import Annotated

import typer

from totalorder.cli.jobs.audit import Parameters, parameters, show_rows
from totalorder.cli.jobs.tables import Config, Spark, Tables, failures_exit_2, located, opened
from totalorder.cli.options import Json, json_line, notice_if_slow


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command(
        "sql",
        help="Query the lineage tables with SQL. They include events, deliveries, subscriptions, sequencing_groups "
        "and batches.",
    )(run)


@failures_exit_2()
def run(
    query: Annotated[
        str, typer.Argument(metavar="SELECT…", help="Spark SQL on the tables in docs/reference/lineage-schema.md.")
    ],
    tables: Tables = None,
    max_rows: Annotated[int, typer.Option("--rows", min=1, metavar="N", help="Show at most this many rows.")] = 1000,
    param: Parameters = None,
    spark: Spark = None,
    as_json: Json = False,
    config: Config = None,
) -> None:
    """Prints what the query returns."""
    from totalorder.sinks.audit.auditor import check_is_query, check_values, parameters_of

    values = parameters(param)
    check_is_query(query, "the query")
    check_values({"the query": parameters_of(query)}, values)
    with opened(*located(config, tables, spark), [query], on_spark=True) as engine:
        engine.check(query, values)
        with notice_if_slow("Running the query …"):
            columns, rows = engine.query(query, values, max_rows=max_rows + 1)
    if as_json:
        for row in rows[:max_rows]:
            print(json_line(dict(zip(columns, row, strict=True))))
        return
    from rich.console import Console

    show_rows(Console(highlight=False), columns, rows[:max_rows], more=len(rows) > max_rows)
