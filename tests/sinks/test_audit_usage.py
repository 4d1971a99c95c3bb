"""Tests the audit commands' validation and output, without Spark."""

import io
import json
from pathlib import Path
from typing import Any, cast
from unittest.mock import MagicMock

import pytest
from rich.console import Console

from totalorder.cli import app
from totalorder.cli.jobs.rows import show_rows
from totalorder.errors import SettingsError
from totalorder.sinks import session
from totalorder.sinks.audit import auditor as audit
from totalorder.sinks.audit.auditor import Audit, Result, Verdict
from totalorder.sinks.schema import TABLES


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A root with an empty Delta log directory for each table."""
    for name in TABLES:
        (tmp_path / "tables" / name / "_delta_log").mkdir(parents=True)
    return tmp_path / "tables"


def run(*args: object) -> int:
    with pytest.raises(SystemExit) as ended:
        app.main([str(arg) for arg in args])
    return cast("int", ended.value.code)


# --- rejected before Spark starts -------------------------------------------------------------------------------------


@pytest.fixture
def _without_spark(monkeypatch: pytest.MonkeyPatch) -> None:
    def started(*_args: object, **_more: object) -> None:
        raise AssertionError("Spark was started")

    monkeypatch.setattr(session, "start_delta_session", started)


WHO = ["audit", "--tables", "ROOT", "--only", "who-received", "--param", "topic=a"]


@pytest.mark.slow
@pytest.mark.usefixtures("_without_spark")
@pytest.mark.parametrize(
    ("args", "words"),
    [
        (
            ["audit", "--tables", "ROOT", "--only", "pairwise"],
            ["Unknown audit: 'pairwise'", "Did you mean 'pairwise-order'"],
        ),
        (["audit", "--tables", "ROOT", "--only", "gap"], ["Did you mean 'gaps'"]),
        (["audit", "--tables", "ROOT", "--sql", "ROOT/absent.sql"], ["Cannot read the audit", "absent.sql"]),
        (["audit", "--tables", "ROOT", "--html", "ROOT/no/x.html"], ["there is no directory"]),
        (["sql", "--tables", "ROOT", "DELETE FROM deliveries"], ["begins with DELETE", "are audit evidence"]),
        (["sql", "--tables", "ROOT", "/* SELECT */ -- SELECT\ndrop table events"], ["begins with DROP"]),
        (["sql", "--tables", "ROOT", "WITH a AS (SELECT 1) INSERT INTO events SELECT * FROM a"], ["contains INSERT"]),
        (["sql", "--tables", "ROOT", "FROM events INSERT INTO batches SELECT *"], ["contains INSERT"]),
        (["sql", "--tables", "ROOT", "  "], ["it is empty"]),
        (["audit", "--tables", "ROOT", "--html", "ROOT"], ["is a directory", "report.html"]),
        (WHO, ["the audit who-received needs a value for n", "--param n=VALUE"]),
        ([*WHO, "--param", "n=1", "--param", "N=1"], ["--param N", "no selected query has :N", "Remove the parameter"]),
        (["audit", "--tables", "ROOT", "--param", "n=1"], ["--param n", "Add --only who-received"]),
        (["sql", "--tables", "ROOT", "SELECT :x"], ["the query needs a value for x"]),
        (["sql", "--tables", "ROOT", "SELECT 1", "--param", "x=1"], ["no selected query has :x"]),
        (["sql", "--tables", "ROOT", "SELECT 1", "--param", "x"], ["is not NAME=VALUE"]),
        (["audit", "--tables", "ROOT/absent"], ["there is no directory", "totalorder lineage"]),
        (["sql", "--tables", "ROOT/file", "SELECT 1"], ["file is a file", "has a folder for each table"]),
        (["audit", "--tables", "ROOT", "--incremental", "--only", "gaps"], ["--incremental cannot be combined"]),
        (["audit", "--tables", "ROOT", "--incremental", "--from", "7"], ["--incremental cannot be combined"]),
        (["audit", "--tables", "ROOT", "--acknowledge"], ["needs --incremental"]),
        (["audit", "--federation", "ROOT/file", "--until", "7"], ["--federation cannot be combined"]),
        (["audit", "--tables", "ROOT", "--from", "yesterday"], ["Invalid time: --from yesterday", "2026-11-01T12:00"]),
        (["audit", "--tables", "ROOT", "--until", "999999999d"], ["Invalid time: --until"]),
        (["lineage", "--tables", "ROOT", "--delete-before", "9d"], ["needs --compact"]),
        (["lineage", "--tables", "ROOT", "--compact", "--delete-before", "20261101"], ["Invalid time"]),
        (["audit", "--tables", "ROOT/events"], ["events is a single table"]),
    ],
)
def test_usage_error_is_reported_before_spark_starts(
    root: Path, args: list[str], words: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    (root / "file").touch()
    assert run(*(arg.replace("ROOT", str(root)) for arg in args)) == 2
    told = capfd.readouterr().err
    assert all(word in told for word in words), told
    assert "Traceback" not in told


@pytest.mark.usefixtures("_without_spark")
@pytest.mark.parametrize("name", TABLES)
def test_each_table_that_is_absent_is_named(root: Path, name: str, capfd: pytest.CaptureFixture[str]) -> None:
    (root / name / "_delta_log").rmdir()
    assert run("audit", "--tables", root) == 2
    assert f"Delta table not found: {root / name}." in capfd.readouterr().err


@pytest.mark.usefixtures("_without_spark")
@pytest.mark.parametrize(
    "query",
    ["SELECT ':x'", 'SELECT date_format(g, "HH :mm")', "SELECT 1 -- :x", r"SELECT 'it\'s :x'", "SELECT '1'::INT"],
)
def test_text_that_resembles_a_parameter_needs_no_value(
    root: Path, query: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run("sql", "--tables", root, query) == 2
    assert "Spark was started" in capfd.readouterr().err


# --- output -----------------------------------------------------------------------------------------------------------


class Told:
    """A fake auditor with fixed results. `before` records the output printed before each audit ran."""

    def __init__(self, capfd: pytest.CaptureFixture[str], verdict: Verdict, not_judged: tuple[str, ...]) -> None:
        self._capfd, self._verdict, self._not_judged = capfd, verdict, not_judged
        self.before: list[str] = []

    def ask(self, audit: Audit, *_args: object, **_more: object) -> Result:
        self.before.append(self._capfd.readouterr().out)
        found = (("a [b]",),) if self._verdict == "violated" else ()
        return Result(
            audit=audit, title=audit.title, verdict=self._verdict, rows_examined=7, seconds=1.25,
            columns=("x",), rows=found, more=False,
        )  # fmt: skip

    def check(self, *_args: object) -> None: ...

    def count(self, *_args: object) -> None: ...

    def close(self) -> None: ...

    def known(self) -> tuple[int, int]:
        return 5, 9

    def not_judged(self) -> tuple[str, ...]:
        return self._not_judged


@pytest.fixture
def told(root: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Any:
    """`told(verdict, not_judged, args…)` returns the exit code and the output before each audit and after the last."""

    monkeypatch.setattr(session, "start_delta_session", lambda *_args, **_more: MagicMock())
    monkeypatch.setattr(session, "end_session", lambda _spark: None)
    monkeypatch.setenv("COLUMNS", "80")

    def ask(verdict: Verdict, not_judged: tuple[str, ...], *args: str) -> tuple[int, list[str], str]:
        auditor = Told(capfd, verdict, not_judged)
        monkeypatch.setattr(audit, "Auditor", lambda *_args, **_more: auditor)
        return run("audit", "--tables", root, "--engine", "spark", *args), auditor.before, capfd.readouterr().out

    return ask


TWO = ("--only", "digests", "--only", "pairwise-order")


def test_each_row_is_printed_when_it_is_there(told: Any) -> None:
    code, (first, second), _ = told("holds", (), *TWO)
    assert code == 0
    assert first.split() == ["audit", "verdict", "rows", "examined", "seconds"]
    row, rest = second.splitlines()
    assert row.split()[-3:] == ["holds", "7", "1.2"]
    assert rest.strip() == "partition", "the title wraps with a hanging indent"
    assert row.index("holds") == first.index("verdict")


def test_unchecked_subscribers_are_listed_below_the_table(told: Any) -> None:
    _, _, text = told("holds", ("r", "s"), *TWO)
    assert "\n\nnot checked (no receipts): r, s\n" in text
    assert "positions up to 9 are not complete" in text
    assert "not checked" not in told("holds", (), *TWO)[2]
    many = told("holds", tuple(f"s{number}" for number in range(30)), *TWO)[2]
    assert "s19 and 10 more The order was checked" in " ".join(many.split())


def test_empty_audit_is_not_reported_as_holding(told: Any) -> None:
    code, _, text = told("empty", (), *TWO)
    assert code == 2
    assert "holds" not in text
    assert "empty: the tables have no rows for this audit to check" in text


def test_json_has_one_object_per_line_and_ends_with_unchecked_subscribers(told: Any) -> None:
    code, before, last = told("violated", ("r",), *TWO, "--json")
    assert code == 1
    first, second, end = (json.loads(line) for line in "".join([*before, last]).splitlines())
    assert json.loads(before[1]) == first, "it is printed before the next audit runs"
    assert (first["audit"], second["rows"]) == ("digests", [{"x": "a [b]"}])
    assert end == {"judged_through_g": 5, "newest_g": 9, "not_judged": ["r"]}


def shown(width: int, columns: tuple[str, ...], *rows: tuple[object, ...]) -> list[str]:
    console = Console(width=width, file=io.StringIO(), highlight=False)
    show_rows(console, columns, rows)
    return [line.rstrip() for line in cast("io.StringIO", console.file).getvalue().splitlines()]


def test_rows_that_fit_are_a_table() -> None:
    assert shown(10, ("a", "[b]"), ("[red]", None), (1, "2")) == ["a      [b]", "[red]", "1      2"]


def test_rows_that_do_not_fit_are_a_line_for_each_value() -> None:
    assert shown(12, ("a", "long"), ("[red]", "12345678"), (None, 1)) == [
        "a:     [red]",
        "long:  12345",
        "       678",
        "",
        "a:",
        "long:  1",
    ]


def test_custom_audit_must_be_a_read_only_query(tmp_path: Path) -> None:
    changing = tmp_path / "a.sql"
    changing.write_text("-- title: all is well\nDELETE FROM deliveries")
    with pytest.raises(SettingsError, match=r"Only read-only queries are allowed: .*a\.sql is not one"):
        audit.read_audit(changing)


@pytest.mark.parametrize(
    "sql",
    [
        "select 'delete' as \"insert\" from events",
        "WITH a AS (SELECT 'merge') SELECT * FROM a",
        "(SELECT 1)",
        "TABLE x",
    ],
)
def test_query_is_accepted_whatever_text_it_quotes(sql: str) -> None:
    audit.check_is_query(sql, "the query")
