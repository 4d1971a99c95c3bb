"""The failure policy, and its table in the guide."""

import sqlite3
from pathlib import Path

import psycopg
import pytest

from totalorder.errors import PayloadError, SettingsError, StoreUnavailable
from totalorder.subscriber.handlers.policy import RULES, End, Kind, Retry, decide, kind_of
from totalorder.subscriber.handlers.retries import Retries


@pytest.mark.parametrize(
    ("kind", "retries", "end"),
    [
        (Kind.EVENT, (0, 3, 30), End.PARK),
        (Kind.CONFLICT, (20, 20, 30), End.RAISE),
        (Kind.UNAVAILABLE, (1, 3, 30), End.RAISE),
        (Kind.UNKNOWN_COMMIT, (1, 3, 30), End.RAISE),
    ],
)
def test_each_kind_is_retried_so_often_and_only_a_bad_event_is_parked(kind, retries, end):
    for retry, count in zip((None, Retry(times=3), Retry(times=30)), retries, strict=True):
        assert all(decide(kind, at + 1, retry, can_park=True, jitter=0) > 0 for at in range(count))
        assert decide(kind, count + 1, retry, can_park=True, jitter=0) is end
        assert decide(kind, count + 1, retry, can_park=False, jitter=0) is End.RAISE


def test_a_mismatch_of_the_schema_waits_where_a_bad_event_would_be_parked():
    assert decide(Kind.SCHEMA, 1000, Retry(times=3), can_park=True, jitter=0) == 5
    assert decide(Kind.SCHEMA, 4, Retry(times=3), can_park=False, jitter=0) is End.RAISE
    assert decide(Kind.SCHEMA, 1, None, can_park=False, jitter=0) is End.RAISE


def test_an_outage_does_not_use_up_the_retries_of_an_event():
    retries, kinds = Retries(None, can_park=True), (Kind.UNAVAILABLE, Kind.EVENT, Kind.EVENT)
    assert [retries.after(kind, ValueError(), Retry(times=1), "") for kind in kinds] == [0.1, 0.1, End.PARK]


def wrapped(context):
    error = ValueError("no such customer")
    error.__context__ = context
    return error


def caused(error, cause):
    error.__cause__ = cause
    return error


def cycle():
    error = ValueError()
    return caused(error, caused(OSError(), error))


@pytest.mark.parametrize(
    ("exclude", "error", "is_retried"),
    [
        (PayloadError, caused(PayloadError(""), ValueError()), False),
        ([ValueError], caused(PayloadError(""), UnicodeError()), False),
        ((KeyError, PayloadError), caused(RuntimeError(), PayloadError("")), False),
        (PayloadError, KeyError(), True),
        (PayloadError, wrapped(PayloadError("")), True),
        (PayloadError, cycle(), True),
        (PayloadError, caused(PayloadError(""), ConnectionError("of a registry")), True),
        (ConnectionError, caused(PayloadError(""), ConnectionError("of a registry")), False),
        (KeyError, ExceptionGroup("", [KeyError(), ExceptionGroup("", [KeyError()])]), False),
        (KeyError, ExceptionGroup("", [KeyError(), TimeoutError()]), True),
        (psycopg.Error, psycopg.errors.UniqueViolation(), False),
        (Exception, psycopg.errors.AdminShutdown(), True),
        (Exception, psycopg.errors.DeadlockDetected(), True),
        (PayloadError, caused(PayloadError(""), psycopg.errors.AdminShutdown()), True),
    ],
)
def test_an_excluded_error_is_parked_at_once_unless_the_database_has_failed(exclude, error, is_retried):
    retries, retry = Retries(None, can_park=True), Retry(times=30, exclude=exclude)
    decisions = [retries.after(kind_of(error), error, retry, "") for _ in range(30)]
    assert [isinstance(each, float) for each in decisions] == [is_retried] * 30
    assert is_retried or decisions[0] is End.PARK


@pytest.mark.parametrize("exclude", ["PayloadError", None, KeyError(), (KeyError, int), KeyboardInterrupt])
def test_exclude_takes_only_classes_of_errors(exclude):
    with pytest.raises(SettingsError, match="not a subclass of Exception"):
        Retry(exclude=exclude)


def mysql(code, message=""):
    return type("OperationalError", (Exception,), {"__module__": "pymysql.err"})(code, message)


@pytest.mark.parametrize(
    ("error", "kind", "at_commit"),
    [
        (ConnectionError("of a web service"), Kind.EVENT, Kind.UNKNOWN_COMMIT),
        (StoreUnavailable("for any reason"), Kind.UNAVAILABLE, Kind.UNKNOWN_COMMIT),
        (wrapped(psycopg.errors.AdminShutdown()), Kind.UNAVAILABLE, Kind.UNKNOWN_COMMIT),
        (psycopg.errors.InvalidSqlStatementName(), Kind.UNAVAILABLE, Kind.UNKNOWN_COMMIT),
        (psycopg.errors.ProgramLimitExceeded(), Kind.EVENT, Kind.EVENT),
        (ExceptionGroup("", [KeyError(), psycopg.errors.DeadlockDetected()]), Kind.CONFLICT, Kind.CONFLICT),
        (mysql(1213), Kind.CONFLICT, Kind.CONFLICT),
        (mysql(2013), Kind.UNAVAILABLE, Kind.UNKNOWN_COMMIT),
        (mysql(1062), Kind.EVENT, Kind.EVENT),
        (mysql(1305, "FUNCTION shop.fee does not exist"), Kind.SCHEMA, Kind.SCHEMA),
        (mysql(1305, "SAVEPOINT own does not exist"), Kind.EVENT, Kind.UNKNOWN_COMMIT),
        (wrapped(psycopg.errors.UndefinedFunction("function fee() does not exist")), Kind.SCHEMA, Kind.SCHEMA),
        (psycopg.errors.UndefinedFunction("operator does not exist: integer = text"), Kind.EVENT, Kind.EVENT),
        (psycopg.errors.InsufficientPrivilege("permission denied for table orders"), Kind.SCHEMA, Kind.SCHEMA),
        (psycopg.errors.InsufficientPrivilege("new row violates row-level security policy"), Kind.EVENT, Kind.EVENT),
    ],
)
def test_an_error_is_judged_by_what_it_is(error, kind, at_commit):
    assert (kind_of(error), kind_of(error, at_commit=True)) == (kind, at_commit)


def test_an_error_that_was_being_handled_when_run_started_is_ignored(tmp_path):
    with pytest.raises(sqlite3.OperationalError) as earlier:
        sqlite3.connect(tmp_path)
    assert kind_of(wrapped(earlier.value)) is Kind.UNAVAILABLE
    assert kind_of(wrapped(earlier.value), earlier.value) is Kind.EVENT


def test_the_reference_prints_the_rules():
    page = (Path(__file__).parents[4] / "docs/reference/handlers.md").read_text()
    for kind, rule in RULES.items():
        flags = ["Yes" if flag else "No" for flag in (rule.reconnects, rule.reads_store, rule.may_park)]
        cells = [kind.value.capitalize(), str(rule.at_least.times if rule.at_least else 0), *flags]
        assert f"| {' | '.join(cells)} |" in page
