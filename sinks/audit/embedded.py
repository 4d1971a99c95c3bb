"""Runs the built-in audits in this process with DuckDB, which needs no JVM and starts a query in milliseconds.

The SQL is the same as on Spark, and sqlglot translates each query once. Only this project's queries are known to
translate correctly (tests/integration/test_audits_simulated.py), so a user's SQL always runs on Spark.
"""

import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Self

import duckdb
import pyarrow as pa
import sqlglot
from sqlglot import exp

from totalorder.errors import LimitExceeded, SettingsError
from totalorder.sinks.audit.auditor import Auditor, StepReporter, audits, words_used
from totalorder.sinks.audit.cycles import CycleFinder
from totalorder.sinks.audit.window import WHOLE, Window

_CONFIG = {"memory_limit": "2GB", "autoinstall_known_extensions": "false", "preserve_insertion_order": "false"}
_CYCLE_CALL = re.compile(r"find_circle\(TABLE\((\w+)\) WITH SINGLE PARTITION ORDER BY \(([^)]*)\)\)$")
"""Matches the call of a Python table function that only Spark has. Here the query stops at that function's input."""
_FETCHED = 10_000
_USE_SPARK = "Run the audits on Spark, with --engine spark"


class EmbeddedAuditor(Auditor):
    """An `Auditor` on DuckDB. It uses up to 2 GB of memory, and a temporary directory beyond that.

    Args:
        tables: Each table's rows in the window, which are read in the given order. Columns that no query names may be
            missing.
        sql: The queries that will run. By default, all views are prepared.
        window: The window that the rows belong to.
        threads: The number of threads. By default there is one for each core.
    """

    def __init__(
        self,
        tables: Mapping[str, pa.Table | pa.RecordBatchReader],
        *,
        sql: Iterable[str] | None = None,
        window: Window = WHOLE,
        threads: int | None = None,
    ) -> None:
        self.window = window
        self._counts = {}
        self._spilled = tempfile.TemporaryDirectory(prefix="totalorder-audit-")
        config: dict[str, Any] = _CONFIG | {"temp_directory": self._spilled.name}
        self._duck = duckdb.connect(config=config | ({"threads": threads} if threads else {}))
        words = words_used(sql)
        self._views = {audit.view: audit.sql for audit in audits() if audit.view and audit.view in words}
        try:
            self._duck.execute("SET enable_progress_bar = false")
            for name, rows in {**tables, "baseline": window.baseline}.items():
                with _errors(f"the table {name}"):
                    self._duck.from_arrow(rows).create(name)
                    self._counts[name] = len(self._duck.table(name))
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Frees the rows."""
        self._duck.close()
        self._spilled.cleanup()

    def interrupt(self) -> None:
        """Makes a query that runs in another thread raise Error."""
        self._duck.interrupt()

    def check(self, questions: Mapping[str, str], values: Mapping[str, str] = {}) -> None:  # noqa: ARG002
        """Accepts only an empty `questions`, because a user's SQL runs on Spark."""
        assert not questions

    def count(self, said: StepReporter) -> None:
        """Does nothing, because the tables are already read."""

    def query(
        self, sql: str, values: Mapping[str, str] = {}, *, max_rows: int | None = None, where: str = "the query"
    ) -> tuple[tuple[str, ...], list[tuple[Any, ...]]]:
        """Returns the result that Spark would return. The query must have no parameters and return no times."""
        assert not values
        given, circles = _CYCLE_CALL.subn(r"\1 ORDER BY \2", sql)
        with _errors(where):
            words = words_used([sql]) if self._views else set()
            for view in [view for view in self._views if view in words]:
                self._duck.execute(f"CREATE TABLE {view} AS {_translated(self._views.pop(view))}")
            found = self._duck.execute(_translated(given))
            columns = tuple(column[0] for column in found.description)
            if not circles:
                return columns, found.fetchall() if max_rows is None else found.fetchmany(max_rows)
            search = CycleFinder()
            while rows := found.fetchmany(_FETCHED):
                for row in rows:
                    search.eval(dict(zip(columns, row, strict=True)))
        links: list[tuple[Any, ...]] = list(map(tuple, search.terminate()))
        return tuple(part.split()[0] for part in CycleFinder.RETURNS.split(",")), links[:max_rows]


@contextmanager
def _errors(where: str) -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        if str(error) == "Query interrupted":  # DuckDB reports Ctrl-C this way.
            raise KeyboardInterrupt from None
        raise
    except duckdb.OutOfMemoryException as error:
        raise LimitExceeded(f"Out of memory: {where} is too large for DuckDB", remedy=_USE_SPARK) from error
    except (duckdb.Error, sqlglot.errors.SqlglotError) as error:
        reason = str(error).partition("\n")[0]
        raise SettingsError(f"DuckDB failed in {where}: {reason}", remedy=_USE_SPARK) from error


@lru_cache(maxsize=256)
def _translated(sql: str) -> str:
    tree = sqlglot.parse_one(sql, read="spark")
    for rewrite in (_entries_exploded, _fields_named, _counted_from_one, _percentiles_exact):
        tree = tree.transform(rewrite, copy=False)
    # Quote all names, because `at` and `offset` are keywords in DuckDB.
    return tree.sql("duckdb", identify=True, copy=False, unsupported_level=sqlglot.ErrorLevel.RAISE)


def _entries_exploded(node: exp.Expr) -> exp.Expr:
    """DuckDB can unnest lists but not maps. An explode that yields two columns is taken to be a map."""
    if not (isinstance(node, exp.Lateral) and type(node.this) is exp.Explode and len(node.alias_column_names) == 2):
        return node
    source, (key, value) = node.this.this.sql("duckdb"), node.alias_column_names
    both = f"SELECT unnest(map_keys({source})) AS {key}, unnest(map_values({source})) AS {value}"
    return exp.Join(this=exp.Lateral(this=sqlglot.parse_one(f"({both})", read="duckdb")), kind="CROSS")


def _fields_named(node: exp.Expr) -> exp.Expr:
    """Aliases the struct field `a.b` as `b`. Spark does so implicitly for ORDER BY, but DuckDB does not."""
    if isinstance(node, exp.Column) and node.table and isinstance(node.parent, exp.Select) and not node.is_star:
        return exp.alias_(node, node.name) if node.arg_key == "expressions" else node
    return node


def _counted_from_one(node: exp.Expr) -> exp.Expr:
    """Turns Spark's `a[0]` into DuckDB's `a[1]`. sqlglot shifts an index only if it knows that `a` is a list."""
    if isinstance(node, exp.Bracket) and node.expressions[0].is_int:
        return exp.Anonymous(this="list_extract", expressions=[node.this, node.expressions[0] + 1])
    return node


def _percentiles_exact(node: exp.Expr) -> exp.Expr:
    """Uses exact percentiles, because DuckDB's estimate differs from Spark's even for a few rows."""
    if isinstance(node, exp.ApproxQuantile):
        return exp.Anonymous(this="quantile_disc", expressions=[node.this, node.args["quantile"]])
    return node
