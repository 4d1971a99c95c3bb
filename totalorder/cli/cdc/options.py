"""The options that the `cdc` commands share."""

from typing import Annotated

import typer

ExcludedTables = Annotated[
    list[str] | None,
    typer.Option(
        "--exclude-table", metavar="SCHEMA.TABLE", help="A table to leave out; * matches any text. Repeatable."
    ),
]
ExcludedColumns = Annotated[
    list[str] | None,
    typer.Option("--exclude-column", metavar="SCHEMA.TABLE.COLUMN", help="A column to leave out. Repeatable."),
]
