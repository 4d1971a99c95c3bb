"""`totalorder cdc verify`: compares a replica with its source."""

import sys
from typing import Annotated

import typer

from totalorder.cli.cdc.options import ExcludedColumns, ExcludedTables
from totalorder.cli.options import escape_controls, option
from totalorder.common.extras import require
from totalorder.errors import Error

HELP = """Compare a replica with its source, and name the rows that differ.

Both databases may be in use. A row is reported as different only if lag cannot explain it. The exit code is 0 if
everything is equal, 1 if something differs, and otherwise 2, which means that something could not be compared.
"""
_UNKNOWN = 2


def run(
    source: Annotated[str, option("--source URL", "The source: postgresql://USER@HOST/DATABASE.")],
    to: Annotated[str, option("--to URL", "The target of `cdc apply`.")],
    tables: Annotated[
        list[str] | None,
        option("--table SCHEMA.TABLE", "A table to compare. Repeatable.  [default: all of both databases]"),
    ] = None,
    excluded_tables: ExcludedTables = None,
    excluded_columns: ExcludedColumns = None,
    wait_s: Annotated[
        int, option("--timeout SECONDS", "After the scan, wait this long for rows that may lag.", min=0)
    ] = 60,
    caught_up: Annotated[
        bool, option("--caught-up", "Assume that the replica does not lag. Use it only while the source is idle.")
    ] = False,
    id: Annotated[  # noqa: A002
        str | None, option("--id", "The id of `cdc apply`, if several ids have written to the replica.")
    ] = None,
    max_rows: Annotated[
        int, option("--show ROWS", "Name this many rows of each table, and count the rest.", min=0)
    ] = 20,
) -> None:
    """Prints one line per difference. No failure exits with 1, which means "different"."""
    try:
        require("cdc")
        from totalorder.cdc.source.selection import Selection
        from totalorder.cdc.verify.run import verify

        verdict = verify(
            source,
            to,
            lambda line: print(escape_controls(line), flush=True),
            selection=Selection(
                tables=tables or (), excluded_tables=excluded_tables or (), excluded_columns=excluded_columns or ()
            ),
            id=id,
            caught_up=caught_up,
            wait_s=wait_s,
            max_rows=max_rows,
        )
    except Error as error:
        print(escape_controls(f"totalorder: {error}"), file=sys.stderr)
        raise typer.Exit(_UNKNOWN) from None
    raise typer.Exit(verdict.value)
