"""`totalorder cdc verify` on real databases. The tests write the replica's rows and its cursor themselves."""

import os
import re
import sqlite3
import subprocess
import sys
import tracemalloc
from collections import deque
from contextlib import closing
from itertools import count

import pytest

from totalorder import Position
from totalorder.cdc.cursor import Cursor
from totalorder.cdc.verify.progress import ReplicaProgress
from totalorder.cli.app import main

pytestmark = pytest.mark.slow

SOURCE = "verified"
ITEMS = "CREATE TABLE t (id int PRIMARY KEY, n int, word text); INSERT INTO t VALUES (1, 0, 'a'), (2, 0, NULL);"
KEYLESS = ITEMS.replace(" PRIMARY KEY", "")
CURSORS = "CREATE TABLE totalorder_cursors (subscriber text PRIMARY KEY, state text);"
only_postgres = pytest.mark.parametrize("kind", ["postgresql"])


@pytest.fixture(scope="module")
def connection(postgres):
    postgres.create(SOURCE, "CREATE PUBLICATION everything FOR ALL TABLES; CREATE ROLE verifier LOGIN PASSWORD 'v'")
    with postgres.connect(SOURCE) as source:
        source.execute("SELECT pg_create_logical_replication_slot('verified', 'pgoutput')")
        yield source
        source.execute("SELECT pg_drop_replication_slot('verified')")


class Databases:
    def __init__(self, postgres, connection, new_target, capsys):
        self.postgres, self._connection, self._new_target, self._capsys = postgres, connection, new_target, capsys
        self.source_url = postgres.url(SOURCE)

    def create(self, schema, replica=None):
        self.url = self._new_target(CURSORS + (schema if replica is None else replica))
        self.apply("SELECT 1", self.source(f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; {schema}"))

    def source(self, statements):
        self._connection.execute(statements.encode())
        return int(self._connection.execute("SELECT pg_current_wal_flush_lsn() - '0/0'").fetchone()[0])

    def replica(self, statements):
        if self.url.startswith("postgresql"):
            self.postgres.sql("target", statements)
        else:
            with closing(sqlite3.connect(self.url.removeprefix("sqlite:///"))) as file:
                file.executescript(statements)

    def apply(self, statements, lsn, name="replica"):
        cursor = Cursor(position=Position("d", "log", 0), marks={"commit/shop": lsn})
        self.replica(
            f"{statements}; INSERT INTO totalorder_cursors VALUES ('{name}', '{cursor}') "
            "ON CONFLICT (subscriber) DO UPDATE SET state = excluded.state"
        )

    def as_plain_user(self):
        self.source("GRANT USAGE ON SCHEMA public TO verifier; GRANT SELECT ON t TO verifier")
        self.source_url = self.source_url.replace(f"postgres:{self.postgres.password}", "verifier:v")

    def verify(self, *flags):
        with pytest.raises(SystemExit) as end:
            main(["cdc", "verify", "--source", self.source_url, "--to", self.url, *flags])
        self.text = "".join(self._capsys.readouterr())
        self.lines = sorted(self.text.splitlines()[:-1])
        return end.value.code


@pytest.fixture
def both(postgres, connection, new_target, capsys):
    return Databases(postgres, connection, new_target, capsys)


def before_each_round(monkeypatch, action):
    reached = ReplicaProgress.reached
    monkeypatch.setattr(ReplicaProgress, "reached", lambda self: (action(), reached(self))[1])


def test_damaged_rows_are_named_while_the_source_is_idle(both):
    both.create(ITEMS)
    assert (both.verify(), both.text) == (0, "Tables compared: 1. Rows: 2. Different: 0. Unknown: 0.\n")
    both.source("CREATE TABLE other (id int); INSERT INTO other VALUES (1)")
    both.replica("UPDATE t SET id = 3 WHERE id = 1; UPDATE t SET word = 'None' WHERE id = 2")
    assert both.verify("--table", "t") == 1
    assert both.lines == [
        "different: public.t (id=1) is missing from the replica.",
        "different: public.t (id=2) differs in word.",
        "different: public.t (id=3) is only in the replica.",
    ]
    assert not both.postgres.sql(SOURCE, "SELECT FROM pg_replication_slots WHERE temporary")


def test_rows_without_a_key_are_counted(both):
    both.create(KEYLESS + "INSERT INTO t SELECT * FROM t")
    assert both.verify() == 0
    both.replica("INSERT INTO t SELECT * FROM t WHERE id = 2")
    assert both.verify("--caught-up") == 1
    assert both.lines == ["different: public.t (id=2, n=0, word=NULL) has 2 copies in the source and 4 in the replica."]


@pytest.mark.parametrize("change", ["UPDATE t SET n = 1", "DELETE FROM t", "TRUNCATE t"])
def test_a_stopped_replica_is_unknown_until_it_continues(both, change):
    both.create(ITEMS)
    lsn = both.source(change)
    assert both.verify("--timeout", "0") == 2
    assert "Check that `cdc apply` runs" in both.text
    assert "unknown: public.t (id=1)" in both.text
    both.apply(change.replace("TRUNCATE", "DELETE FROM"), lsn)
    assert both.verify() == 0


@only_postgres
def test_a_slow_replica_is_equal_with_a_longer_wait(both, monkeypatch):
    def catch_up():
        if next(rounds) == 10:
            both.apply(change, lsn)

    both.create(ITEMS)
    lsn, rounds = both.source(change := "UPDATE t SET n = 1"), count()
    before_each_round(monkeypatch, catch_up)
    assert both.verify("--timeout", "0") == 2
    assert "raise --timeout" in both.text
    rounds = count()
    assert both.verify("--timeout", "60") == 0


@pytest.mark.parametrize("schema", [ITEMS, KEYLESS + "ALTER TABLE t REPLICA IDENTITY FULL"], ids=["key", "keyless"])
def test_a_row_that_always_lags_is_equal_and_hides_no_damage(both, monkeypatch, schema):
    both.create(schema, schema.partition("ALTER")[0])
    change = "UPDATE t SET n = n + 1 WHERE id = 1"
    pending = deque(both.source(change) for _ in range(5))
    before_each_round(monkeypatch, lambda: (pending.append(both.source(change)), both.apply(change, pending.popleft())))
    assert both.verify() == 0
    both.replica("DELETE FROM t WHERE id = 2")
    assert both.verify() == 1
    assert [line[:25] for line in both.lines] == ["different: public.t (id=2"]


def test_a_change_that_is_undone_between_two_reads_is_no_difference(both, monkeypatch):
    def flicker():
        lsn = both.source("UPDATE t SET n = 0")
        both.source("UPDATE t SET n = 1")
        both.apply("SELECT 1", lsn)

    both.create(ITEMS)
    flicker()
    before_each_round(monkeypatch, flicker)
    assert both.verify("--timeout", "0") == 2


def test_rows_that_a_stopped_replica_never_had_do_not_pass_when_they_are_deleted(both, monkeypatch):
    both.create(ITEMS)
    both.source("INSERT INTO t VALUES (3)")
    before_each_round(monkeypatch, lambda: both.source("UPDATE t SET id = id + 1 WHERE id > 2"))
    assert both.verify("--timeout", "0") == 2


@only_postgres
@pytest.mark.parametrize(
    ("obstacle", "advice"),
    [
        (lambda both: both.replica("DROP TABLE totalorder_cursors"), ["--caught-up"]),
        (lambda both: both.apply("SELECT 1", 2**60), ["--caught-up"]),
        (lambda both: both.apply("SELECT 1", 1), ["--caught-up"]),
        (Databases.as_plain_user, ["--caught-up"]),
        (lambda both: both.apply("SELECT 1", 1, "old"), ["--id", "replica"]),
    ],
    ids=["no cursor", "another log", "no slot", "no privilege", "two cursors"],
)
def test_the_advice_for_an_unknown_lag_gives_a_verdict(both, obstacle, advice):
    both.create(ITEMS, ITEMS + "UPDATE t SET n = 1")
    obstacle(both)
    assert both.verify("--timeout", "0") == 2
    assert advice[0] in both.text
    assert both.verify(*advice) == 1
    both.replica("UPDATE t SET n = 0")
    assert both.verify(*advice) == 0


def test_missing_tables_and_columns_differ_until_they_are_excluded(both):
    both.create(
        ITEMS + "CREATE TABLE a (n int); ALTER TABLE t ADD x int",
        ITEMS + "CREATE TABLE b (n int); ALTER TABLE t ADD y int",
    )
    assert both.verify() == 1
    advice = [word for line in both.lines for word in line.removesuffix(".").split()[-2:]]
    assert advice[1::2] == ["public.t.x", "public.a", "public.t.y", "public.b"]
    assert both.verify(*advice) == 0


@only_postgres
def test_partitions_and_inheriting_tables_are_compared_once(both):
    schema = """
    CREATE TABLE animals (id int PRIMARY KEY); CREATE TABLE cats (PRIMARY KEY (id)) INHERITS (animals);
    CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE one PARTITION OF t FOR VALUES IN (1);
    CREATE TABLE rest PARTITION OF t DEFAULT; INSERT INTO cats VALUES (1); INSERT INTO t VALUES (1), (2);
    """
    both.create(schema, schema.replace("rest", "others"))
    assert both.verify() == 0
    assert "Tables compared: 3. Rows: 3." in both.text
    both.replica("INSERT INTO animals VALUES (1); DELETE FROM others")
    assert both.verify("--caught-up") == 1
    assert both.lines == [
        "different: public.animals (id=1) is only in the replica.",
        "different: public.t (id=2) is missing from the replica.",
    ]
    assert both.verify("--table", "one") == 0


@pytest.mark.parametrize("name", ["t", "part"])
def test_a_plain_table_stands_for_a_partitioned_table_or_its_partition(both, name):
    both.create(
        "CREATE TABLE t (n int) PARTITION BY LIST (n); CREATE TABLE part PARTITION OF t DEFAULT; "
        "INSERT INTO t VALUES (1)",
        f"CREATE TABLE {name} (n int); INSERT INTO {name} VALUES (1)",
    )
    assert both.verify() == 0
    assert "Rows: 1." in both.text


@only_postgres
def test_tables_that_cannot_be_read_whole_are_unknown(both):
    both.create(ITEMS + "CREATE TABLE secret (n int); ALTER TABLE t ENABLE ROW LEVEL SECURITY")
    both.replica("DELETE FROM t")
    both.as_plain_user()
    assert both.verify() == 2
    assert "permission denied" in both.lines[0]
    assert "row-level security" in both.lines[1]


def test_unusual_names_and_keys_stay_text(both):
    both.create(
        """CREATE TABLE "a""%s" ("k%" text, c char(2), "v'" int, PRIMARY KEY ("k%", c));
        INSERT INTO "a""%s" VALUES ("""
        "'it''s \\ %s \x1b', 'ab', 1)"
    )
    both.replica("""UPDATE "a""%s" SET "v'" = 2""")
    assert both.verify("--caught-up") == 1
    assert both.lines == [r"""different: public.a"%s (k%="it's \\ %s \x1b", c='ab') differs in v'."""]


@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize("key", ["NULL", "'x'", "1.5", "x'00'"])
def test_a_key_of_the_wrong_type_is_a_difference(both, key):
    both.create(ITEMS, ITEMS + f"INSERT INTO t (id) VALUES ({key})")
    assert both.verify("--caught-up") == 1
    assert "is only in the replica" in both.text


@pytest.mark.long
@only_postgres
def test_memory_does_not_grow_with_the_rows_or_the_differences(both):
    both.create(ITEMS)
    assert both.verify() == 0
    both.source("INSERT INTO t SELECT n, 0, repeat('x', 2000) FROM generate_series(3, 5002) AS n")
    tracemalloc.start()
    try:
        assert both.verify("--caught-up", "--show", "2") == 1
        assert tracemalloc.get_traced_memory()[1] < 4_000_000
    finally:
        tracemalloc.stop()
    assert both.lines[2:] == ["different: public.t has 4,998 more such rows."]


@only_postgres
def test_bad_input_exits_with_2(both):
    both.create(ITEMS)
    for flags, named in [
        (["--to", both.source_url], "same database"),
        (["--source", "sqlite:///x"], "Unsupported source"),
        (["--source", both.postgres.url("absent")], "The source postgresql"),
        (["--to", both.postgres.url("absent")], "The target postgresql"),
        (["--table", "tt"], "no table public.tt"),
        (["--exclude-table", "t"], "no table to compare"),
        (["--id", "other"], "no cursor"),
    ]:
        assert both.verify(*flags) == 2
        assert named in both.text
        assert both.postgres.password not in both.text
    assert both.verify("--table", "tt") == 2
    suggested = re.search(r"Did you mean \W?([\w.]+)\W?\? Correct --table", both.text)[1]
    assert both.verify("--table", suggested, "--id", "replica") == 0
    assert both.text == "Tables compared: 1. Rows: 2. Different: 0. Unknown: 0.\n"


@only_postgres
@pytest.mark.long
@pytest.mark.parametrize("variable", ["TMPDIR", "SQLITE_TMPDIR"])
def test_an_unusable_temporary_directory_is_replaced_as_advised(both, tmp_path, variable):
    def verify():
        command = [sys.executable, "-m", "totalorder.cli", "cdc", "verify", "--source", both.source_url]
        return subprocess.run([*command, "--to", both.url], env=variables, capture_output=True, text=True, check=False)

    # The keys exceed SQLite's cache, and the path exceeds its limit of 512 bytes.
    both.create(
        "CREATE TABLE t (k text PRIMARY KEY); INSERT INTO t SELECT repeat('x', 2000) || generate_series(1, 900)"
    )
    (unusable := tmp_path.joinpath(*["d" * 200] * 3)).mkdir(parents=True)
    variables = os.environ | {variable: str(unusable)}
    failed = verify()
    assert failed.returncode == 2
    variables[re.search(r"Cannot write a temporary file.* set (\w+)", failed.stderr)[1]] = str(tmp_path)
    assert verify().stdout == "Tables compared: 1. Rows: 900. Different: 0. Unknown: 0.\n"
