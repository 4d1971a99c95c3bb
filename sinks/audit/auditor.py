"""Loads and runs audits: SQL queries that return violations in the lineage tables (docs/operations/audits.md).

An audit is a file in `audits/`. It starts with the header comments `-- title:`, `-- proves:`, `-- how:` and `--
limits:`, followed by Spark SQL over views named after the tables. `-- judges:` sets when returned rows are a violation:
"always" (the default), "never" (for a report) or "min_subscriptions = 1". `-- subject:` names the table being checked
if the query also reads others. A file with `-- view: NAME` defines a view for other audits.
"""

import os
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import AbstractContextManager
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Any, Literal

from pyspark.sql import (
    DataFrame,
    SparkSession,
    functions as F,  # noqa: N812
)
from pyspark.sql.types import (
    ArrayType,
    CalendarIntervalType,
    DataType,
    DateType,
    MapType,
    StringType,
    StructField,
    StructType,
    TimestampNTZType,
    TimestampType,
    VariantType,
    YearMonthIntervalType,
)
from pyspark.sql.udtf import UserDefinedTableFunction

from totalorder.errors import RUN_UPGRADE, SettingsError
from totalorder.jobs.storage.files import files_of
from totalorder.sinks.audit.cycles import CycleFinder
from totalorder.sinks.audit.failures import spark_errors
from totalorder.sinks.audit.progress import ProgressFiles
from totalorder.sinks.audit.window import WHOLE, Window
from totalorder.sinks.delta_api import is_table
from totalorder.sinks.local_reader import read_small
from totalorder.sinks.schema import PROOFS_NAME, TABLES
from totalorder.sinks.session import INTERPRETED
from totalorder.user_input import decode_text

Verdict = Literal["holds", "violated", "empty", "information"]
"""The outcome of an audit. "empty" means that there was nothing to check."""

SQL_CONF = {"spark.sql.shuffle.partitions": "4"}
FEW_ROWS = INTERPRETED | {"spark.sql.shuffle.partitions": "1", "spark.sql.adaptive.enabled": "false"}
"""Spark settings for tiny tables, where adaptive replanning and extra tasks cost more than the rows do."""
_FEW = 20_000
"""The maximum total number of rows for which FEW_ROWS applies."""

_ADVICE = "Set --tables to the root that `totalorder lineage` writes to, which has a folder for each table"
_HEAD = re.compile(r"-- (\w+): (.*)")
_WORDS = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|--[^\n]*|(?<![:\w]):([A-Za-z_]\w*)|(\w+)""", re.DOTALL)
_COMMENT = re.compile(r"/\*.*?\*/", re.DOTALL)
_QUERY_KEYWORDS = ("SELECT", "WITH", "FROM", "VALUES", "TABLE")
_CHANGING = {"INSERT", "DELETE", "UPDATE", "MERGE"}
_FIND_CYCLE = "find_circle"
_CAST_TO_STRING = (
    TimestampType,
    TimestampNTZType,
    DateType,
    YearMonthIntervalType,
    CalendarIntervalType,
    VariantType,
)
KNOWN = "SELECT through_g, newest_g FROM complete"
NOT_JUDGED = """
WITH granted AS (SELECT subscriber, nonce, g FROM subscriptions WHERE kind = 'granted'),
heard AS (
  SELECT subscriber, nonce FROM deliveries UNION SELECT subscriber, nonce FROM baseline WHERE kind = 'process'
),
pending AS (
  SELECT subscriber, granted_g FROM owed WHERE NOT was_received AND NOT was_passed_over
  UNION
  SELECT subscriber, granted_g FROM baseline WHERE kind = 'pending'
),
-- Processes without receipts that had pending events which no other process of their id reported.
mute AS (
  SELECT DISTINCT granted.subscriber, granted.nonce
  FROM pending JOIN granted ON granted.subscriber = pending.subscriber AND granted.g = pending.granted_g
    LEFT ANTI JOIN heard ON heard.subscriber = granted.subscriber AND heard.nonce = granted.nonce
)
SELECT DISTINCT subscriber FROM granted LEFT ANTI JOIN heard USING (subscriber)
-- Without a baseline, earlier receipts are unknown, so only subscribers with pending events are listed.
WHERE subscriber IN (SELECT subscriber FROM pending) OR (SELECT count(*) FROM baseline WHERE kind = 'bare start') = 0
UNION ALL
SELECT concat(subscriber, ' (process ', nonce, ')') FROM mute LEFT SEMI JOIN heard USING (subscriber)
ORDER BY subscriber
"""
# The order in which to read the tables while the job writes. A batch is added after its events, so reading events later
# misses none. The valid version of a cut is written before its stamps, so cuts are read last.
READ_ORDER = ("deliveries", "batches", "subscriptions", "sequencing_groups", "events", "cuts")
StepReporter = Callable[[str], AbstractContextManager[None]]
"""A context manager that shows a progress message while its block runs."""
_JUDGES = ("always", "never", "min_subscriptions = 1")


@dataclass(frozen=True, kw_only=True)
class Audit:
    """One audit or view, parsed from the file `name`.sql.

    `judges` sets when returned rows are a violation, and `view` is the view's name if the file defines one. `subject`
    is the table being checked, or empty for all tables that the query reads.
    """

    name: str
    title: str
    proves: str
    how: str
    limits: str
    judges: str
    subject: str
    view: str
    sql: str

    @property
    def parameters(self) -> tuple[str, ...]:
        """The names of the required parameters, which the SQL writes as `:name`."""
        return parameters_of(self.sql)

    def titled(self, values: Mapping[str, str]) -> str:
        """Returns the title with the parameter values filled in."""
        title = self.title
        for name in self.parameters:
            title = title.replace(f":{name}", values[name])
        return title


@dataclass(frozen=True, kw_only=True)
class Result:
    """An audit's verdict and first rows. `more` marks truncation, and `rows_examined` counts the tables read."""

    audit: Audit
    title: str
    verdict: Verdict
    rows_examined: int
    seconds: float
    columns: tuple[str, ...]
    rows: tuple[tuple[Any, ...], ...]
    more: bool


@cache
def audits() -> tuple[Audit, ...]:
    """Returns all built-in audits and views, sorted by name with reports last. A view uses only earlier views."""
    folder = files("totalorder.sinks") / "audits"
    found = [
        parse_audit(path.name.removesuffix(".sql"), path.read_text(encoding="utf-8"))
        for path in folder.iterdir()
        if path.name.endswith(".sql")
    ]
    return tuple(sorted(found, key=lambda audit: (audit.judges == "never", audit.name)))


def read_audit(path: Path) -> Audit:
    """Reads a user's audit file, in which the header is optional. Raises SettingsError."""
    try:
        audit = parse_audit(path.stem, decode_text(path.read_bytes()))
    except OSError as error:
        raise SettingsError(f"Cannot read the audit {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise SettingsError(f"Cannot read the audit {path}: it is not UTF-8 text") from None
    check_is_query(audit.sql, f"the audit {path}")
    return audit


def parse_audit(name: str, text: str) -> Audit:
    """Splits the header from the SQL. A header line without a key continues the previous line."""
    head: dict[str, str] = {}
    key = ""
    lines = text.splitlines()
    while lines and lines[0].startswith("--"):
        line = lines.pop(0)
        if match := _HEAD.fullmatch(line):
            key = match[1]
            head[key] = match[2]
        elif key:
            head[key] += " " + line.removeprefix("--").strip()
    judges = head.get("judges", "always")
    if judges not in _JUDGES:
        raise SettingsError(
            f"Invalid audit header in {name}: -- judges: {judges} is unknown",
            remedy=f"Use one of: {', '.join(_JUDGES)}",
        )
    subject = head.get("subject", "")
    if subject and subject not in TABLES:
        raise SettingsError(
            f"Invalid audit header in {name}: -- subject: {subject} is not a table",
            remedy=f"Use one of: {', '.join(TABLES)}",
        )
    return Audit(
        name=name,
        title=head.get("title", name),
        proves=head.get("proves", ""),
        how=head.get("how", ""),
        limits=head.get("limits", ""),
        judges=judges,
        subject=subject,
        view=head.get("view", ""),
        sql="\n".join(lines).strip().removesuffix(";"),
    )


def choose(names: Sequence[str]) -> list[Audit]:
    """Returns the named audits or, without names, all that have no parameters. Raises SettingsError."""
    known = {audit.name: audit for audit in audits() if not audit.view}
    for name in names:
        if name not in known:
            (nearest,) = get_close_matches(name, known, 1, 0.0)
            raise SettingsError(
                f"Unknown audit: {name!r}", remedy=f"Did you mean {nearest!r}? The audits are: {', '.join(known)}"
            )
    return [known[name] for name in names] or [audit for audit in known.values() if not audit.parameters]


def check_values(asked: Mapping[str, Sequence[str]], values: Mapping[str, str]) -> None:
    """Raises SettingsError if a parameter has no value or a value has no parameter.

    `asked` maps a description of each query to its parameters.
    """
    for question, parameters in asked.items():
        if missing := [name for name in parameters if name not in values]:
            raise SettingsError(
                f"Missing parameter: {question} needs a value for {', '.join(missing)}",
                remedy=f"Set it with --param {missing[0]}=VALUE",
            )
    known = {name for parameters in asked.values() for name in parameters}
    for name in values:
        if name not in known:
            needing = [audit.name for audit in audits() if name in audit.parameters]
            raise SettingsError(
                f"Unused parameter: --param {name} is given, but no selected query has :{name}",
                remedy=f"Add --only {needing[0]}, or remove the parameter" if needing else "Remove the parameter",
            )


def check_root(root: str) -> None:
    """Raises SettingsError if a local directory lacks the tables. Spark checks a URI later."""
    if "://" in root:
        return
    # os.path treats an unreadable path as missing, whereas Path would raise.
    if os.path.isfile(root):
        raise SettingsError(f"--tables: {root} is a file", remedy=_ADVICE)
    if not os.path.isdir(root):
        raise SettingsError(f"--tables: there is no directory {root}", remedy=_ADVICE)
    if os.path.isdir(f"{root}/_delta_log"):
        raise SettingsError(f"--tables: {root} is a single table, not the root directory", remedy=_ADVICE)
    for name in TABLES:
        if not os.path.isdir(f"{root}/{name}/_delta_log"):
            raise _no_table(root, name)


def parameters_of(sql: str) -> tuple[str, ...]:
    """Returns the names of the SQL's parameters, which are written as `:name`."""
    return tuple(sorted({match[1] for match in _WORDS.finditer(sql) if match[1]}))


def words_of(sql: str) -> set[str]:
    """Returns every word of the SQL in lower case, which includes all table and view names."""
    return {match[2].lower() for match in _WORDS.finditer(sql) if match[2]}


@cache
def _view_words() -> dict[str, set[str]]:
    return {view.view: words_of(view.sql) for view in audits() if view.view}


def _with_views(words: Set[str]) -> set[str]:
    """Adds the words of every view that the words refer to, recursively."""
    found, views = set(words), _view_words()
    while new := {word for name in found & views.keys() for word in views[name]} - found:
        found |= new
    return found


def words_used(sql: Iterable[str] | None) -> set[str]:
    """Returns the words that the queries use directly or through views. For None, returns all that any could use."""
    if sql is not None:
        return _with_views(set().union(*map(words_of, sql)))
    return {*TABLES, PROOFS_NAME}.union(*(words_of(audit.sql) | {audit.view} for audit in audits()))


def check_is_query(sql: str, where: str) -> None:
    """Raises SettingsError unless the SQL is a read-only query. The tables are evidence and must not be changed."""
    words = [match[2].upper() for match in _WORDS.finditer(_COMMENT.sub(" ", sql)) if match[2]]
    changing = sorted(set(words) & _CHANGING) if words[:1] in (["WITH"], ["FROM"]) else []
    if words[:1] and words[0] in _QUERY_KEYWORDS and not changing:
        return
    found = f"it contains {changing[0]}" if changing else f"it begins with {words[0]}" if words else "it is empty"
    raise SettingsError(
        f"Only read-only queries are allowed: {where} is not one, because {found}",
        remedy=f"Start with one of {', '.join(_QUERY_KEYWORDS)}. The tables are audit evidence and must not be changed",
    )


class Auditor:
    """Runs queries on the tables under `root`, which is a directory or a URI that Spark supports.

    Raises SettingsError if a table is missing or a query is invalid.
    """

    _known: tuple[Any, ...] | None = None
    window = WHOLE
    """The part of the tables that the queries see."""

    def __init__(
        self, spark: SparkSession, root: str, *, sql: Iterable[str] | None = None, window: Window | None = None
    ) -> None:
        """Opens the tables and views that `sql` uses, or all by default. Large tables are not read yet.

        The default window is everything that retention has kept.
        """
        self._spark = spark
        self._counts: dict[str, int] = {}
        root = root if "://" in root else os.path.abspath(root)  # Hadoop cannot parse the relative path "a:b/events"
        self.window = window or ProgressFiles(files_of(root, lambda: spark)).retained()
        words = words_used(sql)
        names = [name for name in READ_ORDER if name in words]
        self._kept: Sequence[str] = ()
        if not self._read(root, names):
            self._counts.clear()
            for name in names:
                open_table(spark, root, name, self.window).createOrReplaceTempView(name)
            if len(names) > 1:  # cache them so that all queries see the same rows
                self._kept = names
                for name in names:
                    spark.table(name).cache()
        if PROOFS_NAME in words and is_table(spark, _path(root, PROOFS_NAME)):
            spark.read.format("delta").load(_path(root, PROOFS_NAME)).createOrReplaceTempView(PROOFS_NAME)
        self._prepare(words)

    def _read(self, root: str, names: Sequence[str]) -> bool:
        """Loads the tables if all are small, in the given order so that none is older than an earlier one."""
        for name in names:
            rows = read_small(root, name)
            if rows is None:
                return False
            _check_columns(root, name, rows.column_names)
            if (wanted := self.window.filter(name)) is not None:
                rows = rows.filter(wanted)
                rows = rows if len(rows) else rows.schema.empty_table()
            self._spark.createDataFrame(rows).createOrReplaceTempView(name)
            self._counts[name] = len(rows)
        for key, value in (FEW_ROWS if sum(self._counts.values()) <= _FEW else INTERPRETED).items():
            self._spark.conf.set(key, value)
        return True

    def check(self, questions: Mapping[str, str], values: Mapping[str, str] = {}) -> None:
        """Raises SettingsError if a query is invalid, without reading rows. `questions` maps descriptions to SQL."""
        for where, sql in questions.items():
            with spark_errors(where):
                self._spark.sql(_bound(sql, values))

    def count(self, said: StepReporter) -> None:
        """Reads and counts the tables that are not loaded yet, and reports progress through `said`."""
        for at, name in enumerate(self._kept, 1):
            with said(f"Reading table {name}, {at} of {len(self._kept)} …"), spark_errors(f"the table {name}"):
                self._counts[name] = self._spark.table(name).count()

    @classmethod
    def of_views(cls, spark: SparkSession, *, sql: Iterable[str] | None = None, window: Window = WHOLE) -> "Auditor":
        """Creates an auditor for a session in which the window's rows of the tables already exist as views."""
        auditor = cls.__new__(cls)
        auditor._spark = spark
        auditor.window = window
        auditor._counts = {}
        auditor._prepare(words_used(sql))
        return auditor

    def _prepare(self, words: Set[str]) -> None:
        if _FIND_CYCLE in words:
            self._spark.udtf.register(_FIND_CYCLE, UserDefinedTableFunction(CycleFinder, CycleFinder.RETURNS))
        if "baseline" in words:
            self._spark.createDataFrame(self.window.baseline).createOrReplaceTempView("baseline")
        for audit in audits():
            if audit.view and audit.view in words:
                with spark_errors(f"the view {audit.view}"):
                    self._spark.sql(audit.sql).cache().createOrReplaceTempView(audit.view)

    def close(self) -> None:
        """Removes the views, and frees the rows that are cached for them."""
        with spark_errors("the views"):
            for name in (*(audit.view for audit in audits() if audit.view), *TABLES):
                self._spark.catalog.dropTempView(name)

    def ask(self, audit: Audit, values: Mapping[str, str] = {}, *, max_rows: int = 10) -> Result:
        """Runs one audit with `values` as its parameters."""
        values = {name: value for name, value in values.items() if name in audit.parameters}
        check_values({f"the audit {audit.name}": audit.parameters}, values)
        began = time.monotonic()
        columns, rows = self.query(audit.sql, values, max_rows=max_rows + 1, where=f"the audit {audit.name}")
        seconds = time.monotonic() - began
        return Result(
            audit=audit,
            title=audit.titled(values),
            verdict=self._verdict(audit, found=bool(rows)),
            rows_examined=self._examined(audit),
            seconds=seconds,
            columns=columns,
            rows=tuple(rows[:max_rows]),
            more=len(rows) > max_rows,
        )

    def query(
        self, sql: str, values: Mapping[str, str] = {}, *, max_rows: int | None = None, where: str = "the query"
    ) -> tuple[tuple[str, ...], list[tuple[Any, ...]]]:
        """Returns the column names and first rows of a query. Times are returned as strings in UTC."""
        with spark_errors(where):
            frame = self._spark.sql(_bound(sql, values))
            limited = frame if max_rows is None else frame.limit(max_rows)
            return tuple(frame.columns), [tuple(row) for row in _readable(limited).collect()]

    def known(self) -> tuple[int, int]:
        """Returns the position up to which the tables are complete, and the newest known position. 0 means none."""
        if self._known is None:
            (self._known,) = self.query(KNOWN)[1]
        through_g, newest_g = self._known
        return through_g, newest_g

    def not_judged(self) -> tuple[str, ...]:
        """Returns the subscribers and processes whose deliveries are unknown.

        These are subscribers with a grant but no receipts, and single processes that sent no receipts although events
        were pending for them.
        """
        return tuple(name for (name,) in self.query(NOT_JUDGED)[1])

    def _verdict(self, audit: Audit, *, found: bool) -> Verdict:
        if not self._judges(audit):
            return "information"
        if found:
            return "violated"
        judged = self._count(audit.subject) if audit.subject else self._examined(audit)
        return "holds" if judged and self.known()[0] > self.window.after.g else "empty"

    def _examined(self, audit: Audit) -> int:
        return sum(map(self._count, _with_views(words_of(audit.sql)) & TABLES.keys()))

    def _count(self, table: str) -> int:
        if table not in self._counts:
            self._counts[table] = self._spark.table(table).count()
        return self._counts[table]

    def _judges(self, audit: Audit) -> bool:
        if audit.judges == "min_subscriptions = 1":
            return bool(self.query("SELECT max(min_subscriptions) FROM batches")[1] != [(2,)])
        return audit.judges == "always"


def violated(results: Sequence[Result]) -> bool:
    """Returns whether any audit found a violation."""
    return any(result.verdict == "violated" for result in results)


def _bound(sql: str, values: Mapping[str, str]) -> str:
    """Substitutes the parameters as literals, because Delta's parser drops Spark's own parameter bindings."""

    def literal(match: re.Match[str]) -> str:
        if match[1] not in values:
            return match[0]
        text = values[match[1]].replace("\\", "\\\\").replace("'", "\\'")
        return f"'{text}'"

    return _WORDS.sub(literal, sql)


def _readable(frame: DataFrame) -> DataFrame:
    """Casts types that Python may not represent, such as the year 58881, to strings. Column names may repeat."""
    plain = frame.toDF(*(f"column{at}" for at in range(len(frame.columns))))
    kinds = [(field.name, field.dataType, _as_text(field.dataType)) for field in plain.schema]
    return plain.select(*(F.col(name) if kind == now else F.col(name).cast(now) for name, kind, now in kinds))


def _as_text(kind: DataType) -> DataType:
    if isinstance(kind, ArrayType):
        return ArrayType(_as_text(kind.elementType), kind.containsNull)
    if isinstance(kind, MapType):
        return MapType(_as_text(kind.keyType), _as_text(kind.valueType), kind.valueContainsNull)
    if isinstance(kind, StructType):
        fields = [StructField(field.name, _as_text(field.dataType), field.nullable) for field in kind]
        return StructType(fields)
    return StringType() if isinstance(kind, _CAST_TO_STRING) else kind


def _path(root: str, name: str) -> str:
    return f"{root.rstrip('/')}/{name}"


def _no_table(root: str, name: str) -> SettingsError:
    remedy = f"{RUN_UPGRADE}. Otherwise: {_ADVICE}" if name == "cuts" else _ADVICE  # The first release had no cuts.
    return SettingsError(f"Delta table not found: {_path(root, name)}", remedy=remedy)


def open_table(spark: SparkSession, root: str, name: str, window: Window) -> DataFrame:
    """Returns a table's rows in the window. Raises SettingsError if it is missing or lacks a column."""
    path = _path(root, name)
    with spark_errors(f"the table {path}"):
        if not is_table(spark, path):
            # Delta also says so if it may not read the log. Listing the log then raises the real cause.
            files_of(root, lambda: spark).names(f"{name}/_delta_log")
            raise _no_table(root, name)
        frame = spark.read.format("delta").load(path)
        frame = frame.withColumns(
            {each.name: F.lit(None).cast(each.type) for each in TABLES[name].to_add(frame.columns)}
        )
        _check_columns(root, name, frame.columns)
        if (wanted := window.where(name)) is None:
            return frame
        return frame.where(wanted)


def _check_columns(root: str, name: str, found: Sequence[str]) -> None:
    if missing := [column for column in TABLES[name].names if column not in found]:
        raise SettingsError(
            f"Incompatible table: {_path(root, name)} was written by an earlier version of totalorder and has no "
            f"column {', '.join(missing)}",
            remedy=RUN_UPGRADE,
        )
