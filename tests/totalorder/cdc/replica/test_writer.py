"""The writer gives a target the source's state, or stops with the table, the transaction and a remedy."""

import logging
import random

import pytest
from debezium.histories import old_and_new, random_history
from debezium.replica import check_target, delete, insert, only_postgresql, replica_at, truncate, update
from sqlalchemy import event

from totalorder.cdc import Change
from totalorder.cdc.replica import merging
from totalorder.cdc.replica.database import connected
from totalorder.cdc.replica.writer import CannotApply
from totalorder.errors import SettingsError, StoreUnavailable

SHOP = """
CREATE TABLE customers (id int PRIMARY KEY, name text UNIQUE, note text);
CREATE TABLE orders (id int PRIMARY KEY, customer int REFERENCES customers ON UPDATE CASCADE ON DELETE CASCADE);
"""
TANGLED = """
CREATE TABLE users (id int PRIMARY KEY, code int UNIQUE, n int);
CREATE TABLE posts (id int PRIMARY KEY, author int REFERENCES users ON UPDATE CASCADE ON DELETE CASCADE, n int UNIQUE);
CREATE TABLE lines (post int REFERENCES posts ON UPDATE CASCADE ON DELETE CASCADE, id int, n int,
    author int REFERENCES users ON UPDATE CASCADE ON DELETE SET NULL, PRIMARY KEY (post, id));
CREATE TABLE badges (id int PRIMARY KEY, code int REFERENCES users (code) ON UPDATE CASCADE ON DELETE SET NULL, n int);
CREATE TABLE tree (id int PRIMARY KEY, parent int REFERENCES tree ON UPDATE CASCADE ON DELETE CASCADE, n int,
    post int REFERENCES posts DEFERRABLE INITIALLY DEFERRED);
CREATE TABLE log (n int, m int);
"""
COLUMNS = {
    "users": ["id", "code", "n"],
    "posts": ["id", "author", "n"],
    "lines": ["post", "id", "n", "author"],
    "badges": ["id", "code", "n"],
    "tree": ["id", "parent", "n", "post"],
    "log": ["n", "m"],
}
KEYS = {table: ["id"] for table in COLUMNS} | {"lines": ["post", "id"], "log": []}


def random_statement(rng):
    table = rng.choice([*COLUMNS, "users", "posts", "lines"])
    columns, number, draw = COLUMNS[table], lambda: rng.randrange(6), rng.random()
    if draw < 0.55:
        values = [number() if name in KEYS[table] or rng.random() < 0.8 else "NULL" for name in columns]
        return f"INSERT INTO {table} VALUES ({', '.join(map(str, values))})"
    where = f"WHERE {rng.choice(columns)} {rng.choice('===<')} {number()}"
    if draw < 0.89:
        column = rng.choice(columns)
        return f"UPDATE {table} SET {column} = {rng.choice([number(), number(), f'{column} + 1'])} {where}"
    return f"DELETE FROM {table} {where}" if draw < 0.998 else f"TRUNCATE {table} CASCADE"


def change_of(written):
    old, new = old_and_new(written)
    if written.table == "public.log" and written.op in ("update", "delete"):
        old = dict.fromkeys(COLUMNS["log"]) | (old or {})  # test_decoding omits the nulls of an old row
    names = KEYS[written.table.removeprefix("public.")]
    key = {name: (old or new)[name] for name in names} if names and written.op != "truncate" else None
    return Change(written.table, written.op, key, old, new)


@pytest.fixture(scope="module", params=[1, 2, *(pytest.param(n, marks=pytest.mark.long) for n in range(3, 20))])
def history(request, postgres):
    """Random transactions that PostgreSQL accepted, with the tables' rows after each."""
    rng, schema = random.Random(request.param), TANGLED + "ALTER TABLE log REPLICA IDENTITY FULL"
    transactions = [[random_statement(rng) for _ in range(rng.choice([1, 3, 20]))] for _ in range(200)]
    commits = random_history(postgres, f"tangled_{request.param}", schema, COLUMNS, transactions)
    return [(list(map(change_of, commit)), after) for commit, after in commits]


@pytest.mark.slow
@pytest.mark.parametrize("most", [3, 5_000])
def test_random_transactions_with_cascades_give_the_states_of_the_source(history, new_target, most, monkeypatch):
    monkeypatch.setattr(merging, "MAX_CHANGES", most)
    rng, at = random.Random(most), 0
    with replica_at(new_target(TANGLED)) as replica:
        while batch := history[at : at + rng.choice([1, 2, 20])]:
            replica.commit(*(changes for changes, _ in batch))
            assert {table: replica.rows(table) for table in COLUMNS} == batch[-1][1]
            at += len(batch)


CYCLES = """
CREATE TABLE tree (id int PRIMARY KEY, parent int REFERENCES tree ON DELETE CASCADE);
CREATE TABLE twins (id int PRIMARY KEY, parent int REFERENCES twins ON DELETE SET NULL);
CREATE TABLE keyless (id int UNIQUE, parent int REFERENCES keyless (id) ON DELETE SET NULL);
CREATE TABLE leaves (id int PRIMARY KEY, parent int REFERENCES tree ON DELETE CASCADE);
"""


def test_rows_that_refer_to_each_other_are_deleted_before_an_insert(new_target):
    with replica_at(new_target(CYCLES)) as replica:
        replica.run("INSERT INTO tree VALUES (1, 2), (2, 3), (3, 1), (4, 3), (5, NULL)")
        replica.run("INSERT INTO twins VALUES (1, 2), (2, 1)")
        replica.commit([*(delete("tree", n) for n in (1, 3, 2, 4)), insert("tree", id=3, parent=5)])
        replica.commit([delete("twins", 1), delete("twins", 2)])
        assert replica.rows("tree") == [(3, 5), (5, None)]
        assert replica.rows("twins") == []


def test_a_cycle_without_keys_stops_if_the_first_delete_would_hide_the_second_row(new_target):
    url = new_target(CYCLES)
    deletes = [Change("public.keyless", "delete", None, {"id": n, "parent": 3 - n}, None) for n in (1, 2)]
    with replica_at(url) as replica:
        replica.run("INSERT INTO keyless VALUES (1, 2), (2, 1)")
        with pytest.raises(CannotApply, match="Give --no-foreign-keys"):
            replica.commit(deletes)
    with replica_at(url, foreign_keys=False) as replica:
        replica.commit(deletes)
        assert replica.rows("keyless") == []


@pytest.mark.parametrize("child", ["tree", "leaves"])
def test_a_cycle_is_not_deleted_while_a_kept_row_refers_to_it(new_target, child):
    with replica_at(new_target(CYCLES)) as replica:
        replica.run("INSERT INTO tree VALUES (1, 2), (2, 1)")
        replica.run(f"INSERT INTO {child} VALUES ({3 if child == 'tree' else 1}, 2)")
        with pytest.raises(CannotApply, match=f"has kept the rows of public.{child} that"):
            replica.commit([delete("tree", 1), delete("tree", 2), insert("tree", id=2)])
        assert len(replica.rows("tree") + replica.rows("leaves")) == 3


def test_many_transactions_need_few_statements(new_target):
    with replica_at(new_target(SHOP)) as replica:
        replica.commit([insert("customers", id=0, name="", note=""), insert("orders", id=0), delete("orders", 0)])
        statements = []
        event.listen(replica.target.connection, "before_cursor_execute", lambda *given: statements.append(given[2]))
        replica.commit(
            *(
                [
                    insert("customers", id=n, name=f"{n}"),
                    insert("orders", id=n, customer=n),
                    update("customers", 0, note=f"{n}"),
                ]
                for n in range(1, 500)
            )
        )
        assert len(statements) < 10
        assert len(replica.rows("orders")) == 499
        assert (0, "", "499") in replica.rows("customers")


def test_an_omitted_large_value_is_kept(new_target):
    with replica_at(new_target(SHOP)) as replica:
        replica.commit([insert("customers", id=1, name="a", note="large")], [update("customers", 1, name="b")])
        replica.commit([update("customers", 1, name="c")], [update("customers", 1, id=2, name="d")])
        assert replica.rows("customers") == [(2, "d", "large")]


def test_a_new_primary_key_keeps_the_children(new_target):
    with replica_at(new_target(SHOP)) as replica:
        replica.commit([insert("customers", id=1), insert("orders", id=7, customer=1)])
        replica.commit([update("customers", 1, id=2)])
        assert replica.rows("orders") == [(7, 2)]


def test_an_update_of_a_row_that_a_cascade_deleted_is_accepted_only_before_its_delete(new_target, monkeypatch):
    monkeypatch.setattr(merging, "MAX_CHANGES", 1)
    rows = [insert("customers", id=1), insert("customers", id=2), insert("orders", id=7, customer=1)]
    moved = [delete("customers", 1), update("orders", 7, customer=2)]
    with replica_at(new_target(SHOP)) as replica:
        replica.commit(rows)
        replica.commit([*moved, delete("orders", 7)])
        replica.commit([rows[0], rows[2], insert("orders", id=8, customer=1)])
        with pytest.raises(
            CannotApply, match=r"shop:4 to public.orders: the target has no row with the key .*snapshot"
        ):
            replica.commit([*moved, delete("orders", 8)])
        assert replica.rows("orders") == [(7, 1), (8, 1)]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (insert("customers", id=9, age=3), r"customers: the target lacks the column 'age'\. Add it"),
        (insert("customers", id=1), r"customers: .*(UNIQUE|unique).*Check that the source"),
        (update("customers", 9, name="x"), r"customers: the target has no row with the key \{'id': 9\}"),
        (Change("public.orders", "delete", None, None, None), r"orders: .*REPLICA IDENTITY FULL"),
        (Change("public.orders", "delete", {"customer": 1}, None, None), r"orders: the source's key is \['customer'\]"),
        (
            insert("customers", id=9, note="AA==")._replace(schema={"note": {"type": "bytes", "name": "x.Bits"}}),
            r"customers: unknown encoding in the column 'note'.*x\.Bits is not supported",
        ),
    ],
)
def test_a_change_that_does_not_fit_names_its_transaction_and_commits_nothing(new_target, change, message):
    good = [[insert("customers", id=n)] for n in range(1, 6)]
    with replica_at(new_target(SHOP)) as replica:
        with pytest.raises(CannotApply, match=rf"^Cannot apply transaction shop:4 to public\.{message}"):
            replica.commit(*good[:3], [change], *good[3:])
        assert replica.rows("customers") == []


def test_foreign_keys_are_enforced_unless_turned_off(new_target):
    url, orphan = new_target(SHOP), [insert("orders", id=1, customer=5)]
    with replica_at(url) as replica, pytest.raises(CannotApply, match=r"(?i)shop:1.*public\.orders.*foreign key"):
        replica.commit(orphan)
    with replica_at(url, foreign_keys=False) as replica:
        replica.commit(orphan)
        assert replica.rows("orders") == [(1, 5)]


def test_a_column_can_be_added_while_the_writer_runs(new_target, caplog):
    with replica_at(new_target(SHOP)) as replica:
        with caplog.at_level(logging.WARNING):
            replica.commit([insert("customers", id=1, name="a")])
        assert "does not send ['note'] of public.customers" in caplog.text
        with replica.target.connection.begin():
            replica.target.run("ALTER TABLE customers ADD COLUMN age int")
        replica.commit([update("customers", 1, age=3)])
        assert replica.rows("customers", "age") == [(3,)]


def test_names_are_quoted_and_values_are_bound(new_target):
    name, text = 'a"; DROP TABLE x; -- %s :b ? %(c)s', "'); DROP TABLE x; -- %s"
    quoted = '"' + name.replace('"', '""') + '"'
    schema = f"CREATE TABLE x (id int); CREATE TABLE {quoted} (id int PRIMARY KEY REFERENCES {quoted}, {quoted} text)"
    with replica_at(new_target(schema)) as replica:
        replica.commit([truncate(name), *(insert(name, **{"id": n, name: ""}) for n in (1, 2))], is_snapshot=True)
        replica.commit([update(name, 1, **{name: text}), delete(name, 2)])
        escaped = replica.target.connection.dialect.identifier_preparer.quote_identifier(name)
        assert replica.rows(escaped) == [(1, text)]
        replica.commit([truncate(name)])
        assert replica.rows(escaped) == replica.rows("x") == []


def test_a_snapshot_with_cycles_replaces_the_rows_with_foreign_keys_enforced(new_target, kind, monkeypatch):
    monkeypatch.setattr(merging, "MAX_CHANGES", 2)
    late = "ALTER TABLE teams ADD FOREIGN KEY (lead) REFERENCES people;" if kind == "postgresql" else ""
    schema = f"""
    CREATE TABLE places (id int PRIMARY KEY, within int REFERENCES places);
    CREATE TABLE teams (id int PRIMARY KEY, lead int {"" if late else "REFERENCES people"}, at int REFERENCES places);
    CREATE TABLE people (id int PRIMARY KEY, team int NOT NULL REFERENCES teams); {late}
    """
    with replica_at(new_target(schema)) as replica:
        for size in (7, 5):
            rows = {
                "public.places": [insert("places", id=n, within=(n + 1) % size) for n in range(size)],
                "public.teams": [insert("teams", id=n, lead=n, at=n) for n in range(size)],
                "public.people": [insert("people", id=n, team=n) for n in range(size)],
            }
            emptied = [truncate(name.removeprefix("public.")) for name in reversed(replica.tables)]
            replica.commit([*emptied, *(row for name in replica.tables for row in rows[name])], is_snapshot=True)
            assert [len(replica.rows(name)) for name in ("places", "teams", "people")] == [size] * 3


@only_postgresql
def test_identity_generated_and_partitioned_tables(new_target):
    schema = """
    CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY RANGE (id);
    CREATE TABLE z_low PARTITION OF parts FOR VALUES FROM (0) TO (10);
    CREATE TABLE items (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, part int REFERENCES parts,
        serial int GENERATED ALWAYS AS IDENTITY, twice int GENERATED ALWAYS AS (2 * part) STORED);
    """
    with replica_at(new_target(schema)) as replica:
        assert list(replica.tables) == ["public.z_low", "public.items"]
        replica.commit([insert("z_low", id=1), insert("z_low", id=2), insert("items", id=5, part=1, serial=8, twice=2)])
        replica.commit([update("items", 5, part=2, serial=8, twice=4)])
        assert replica.rows("items") == [(5, 2, 8, 4)]
        replica.commit([update("items", 5, part=2, serial=9, twice=4)])
        assert replica.rows("items") == [(5, 2, 9, 4)]


@only_postgresql
def test_a_parent_is_truncated_with_the_partitions_of_its_child(new_target):
    schema = """
    CREATE TABLE users (id int PRIMARY KEY);
    CREATE TABLE "visits%" (id int PRIMARY KEY REFERENCES users) PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF "visits%" FOR VALUES FROM (0) TO (10);
    CREATE TABLE high PARTITION OF "visits%" DEFAULT;
    """
    with replica_at(new_target(schema)) as replica:
        replica.commit([insert("users", id=1), insert("users", id=20), insert("low", id=1), insert("high", id=20)])
        replica.commit([truncate("low")])
        assert replica.rows("high") == [(20,)]
        replica.commit([truncate("low"), truncate("high"), truncate("users")])
        assert replica.rows("high") == replica.rows("users") == []


def test_a_truncate_leaves_a_deferred_constraint_deferred(new_target):
    schema = f"{SHOP} CREATE TABLE tree (id int PRIMARY KEY, parent int REFERENCES tree DEFERRABLE)"
    with replica_at(new_target(schema)) as replica:
        replica.commit([insert("customers", id=1), insert("orders", id=1, customer=1)])
        emptied = [truncate("customers"), truncate("orders")]
        replica.commit([insert("tree", id=1, parent=2), *emptied, insert("tree", id=2, parent=None)])
        assert [len(replica.rows(name)) for name in ("customers", "orders", "tree")] == [0, 0, 2]


@only_postgresql
def test_a_value_that_is_too_long_is_not_truncated(new_target):
    schema = "CREATE DOMAIN code AS varchar(2); CREATE TABLE t (id int PRIMARY KEY, a varchar(2), b code, c char(2)[])"
    with replica_at(new_target(schema)) as replica:
        for row in ({"a": "abc"}, {"b": "abc"}, {"c": ["abc"]}):
            with pytest.raises(CannotApply, match=r"too long.*the source's types"):
                replica.commit([insert("t", id=1, **row)])


@only_postgresql
def test_the_check_names_triggers_missing_tables_and_missing_rights(new_target, postgres):
    url = new_target(f"""{SHOP}
    CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
    CREATE TRIGGER touched BEFORE UPDATE ON orders FOR EACH ROW EXECUTE FUNCTION touch();
    CREATE TRIGGER meant BEFORE UPDATE ON customers FOR EACH ROW EXECUTE FUNCTION touch();
    ALTER TABLE customers ENABLE ALWAYS TRIGGER meant;
    CREATE ROLE guest LOGIN PASSWORD 'guest'; GRANT USAGE ON SCHEMA public TO guest; GRANT ALL ON orders TO guest;
    """).replace(f"postgres:{postgres.password}", "guest:guest")
    tables, problems = check_target(url, ["orders", "public.customers", "other"])
    assert tables == ["public.customers", "public.orders"]
    assert [problem.partition(". ")[0] for problem in sorted(problems)] == [
        "The target has no table public.other",
        "This user may not change public.customers",
        "public.orders has triggers that would repeat the source's work: touched",
    ]
    with pytest.raises(SettingsError, match="GRANT SET ON PARAMETER"), connected(url, foreign_keys=False) as target:
        target.prepare()
    with pytest.raises(StoreUnavailable, match="password authentication failed") as raised:
        check_target(url.replace(":guest", ":secret"))
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("replica.db", "not a database URL"),
        ("mysql://user:secret@localhost/shop", "Unsupported target: mysql"),
        ("sqlite://", "No such database file"),
        ("sqlite:///absent.db", "No such database file"),
    ],
)
def test_a_wrong_url_is_refused(url, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SettingsError, match=message):
        check_target(url)
    assert not list(tmp_path.iterdir())
