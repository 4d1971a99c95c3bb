"""A copy of a database that lacks a part of the service's own tables is refused."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from services.databases import ALL, on, sql

from totalorder.errors import StateError
from totalorder.service.bookkeeping.own_tables import OwnTables
from totalorder.service.commands import backups
from totalorder.service.rows.catalog import create_tables

PREFIX = "totalorder_ledger"
REQUEST = f"INSERT INTO {PREFIX}_requests (id, digest, expires_ms, result) VALUES ('r', 'd', 1, '')"


@pytest.fixture
def check(url, monkeypatch):
    """Runs `check_backup` on a database with all tables."""
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        create_tables(connection, OwnTables("ledger", connection.dialect.name, has_outbox=True).all)
    sql(
        url,
        "CREATE TABLE totalorder_positions (domain text, subscriber text)",
        "INSERT INTO totalorder_positions VALUES ('shop', 'ledger.us')",
    )
    monkeypatch.setattr(backups, "open_channel", lambda *_, **__: nullcontext(SimpleNamespace(replicas=[])))
    return lambda: backups.check_backup("ledger", "own", url, "eu")


@on(*ALL)
@pytest.mark.parametrize(("table", "counter"), [("timers", "last_timer"), ("outbox", "last_output")])
def test_a_table_is_required_once_it_was_used(table, counter, check, url):
    sql(url, f"DROP TABLE {PREFIX}_{table}", f"INSERT INTO {PREFIX}_counters VALUES ('digest', 5)", REQUEST)
    assert check() == "ledger.us"

    sql(url, f"INSERT INTO {PREFIX}_counters VALUES ('{counter}', 1)")
    with pytest.raises(StateError, match=rf"incomplete: it lacks {PREFIX}_{table}, although .* whole database"):
        check()


@pytest.mark.parametrize("table", ["requests", "counters"])
def test_requests_and_counters_are_always_required(table, check, url):
    sql(url, f"DROP TABLE {PREFIX}_{table}")
    with pytest.raises(StateError, match=rf"incomplete: it lacks {PREFIX}_{table}\."):
        check()


def test_requests_need_counters(check, url):
    assert check() == "ledger.us"
    sql(url, REQUEST)
    with pytest.raises(StateError, match=f"{PREFIX}_counters is empty"):
        check()
