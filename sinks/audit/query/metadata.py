"""Answers SHOW TABLES and DESCRIBE from the schema, with Spark's columns and without starting it."""

import os

from totalorder.sinks.audit.definitions import audits
from totalorder.sinks.audit.query.engine import Row
from totalorder.sinks.audit.query.root import table_path
from totalorder.sinks.audit.query.sql_text import tokens_of
from totalorder.sinks.schema import PROOFS, PROOFS_NAME, TABLES


def is_metadata(sql: str) -> bool:
    """Returns whether a statement starts with SHOW or DESCRIBE. Such a statement changes nothing."""
    return _words(sql)[:1] in (["show"], ["describe"], ["desc"])


def answer(root: str, sql: str) -> tuple[tuple[str, ...], list[Row]] | None:
    """Returns the columns and rows of SHOW TABLES or of DESCRIBE for a table, or None if the statement needs Spark."""
    if "://" in root:
        return None
    tables = dict(TABLES)
    if os.path.isdir(f"{table_path(root, PROOFS_NAME)}/_delta_log"):
        tables[PROOFS_NAME] = PROOFS

    match _words(sql):
        case ["show", "tables"]:
            names = sorted([*tables, "baseline", *(audit.view for audit in audits() if audit.view)])
            return ("namespace", "tableName", "isTemporary"), [("", name, True) for name in names]
        case ["describe" | "desc", "table", name] | ["describe" | "desc", name] if name in tables:
            rows = [(column.name, column.type.lower(), column.comment) for column in tables[name].columns]
            return ("col_name", "data_type", "comment"), list(rows)
    return None


def _words(sql: str) -> list[str]:
    return [token.text.strip("`").lower() for token in tokens_of(sql)]
