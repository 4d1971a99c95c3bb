"""`totalorder cdc check --source` on a real catalog. Each test follows the advice that it gets."""

import os
import re
import signal

import pytest
from waiting import wait_until

from totalorder.cdc.check import check_settings
from totalorder.cdc.source.databases import check_databases
from totalorder.cdc.source.problems import SourceCheck
from totalorder.cdc.source.selection import Selection
from totalorder.cli.app import main
from totalorder.demo.cdc.postgres import Postgres
from totalorder.local.processes import Processes

pytestmark = pytest.mark.slow

SOURCE = "checked"
TABLE = "CREATE TABLE t (id int PRIMARY KEY, n numeric(8,2));"
PARTS = "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF t DEFAULT;"
PUBLISH = "CREATE PUBLICATION dbz_publication"


@pytest.fixture(scope="module")
def url(postgres):
    postgres.create(SOURCE, "CREATE ROLE connector")
    return postgres.url(SOURCE)


@pytest.fixture(autouse=True)
def _without_rewrites(request, monkeypatch):
    """The table of rewrites would be in the advice and the publication of every test."""
    if "rewrit" not in request.node.name:
        monkeypatch.setattr(SourceCheck, "_rewrites", lambda _: ())


@pytest.fixture
def sql(postgres, url):
    postgres.sql(SOURCE, "DROP PUBLICATION IF EXISTS dbz_publication; DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return lambda statements: postgres.sql(SOURCE, statements)


@pytest.fixture
def check(url, capsys):
    def run(*flags):
        with pytest.raises(SystemExit) as end:
            main(["cdc", "check", "--source", url, *flags])
        found = re.findall(r"^problem: (.*)\.$", capsys.readouterr().out, re.MULTILINE)
        assert end.value.code == bool(found)
        return found

    return run


def problems(url, settings, **chosen):
    findings = check_databases(url, None, Selection(**chosen), settings, None)[1]
    return [each.text for each in findings if each.is_problem]


def advised_sql(problem):
    return problem.partition("In the source, run ")[2]


@pytest.mark.parametrize(
    ("schema", "named"),
    [
        ('CREATE TABLE "No key" (n int)', "public.No key has no replica identity"),
        (TABLE + "ALTER TABLE t ADD v real[]", "public.t.v (real[])"),
        (TABLE + "ALTER TABLE t SET UNLOGGED", "public.t is unlogged"),
        (TABLE + PUBLISH, "public.t is not in publication"),
        (PARTS + PUBLISH, "public.part is not in publication"),
        (f"{PARTS} {PUBLISH} WITH (publish_via_partition_root)", "public.t is not in publication"),
        (f"{TABLE} {PUBLISH} FOR ALL TABLES WITH (publish = 'insert, update')", "delete and truncate"),
        (f"{TABLE} {PUBLISH} FOR TABLE t WHERE (id > 5)", "omits rows of public.t"),
        (f"{TABLE} {PUBLISH} FOR TABLE t (id)", "omits the column n of public.t"),
    ],
)
def test_the_advised_statement_corrects_the_source(sql, check, schema, named):
    sql(schema)
    [problem] = check()
    assert named in problem
    sql(advised_sql(problem))
    assert not check()


@pytest.mark.parametrize("is_published", [True, False])
def test_the_advised_trigger_records_each_rewrite_of_a_published_table(sql, url, is_published):
    sql(f"{PARTS} ALTER TABLE t ADD v int; CREATE TABLE other (id int PRIMARY KEY)")
    sql(f"{PUBLISH} FOR TABLE t WITH (publish_via_partition_root)" if is_published else "SELECT")
    settings = {"publication.autocreate.mode": "disabled"}
    for _ in range(2):
        sql(advised_sql(problems(url, settings, tables=["t"])[-1]))
    assert not problems(url, settings, tables=["t"])
    assert "filters leave it out" in problems(url, settings | ONLY_T, tables=["t"])[0]

    sql("ALTER TABLE other ALTER id TYPE bigint; ALTER TABLE t ADD w int DEFAULT 1")
    assert not sql("TABLE totalorder_rewrites")
    sql("ALTER TABLE t ALTER v TYPE int USING v * 100; ALTER TABLE t ADD x float DEFAULT random()")
    assert sql("SELECT name FROM totalorder_rewrites") == [("public.part",)] * 2


def test_the_connectors_user_and_publication_are_checked(sql, url):
    sql(TABLE + "ALTER TABLE t ENABLE ROW LEVEL SECURITY; INSERT INTO t VALUES (1)")
    settings = {"database.user": "connector", "publication.autocreate.mode": "disabled"}
    for problem, named in zip(problems(url, settings), ("no publication", "cannot be read", "row-level"), strict=True):
        assert named in problem
        sql(advised_sql(problem))
    assert not problems(url, settings)
    sql("SET ROLE connector; SELECT 1 / count(*) FROM t")


KEYLESS = "CREATE TABLE log (n int); INSERT INTO log VALUES (1);"
ONLY_T = {"table.include.list": r"public\.(t|part)"}


@pytest.mark.parametrize(
    ("mode", "schema", "via_root", "published"),
    [
        ("disabled", TABLE, "false", "t"),
        ("all_tables", PARTS, "false", "part"),
        ("no_tables", PARTS, "true", "t"),
    ],
    ids=["table", "partitions", "root"],
)
def test_the_advised_publication_has_only_the_chosen_tables(postgres, sql, url, mode, schema, via_root, published):
    sql(schema + KEYLESS)
    settings = ONLY_T | {"publication.autocreate.mode": mode, "publish.via.partition.root": via_root}
    [problem] = problems(url, settings)
    sql(advised_sql(problem))
    sql("UPDATE log SET n = 2")
    if schema == PARTS:
        sql("ALTER TABLE t DETACH PARTITION part; DROP TABLE part; CREATE TABLE part PARTITION OF t DEFAULT")
    with postgres.connect(SOURCE) as session:
        assert session.execute("SELECT tablename FROM pg_publication_tables").fetchall() == [(published,)]
    assert not problems(url, settings)


@pytest.mark.parametrize("before", ["", PUBLISH])
def test_the_advice_gives_a_chosen_table_an_identity_before_it_publishes_it(sql, url, before):
    sql(KEYLESS + before)
    settings = {"publication.autocreate.mode": "disabled"}
    sql(advised_sql(problems(url, settings)[0]))
    sql("UPDATE log SET n = 2")
    assert not problems(url, settings)


def test_a_keyless_table_that_is_not_chosen_is_reported_if_it_is_published_or_will_be(sql, url, check):
    sql(TABLE + KEYLESS + "CREATE UNLOGGED TABLE scratch (n int)")
    [problem] = problems(url, ONLY_T)
    assert "updates and deletes of public.log," in problem
    assert not problems(url, ONLY_T | {"publication.autocreate.mode": "filtered"})
    [problem] = problems(url, {"publication.autocreate.mode": "filtered"}, tables=["t"])[:1]
    assert "public.log" in problem
    assert not check("--table", "t")  # The connector is unknown, so this is a warning.
    assert "public.log" in check_databases(url, None, Selection(tables=["t"]), None, None)[1][-1].text
    sql(f"{PUBLISH} FOR ALL TABLES")
    with pytest.raises(Exception, match="does not have a replica identity"):
        sql("UPDATE log SET n = 2")
    [problem] = check("--table", "t")
    sql(advised_sql(problem))
    sql("UPDATE log SET n = 2")
    assert not check("--table", "t")


def test_another_database_and_a_slot_of_another_plugin_are_refused(postgres, sql, url):
    sql(TABLE)
    with postgres.connect(SOURCE) as session:
        session.execute("SELECT pg_create_logical_replication_slot('taken', 'test_decoding', true)")
        database, slot = problems(url, {"database.dbname": "other", "slot.name": "taken"})
        assert "reads the database 'other'" in database
        assert "Choose another slot.name" in slot
        assert not problems(url, {"database.dbname": SOURCE, "slot.name": "free"})


def test_excluded_tables_and_columns_are_not_checked_except_keys(sql, url):
    sql(TABLE + "ALTER TABLE t ADD p point; CREATE TABLE keyless (n int)")
    assert len(problems(url, {})) == 2
    settings = {"table.include.list": "public.t", "publication.autocreate.mode": "filtered"}
    assert not problems(url, settings | {"column.exclude.list": r".*\.p"})
    [problem] = problems(url, settings | {"column.include.list": "public.t.n"})
    assert "public.t.id identifies the rows" in problem


def test_the_settings_advised_for_inheritance_are_accepted(sql, url):
    sql(TABLE + "CREATE TABLE heir (PRIMARY KEY (id)) INHERITS (t)")
    [problem] = problems(url, {})
    settings = dict(re.findall(r"(snapshot\.\S+)=(.*?public\.t)", problem))
    assert not problems(url, settings)
    findings = check_settings({"connector.class": "PostgresConnector", **settings}, "shop")
    assert not [each for each in findings if "overrides" in each.text]


@pytest.mark.parametrize(
    ("declared", "settings"),
    [
        ("interval", {"interval.handling.mode": "numeric"}),
        ("bytea", {"binary.handling.mode": "hex"}),
        ("timestamp", {"time.precision.mode": "connect"}),
        ("numeric(8,2)", {"decimal.handling.mode": "double"}),
        ("numeric(8,2)", {"value.converter.schemas.enable": "false"}),
        ("pg_lsn", {"include.unknown.datatypes": "false"}),
    ],
)
def test_the_setting_advised_for_a_column_is_accepted(sql, url, declared, settings):
    sql(f"CREATE TABLE t (id int PRIMARY KEY, v {declared})")
    [finding] = check_databases(url, None, Selection(), settings, None)[1]
    advised = dict(re.findall(r"([\w.]+)=(\w+)", finding.text))
    assert advised.keys() == settings.keys()
    assert not check_databases(url, None, Selection(), advised, None)[1]


def test_another_publication_is_checked_once_it_is_named(sql, url, check, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["cdc", "check", "--prefix", "shop", "--publication", "own"])
    assert "Give --source too" in capsys.readouterr().err
    sql(TABLE + "CREATE PUBLICATION own")
    [finding] = check_databases(url, None, Selection(), None, None)[1]
    assert finding.text.endswith("give --publication")
    [problem] = check("--publication", "own")
    sql(advised_sql(problem))
    assert not check("--publication", "own")
    sql("DROP PUBLICATION own")


def test_a_table_with_a_foreign_partition_is_named_until_it_is_excluded(sql, check):
    sql(f"""{TABLE} CREATE FOREIGN DATA WRAPPER inert; CREATE SERVER far FOREIGN DATA WRAPPER inert;
    CREATE TABLE m (id int) PARTITION BY LIST (id); CREATE FOREIGN TABLE part PARTITION OF m DEFAULT SERVER far""")
    [problem] = check()
    assert "public.m includes a foreign table" in problem
    assert not check(*problem.split()[-2:])


def test_tables_whose_topics_collide_are_named(sql, check):
    sql('CREATE TABLE "a b" (id int PRIMARY KEY); CREATE TABLE a_b (id int PRIMARY KEY)')
    assert check() == ["Tables public.a b and public.a_b get topic names that collide. Rename one"]
    sql("ALTER TABLE a_b RENAME TO ab")
    assert not check()


def test_missing_target_tables_and_columns_are_reported_until_excluded(sql, check, new_target):
    sql(TABLE + "ALTER TABLE t ADD extra int; CREATE TABLE other (id int PRIMARY KEY)")
    target = new_target(TABLE)
    advice = [word for problem in check("--to", target) for word in problem.split()[-2:]]
    assert advice == ["--exclude-table", "public.other", "--exclude-column", "public.t.extra"]
    assert not check("--to", target, *advice)


def test_a_plain_target_needs_the_changes_of_a_partitioned_table_under_its_root(sql, check, new_target):
    sql(PARTS)
    flags = ("--to", new_target("CREATE TABLE t (id int PRIMARY KEY)"), "--table", "t")
    [problem] = check(*flags)
    assert "no table public.part" in problem
    sql(f"{PUBLISH} FOR ALL TABLES WITH (publish_via_partition_root)")
    assert not check(*flags)


@pytest.mark.parametrize("kind", ["postgresql"])
@pytest.mark.parametrize(
    ("columns", "named"),
    [
        ("id int PRIMARY KEY, n numeric(8,1)", "has the type numeric(8,1)"),
        ("id int, n numeric(8,2) PRIMARY KEY", "another primary key"),
        ("id int PRIMARY KEY, n numeric(8,2) GENERATED ALWAYS AS (id) STORED", "generated on one side"),
    ],
)
def test_a_target_with_another_definition_is_refused(sql, check, new_target, columns, named):
    sql(TABLE)
    [problem] = check("--to", new_target(f"CREATE TABLE t ({columns})"))
    assert named in problem
    assert not check("--to", new_target(TABLE))


@pytest.mark.usefixtures("sql")
def test_an_empty_source_does_not_pass(check):
    assert "no table to replicate" in check()[0]


@pytest.mark.long
def test_changes_are_decoded_after_the_advised_wal_level_and_a_restart(monkeypatch):
    monkeypatch.setattr("totalorder.demo.cdc.postgres._SETTINGS", ("fsync=off", "unix_socket_directories="))
    starts, start = [], Postgres._start
    monkeypatch.setattr(Postgres, "_start", lambda *arguments: starts.append(arguments) or start(*arguments))
    with Processes("totalorder.demo.cdc.worker") as processes, Postgres(processes) as server:
        server.create(SOURCE, TABLE)
        advice = ["The source has wal_level=replica. Set it to logical, and restart the server"]
        assert problems(server.url(SOURCE), {}) == advice
        server.sql(SOURCE, "ALTER SYSTEM SET wal_level = logical")
        assert problems(server.url(SOURCE), {}) == advice
        os.kill(server._server.pid, signal.SIGINT)
        processes.dismiss([server._server], timeout_s=60)
        server._server = start(*starts[-1])
        wait_until(lambda: "ready to accept" in server._server.log_text(), "the server restarts", bound_s=60)
        assert not problems(server.url(SOURCE), {})
        server.sql(SOURCE, "SELECT pg_create_logical_replication_slot('slot', 'test_decoding')")
        server.sql(SOURCE, "INSERT INTO t VALUES (1, 2.5)")
        changes = server.sql(SOURCE, "SELECT data FROM pg_logical_slot_get_changes('slot', NULL, NULL)")
    assert ("table public.t: INSERT: id[integer]:1 n[numeric]:2.50",) in changes
