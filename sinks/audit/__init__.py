"""Audits: SQL queries over the lineage tables that prove that the order held.

`auditor` loads the queries in sinks/audits/ and runs them on Spark. `cycles` supplies the one function that SQL cannot
express, and `report` renders the results as an HTML page.
"""

from totalorder.sinks.audit.auditor import (
    FEW_ROWS,
    KNOWN,
    NOT_JUDGED,
    SQL_CONF,
    Audit,
    Auditor,
    Result,
    StepReporter as Said,
    Verdict,
    audits,
    check_is_query,
    check_root,
    check_values,
    choose,
    parameters_of,
    parse_audit,
    read_audit,
    violated,
    words_of,
)

__all__ = [
    "FEW_ROWS",
    "KNOWN",
    "NOT_JUDGED",
    "SQL_CONF",
    "Audit",
    "Auditor",
    "Result",
    "Said",
    "Verdict",
    "audits",
    "check_is_query",
    "check_root",
    "check_values",
    "choose",
    "parameters_of",
    "parse_audit",
    "read_audit",
    "violated",
    "words_of",
]
