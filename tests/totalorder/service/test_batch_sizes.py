"""Schemas on which merged writes would give other results than a commit for each event."""

from datetime import datetime
from uuid import UUID

import pytest
import sqlalchemy as sa
from services.databases import on, sql
from services.running import Account, model_with, outcomes, service_of

import totalorder as to

pytestmark = pytest.mark.parametrize("batch_size", [1, 100])
VIOLATED = "ConstraintViolated"


@pytest.fixture
def apply(domain, url, batch_size):
    def run(handler, payloads, *models):
        found = outcomes(domain, url, handler, payloads, models=list(models), batch_size=batch_size)
        return [VIOLATED if str(each).startswith(VIOLATED) else each for each in found]

    return run


def assigning(thing):
    """Return a handler that adds or changes a row."""

    def handle(values: dict, state):
        row = state.get(thing, values["id"]) or state.add(thing(id=values["id"]))
        for name in values.keys() - {"id"}:
            setattr(row, name, values[name])

    return handle


@on("postgresql", "postgresql+psycopg2")
def test_a_reply_before_its_parent_is_rejected(apply):
    thing = model_with(parent=sa.Column(sa.ForeignKey("things.id")))
    payloads = [{"id": 2, "parent": 1}, {"id": 1, "parent": 1}]
    assert apply(assigning(thing), payloads, thing) == [VIOLATED, None]


@on("postgresql")
def test_values_that_are_wider_than_the_model_stay(apply, url):
    thing = model_with(label=sa.Column(sa.String(3)), total=sa.Column(sa.Integer), seen=sa.Column(sa.Integer))
    sql(url, "CREATE TABLE things (id int PRIMARY KEY, label varchar(9), total bigint, seen int)")
    sql(url, "INSERT INTO things SELECT n, 'too long', 0, 0 FROM generate_series(0, 4) n")
    apply(assigning(thing), [{"id": key, "seen": 1} for key in range(5)], thing)
    assert sql(url, "SELECT DISTINCT label, seen FROM things") == [("too long", 1)]


@on("postgresql")
def test_a_uuid_as_text_stays_whole(apply, url):
    thing = model_with(token=sa.Column(sa.Uuid(native_uuid=False)))
    token = UUID(int=2**128 - 2)
    apply(assigning(thing), [{"id": key, "token": str(token)} for key in range(5)], thing)
    assert sql(url, "SELECT DISTINCT token FROM things") == [(token.hex,)]


@on("postgresql")
@pytest.mark.parametrize(
    ("kind", "column", "value", "stored"),
    [
        (sa.DateTime, "timestamp(3)", datetime(2027, 1, 5, 0, 0, 0, 1_600), "2027-01-05T00:00:00.002000"),  # noqa: DTZ001
        (sa.Double, "float8", 0.1 + 0.2, 0.1 + 0.2),
    ],
)
def test_the_next_event_sees_what_the_database_has_stored(kind, column, value, stored, apply, url):
    thing = model_with(value=sa.Column(kind))
    sql(url, f"CREATE TABLE things (id int PRIMARY KEY, value {column})")
    sql(url, f"ALTER DATABASE {sa.make_url(url).database} SET extra_float_digits = 0")

    def handle(is_read: bool, state):
        return state.get(thing, 1).value if is_read else state.add(thing(id=1, value=value)).id

    assert apply(handle, [False, True], thing) == [1, stored]


def test_a_row_that_a_handler_holds_does_not_undo_a_trigger(apply, url):
    thing = model_with(mine=sa.Column(sa.Integer), counted=sa.Column(sa.Integer))
    sql(
        url,
        "CREATE TABLE things (id int PRIMARY KEY, mine int, counted int)",
        "CREATE TABLE accounts (name text PRIMARY KEY, balance int NOT NULL)",
        "CREATE TRIGGER count AFTER INSERT ON accounts BEGIN UPDATE things SET counted = counted + 1; END",
        "INSERT INTO things VALUES (1, 0, 0)",
    )

    def handle(name: str, state):
        held = state.get(thing, 1)
        state.add(Account(name, 0))
        state.query(sa.select(Account))
        held.mine += 1
        return held.counted

    assert apply(handle, ['"ann"', '"bob"'], thing, Account) == [1, 2]
    assert sql(url, "SELECT mine, counted FROM things") == [(2, 2)]


@on("sqlite", "postgresql")
def test_a_cascade_that_reaches_a_deferred_key_is_checked_after_its_event(apply, url):
    thing = model_with()
    sql(
        url,
        "CREATE TABLE things (id int PRIMARY KEY)",
        "CREATE TABLE parts (id int PRIMARY KEY REFERENCES things ON DELETE CASCADE)",
        "CREATE TABLE uses (id int PRIMARY KEY REFERENCES parts DEFERRABLE INITIALLY DEFERRED)",
        *(f"INSERT INTO {table} VALUES (1)" for table in ("things", "parts", "uses")),
    )
    use = model_with(__tablename__="uses")

    def handle(is_use: bool, state):
        state.delete(state.get(use if is_use else thing, 1))

    assert apply(handle, [False, True], thing, use) == [VIOLATED, None]


@on("postgresql")
def test_a_unique_generated_column_sees_each_change(apply, url):
    thing = model_with(code=sa.Column(sa.Integer))
    sql(
        url,
        "CREATE TABLE things (id int PRIMARY KEY, code int, n int GENERATED ALWAYS AS (abs(code)) STORED UNIQUE)",
    )
    payloads = [{"id": 1, "code": 1}, {"id": 2, "code": 2}, {"id": 2, "code": -1}, {"id": 2, "code": 3}]
    assert apply(assigning(thing), payloads, thing) == [None, None, VIOLATED, None]


def test_a_row_that_sqlite_has_replaced_is_gone(apply, url):
    thing = model_with(code=sa.Column(sa.Integer))
    sql(url, "CREATE TABLE things (id int PRIMARY KEY, code int UNIQUE ON CONFLICT REPLACE)")

    def handle(key: int, state):
        state.add(thing(id=key, code=key % 2))
        return state.get(thing, 1) is not None

    assert apply(handle, [1, 3, 4], thing) == [True, True, False]


@on("postgresql")
def test_an_unlogged_table_is_refused(batch_size, domain, url):
    sql(url, "CREATE UNLOGGED TABLE things (id int PRIMARY KEY)")
    with pytest.raises(to.SettingsError, match="ALTER TABLE things SET LOGGED"):
        service_of(domain, url, models=[model_with()], batch_size=batch_size).run(signals=False)
