"""The options that the `cdc` commands share."""

from typing import Annotated

from totalorder.cli.options import option

ExcludedTables = Annotated[
    list[str] | None, option("--exclude-table SCHEMA.TABLE", "A table to leave out; * matches any text. Repeatable.")
]
ExcludedColumns = Annotated[
    list[str] | None, option("--exclude-column SCHEMA.TABLE.COLUMN", "A column to leave out. Repeatable.")
]
