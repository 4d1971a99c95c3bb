"""Audits: SQL queries over the lineage tables that prove that the order held.

`definitions` loads the queries in sinks/audits/, and `verdicts` runs them on an engine from `query`. `cycles`
supplies the one function that SQL cannot express, and `report` renders the results as an HTML page.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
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


def __getattr__(name: str) -> object:
    """Loads a name on first use, so that the modules that need no Spark do not import it."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.auditor"), "StepReporter" if name == "Said" else name)
