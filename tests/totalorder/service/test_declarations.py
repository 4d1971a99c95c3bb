"""A database that lacks something that the models declare holds its replica, and a complete one does not."""

import asyncio
from contextlib import contextmanager

import pytest
import sqlalchemy as sa
from services.databases import ALL, on, sql
from services.running import model_with, running, service_of
from sqlalchemy.dialects.postgresql import ExcludeConstraint
from sqlalchemy.orm import declarative_base
from waiting import wait_until

from totalorder.service.rows import catalog, statements
from totalorder.service.rows.catalog import SchemaBehind
from totalorder.service.rows.tables import Table
from totalorder.service.rows.violations import could_commit, is_violation


@contextmanager
def connected(url):
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        if connection.dialect.name == "sqlite":
            connection.exec_driver_sql("PRAGMA foreign_keys = ON")
        yield connection


def create(url, model):
    with connected(url) as connection:
        catalog.create_tables(connection, [Table(model, connection.dialect.name)])


def missing(url, model):
    """Return what the table lacks, or None."""
    with connected(url) as connection:
        try:
            catalog.read_constraints(connection, [Table(model, connection.dialect.name)])
        except SchemaBehind as behind:
            assert "Apply the migration" in behind.remedy  # noqa: PT017
            return behind.what.removeprefix("The table things lacks ")
    return None


def thing(*arguments, **members):
    return model_with(*arguments, **{"a": sa.Column(sa.Integer), "b": sa.Column(sa.Integer)} | members)


def reference(**options):
    return thing(a=sa.Column(sa.ForeignKey("things.id", **options)))


def status(*members, **options):
    return thing(status=sa.Column(sa.Enum(*members, name="status", **options)))


def partial_index(name):
    return sa.Index(name, "a", unique=True, sqlite_where=sa.text("b > 0"), postgresql_where=sa.text("b > 0"))


CHECKED = {"native_enum": False, "create_constraint": True}
SERVERS = ("postgresql", "mariadb")
MIGRATIONS = {
    "unique column": (
        ALL,
        lambda: (thing(), thing(a=sa.Column(sa.Integer, unique=True))),
        "a unique constraint on (a)",
    ),
    "unique index": (
        ALL,
        lambda: (thing(sa.Index("ix", "a", "b")), thing(sa.Index("ix", "a", "b", unique=True))),
        "a unique constraint on (a, b)",
    ),
    "other columns": (
        ALL,
        lambda: (thing(sa.UniqueConstraint("a", name="uq")), thing(sa.UniqueConstraint("a", "b", name="uq"))),
        "a unique constraint on (a, b)",
    ),
    "partial index": (
        ALL[:2],
        lambda: (thing(partial_index("old")), thing(partial_index("new"))),
        "the unique index new",
    ),
    "whole index": (
        ALL[:2],
        lambda: (thing(partial_index("ix")), thing(sa.Index("ix", "a", unique=True))),
        "a unique constraint on (a)",
    ),
    "expression": (
        ALL[:2],
        lambda: (thing(), thing(sa.Index("ix", sa.text("abs(a)"), unique=True))),
        "the unique index ix",
    ),
    "equal nulls": (
        ["postgresql"],
        lambda: (thing(sa.UniqueConstraint("a")), thing(sa.UniqueConstraint("a", postgresql_nulls_not_distinct=True))),
        "a unique constraint on (a) with NULLS NOT DISTINCT",
    ),
    "exclusion": (
        ["postgresql"],
        lambda: (thing(), thing(ExcludeConstraint(("a", "="), name="ex", using="btree"))),
        "the exclusion constraint ex",
    ),
    "foreign key": (ALL, lambda: (thing(), reference()), "the foreign key (a) to things"),
    "use_alter": (ALL, lambda: (thing(), reference(use_alter=True)), "the foreign key (a) to things"),
    "on delete": (
        ALL,
        lambda: (reference(ondelete="SET NULL"), reference(ondelete="cascade")),
        "ON DELETE CASCADE on its foreign key (a) to things",
    ),
    "on update": (
        ALL,
        lambda: (reference(onupdate="CASCADE"), reference(onupdate="NO ACTION")),
        "ON UPDATE NO ACTION on its foreign key (a) to things",
    ),
    "deferred": (
        ["postgresql"],
        lambda: (reference(), reference(deferrable=True, initially="DEFERRED")),
        "INITIALLY DEFERRED on its foreign key (a) to things",
    ),
    "named check": (
        ALL,
        lambda: (thing(sa.CheckConstraint("a > 0", name="old")), thing(sa.CheckConstraint("a > 1", name="New"))),
        "the CHECK new",
    ),
    "unnamed check": (
        ALL,
        lambda: (thing(sa.CheckConstraint("a > 0")), thing(b=sa.Column(sa.Integer, sa.CheckConstraint("b > 0")))),
        "the CHECK (b > 0)",
    ),
    "second check": (
        ALL,
        lambda: (thing(sa.CheckConstraint("a > 0")), thing(sa.CheckConstraint("a > 0"), sa.CheckConstraint("a < 9"))),
        "one of the CHECKs (a < 9), (a > 0)",
    ),
    "native enum": (
        SERVERS,
        lambda: (status("new"), status("new", "old")),
        "the member 'old' in the enum of its column status",
    ),
    "short enum": (
        SERVERS,
        lambda: (status("new", native_enum=False), status("new", "paid", native_enum=False)),
        "room for the member 'paid' in its column status, which holds 3 characters",
    ),
    "checked enum": (
        ALL,
        lambda: (status("new", "old", **CHECKED), status("new", "old", "bad", **CHECKED)),
        "the member 'bad' in the CHECK of its column status",
    ),
    "checked enum of one": (
        ALL,
        lambda: (status("new", **CHECKED), status("new", "old", **CHECKED)),
        "the member 'old' in the CHECK of its column status",
    ),
}


@pytest.mark.parametrize(
    ("kind", "case"),
    [
        pytest.param(kind, case, marks=[pytest.mark.slow] * (kind != "sqlite"))
        for case, (kinds, *_) in MIGRATIONS.items()
        for kind in kinds
    ],
)
def test_a_missing_migration_is_named(kind, case, databases):
    _, models, expected = MIGRATIONS[case]
    old, new = models()
    before = databases.new(kind)
    create(before, old)
    assert missing(before, old) is None
    assert missing(before, new) == expected

    after = databases.new(kind)
    create(after, new)
    assert missing(after, new) is None


def elaborate(*, has_convention):
    """Return a model with the declarations that databases rename, rewrite, merge or omit."""
    convention = {
        "ix": "ix_%(column_0_label)s",
        "uq": "uq_%(table_name)s_%(column_0_N_name)s",
        "ck": "ck_%(table_name)s_%(constraint_name)s_" + "long" * 20,
    }
    base = declarative_base(metadata=sa.MetaData(naming_convention=convention if has_convention else None))
    checks = [
        "length(code) > 0 AND code <> 'a ) CHECK ('",
        "a BETWEEN 1 AND 5\n OR code LIKE 'b%'",
        sa.column("Mixed Case").in_([1, 2]),
        "kind IN ('x')",
        "state IN ('x')",
    ]
    awkward = ("x", "it's", "50%", "a,b", "é", "\N{GRINNING FACE}")

    class Elaborate(base):
        __tablename__ = "things"
        id = sa.Column(sa.Integer, primary_key=True, autoincrement=False, unique=True)
        a = sa.Column(sa.ForeignKey("things.id", ondelete="RESTRICT", onupdate="no action"), unique=True, index=True)
        b = sa.Column(sa.ForeignKey("things.id", ondelete="SET NULL", use_alter=True))
        length = sa.Column("length", sa.Integer)
        mixed = sa.Column("Mixed Case", sa.Integer, unique=True)
        code = sa.Column(sa.String(20))
        note = sa.Column(sa.Text, unique=True)
        extra = sa.Column(sa.JSON)
        flag = sa.Column(sa.Boolean(create_constraint=True, name="flag"))
        kind = sa.Column(sa.Enum(*awkward, name="kind", create_constraint=True))
        state = sa.Column(sa.Enum(*awkward, name="state", **CHECKED))
        __table_args__ = (
            *(sa.CheckConstraint(each, name=f"c{i}" if has_convention else None) for i, each in enumerate(checks)),
            sa.CheckConstraint("a <> 7", name="only_there").ddl_if(dialect="postgresql"),
            sa.UniqueConstraint("code", "a"),
            sa.Index("descending", length.desc(), unique=True),
            sa.Index("including", "length", "a", unique=True, postgresql_include=["code"]),
            sa.Index("Lower", sa.func.lower(code), unique=True).ddl_if(dialect=("sqlite", "postgresql")),
            sa.Index("never", "flag", unique=True).ddl_if(callable_=lambda *_, **__: False),
            partial_index("partial"),
            {"mysql_collate": "utf8mb4_nopad_bin", "mariadb_collate": "utf8mb4_nopad_bin"},
        )

    return Elaborate


@on(*ALL, "postgresql+psycopg2")
@pytest.mark.parametrize("has_convention", [False, True])
def test_the_tables_of_create_all_lack_nothing(has_convention, url):
    model = elaborate(has_convention=has_convention)
    with connected(url) as connection:
        model.metadata.create_all(connection)
    assert missing(url, model) is None


@on(*ALL)
def test_a_table_from_sql_may_have_other_names_and_more_constraints(url):
    sql(
        url,
        """create table things (
            id integer primary key, -- check (this)
            a integer unique references things (id) on delete cascade,
            b integer unique check (b > 0), constraint "positive" check (a>0), check (a < b))""".replace(
            '"', "" if url.startswith("m") else '"'
        ),
    )
    column = sa.Column(sa.ForeignKey("things.id", ondelete="CASCADE", name="fk"), unique=True, index=True)
    assert (
        missing(url, thing(sa.CheckConstraint("a > 0", name="positive"), sa.CheckConstraint("b > 0"), a=column)) is None
    )


@on("postgresql")
def test_an_index_whose_creation_has_failed_is_missing(url):
    create(url, thing())
    with pytest.raises(sa.exc.IntegrityError):
        sql(url, "INSERT INTO things VALUES (1, 1, 1), (2, 1, 1)", "CREATE UNIQUE INDEX CONCURRENTLY ON things (a)")
    assert missing(url, thing(sa.UniqueConstraint("a"))) == "a unique constraint on (a)"


# --- local causes of a failed write -----------------------------------------------------------------------------------


def is_rejected(url, model, **row):
    with pytest.raises(sa.exc.DBAPIError) as raised, connected(url) as connection:
        statements.write(connection, Table(model), "insert", (), [row], in_order=True)
    return is_violation(raised.value)


@on(*ALL, "postgresql+psycopg2")
def test_a_column_that_only_the_database_requires_does_not_reject(url):
    create(url, thing(sa.CheckConstraint("b > 0"), a=sa.Column(sa.Integer, nullable=False)))
    assert not is_rejected(url, thing(), id=1, a=None, b=1)
    assert not is_rejected(url, model_with(), id=1)
    assert is_rejected(url, thing(), id=1, a=1, b=0)


@on(*SERVERS, "postgresql+psycopg2")
def test_a_missing_partition_does_not_reject(url):
    table = "CREATE TABLE things (id integer PRIMARY KEY CHECK (id <> 5)) PARTITION BY RANGE (id)"
    if url.startswith("postgresql"):
        sql(url, table, "CREATE TABLE low PARTITION OF things FOR VALUES FROM (0) TO (10)")
    else:
        sql(url, f"{table} (PARTITION low VALUES LESS THAN (10))")
    assert not is_rejected(url, model_with(), id=10)
    assert is_rejected(url, model_with(), id=5)


@on("postgresql")
def test_a_trigger_may_reject_with_the_code_of_a_check(url):
    create(url, model_with())
    sql(
        url,
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE check_violation; END'",
        "CREATE TRIGGER refuse BEFORE INSERT ON things FOR EACH ROW EXECUTE FUNCTION refuse()",
    )
    assert is_rejected(url, model_with(), id=1)


def test_an_outdated_type_on_sqlite_does_not_reject(url):
    sql(url, "CREATE TABLE things (id INTEGER PRIMARY KEY, a INTEGER) STRICT")
    model = model_with(id=sa.Column(sa.Text, primary_key=True), a=sa.Column(sa.Text))
    assert not is_rejected(url, model, id="x", a="1")
    assert not is_rejected(url, model, id="1", a="x")


def test_an_older_row_without_a_parent_on_sqlite_does_not_reject(url):
    create(url, reference(deferrable=True, initially="DEFERRED"))
    sql(url, "PRAGMA journal_mode = WAL", "INSERT INTO things (id, a) VALUES (1, 99)")
    with connected(url) as connection:
        connection.exec_driver_sql("INSERT INTO things (id, a) VALUES (2, 1)")
        assert could_commit(connection)
        connection.exec_driver_sql("INSERT INTO things (id, a) VALUES (3, 99)")
        assert not could_commit(connection)
        connection.rollback()


def test_an_idle_replica_is_not_ready_until_its_migration(domain, url):
    model = thing(a=sa.Column(sa.Integer, unique=True))
    create(url, thing())
    with running(service_of(domain, url, models=[model])) as service:
        wait_until(lambda: service._worker is not None, "the service has started")
        asyncio.run(service.sync())
        assert not service.ready

        sql(url, "CREATE UNIQUE INDEX one ON things (a)")
        wait_until(lambda: service.ready, "the replica is ready")
