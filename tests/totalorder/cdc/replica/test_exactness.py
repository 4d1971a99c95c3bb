"""The writer applies a change exactly or stops, and its remedies work. The changes have Debezium 3.7's shapes."""

import re

import pytest
from debezium.replica import check_target, delete, insert, only_postgresql, replica_at, truncate, update
from sqlalchemy import event

from totalorder.cdc import Change
from totalorder.cdc.replica import merging
from totalorder.cdc.replica.writer import CannotApply
from totalorder.errors import SettingsError

FAMILY = """
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent ON DELETE CASCADE);
"""
BOTH = [insert("parent", id=1), insert("child", id=1, parent=1)]
STRING, DOUBLE = {"type": "string"}, {"type": "double"}
INT, BIGINT = {"type": "int32"}, {"type": "int64"}
INTEGERS = {"type": "array", "items": INT}
FREE = {"type": "struct", "name": "io.debezium.data.VariableScaleDecimal"}
SCALE_4 = {"type": "bytes", "name": "org.apache.kafka.connect.data.Decimal", "parameters": {"scale": "4"}}
MICROS = {"type": "int64", "name": "io.debezium.time.MicroTimestamp"}
PI = {"scale": 35, "value": "PIE/ZjbZhPJZW2o3KlPQ"}


def with_field(change, field):
    return change._replace(schema=field and {"id": {"type": "int32"}, "v": field})


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("new_id", [1, 2])
@pytest.mark.parametrize(
    ("declared", "field", "value"),
    [("real[]", None, [1.5] * 768), ("text", {"type": "array", "items": DOUBLE}, [1.5] * 768), ("text", FREE, PI)],
)
def test_a_null_replaces_a_large_value_only_with_the_old_row(new_target, declared, field, value, new_id, is_stored):
    first, second = with_field(insert("t", id=1, v=value), field), with_field(update("t", 1, id=new_id, v=None), field)
    with replica_at(new_target(f"CREATE TABLE t (id int PRIMARY KEY, v {declared})")) as replica:
        replica.commit([first] * is_stored)
        earlier = [insert("t", id=7, v=None), *[first] * (not is_stored)]
        with pytest.raises(CannotApply, match=r"shop:3 .*'v'.*ALTER TABLE public\.t REPLICA IDENTITY FULL"):
            replica.commit(earlier, [second])
        replica.commit(earlier, [second._replace(before=first.after)])
        assert replica.rows("t") == [(new_id, None), (7, None)]


@only_postgresql
def test_nulls_that_hide_nothing_are_written_in_few_statements(new_target):
    with replica_at(new_target("CREATE TABLE t (id int PRIMARY KEY, v real[], n numeric)")) as replica:
        replica.commit([insert("t", id=n, v=None, n={"scale": 1, "value": "Dw=="}) for n in range(200)])
        statements = []
        event.listen(replica.target.connection, "before_cursor_execute", lambda *given: statements.append(given[2]))
        replica.commit(*([update("t", n % 200, v=None, n=None)] for n in range(500)))
        assert len(statements) < 10
        assert replica.rows("t", "count(n)") == [(0,)]


@pytest.mark.parametrize(
    ("kind", "narrow", "wide", "field", "value", "text"),
    [
        *(
            pytest.param("postgresql", *each, marks=pytest.mark.slow)
            for each in [
                ("numeric(8,2)", "numeric(10,4)", SCALE_4, "MDk=", "1.2345"),
                ("numeric(8,2)[]", "numeric[]", {"type": "array", "items": SCALE_4}, ["MDk="], "{1.2345}"),
                ("numeric(8,-2)", "int", {"type": "int32"}, 1250, "1250"),
                ("numeric(8,2)", "float8", DOUBLE, 1e-07, "1e-07"),
                ("money", "numeric", SCALE_4, "MDk=", "1.2345"),
                ("real", "float8", None, 0.123456789012, "0.123456789012"),
                ("real", "float8", DOUBLE, 16777217.0, "16777217"),
                ("float8", "bigint", {"type": "int64"}, 2**53 + 1, str(2**53 + 1)),
                ("date", "timestamp", MICROS, 1, "1970-01-01 00:00:00.000001"),
                ("timestamp(5)", "timestamp", MICROS, 1, "1970-01-01 00:00:00.000001"),
                ("interval(0)", "interval", None, "P0Y0M0DT0H0M0.5S", "00:00:00.5"),
                ("interval day to hour", "interval", None, "P0Y0M0DT1H1M0S", "01:01:00"),
                ("varchar(2)", "text", None, "ab ", "ab "),
                ('"char"', "text", STRING, "ab", "ab"),
                ("int", "text", STRING, "007", "007"),
            ]
        ),
        ("sqlite", "numeric", "text", FREE, PI, "3.14159265358979323846264338327950288"),
        ("sqlite", "jsonb", "text", None, "1.10", "1.10"),
        ("sqlite", "int", "text", STRING, "007", "007"),
        ("sqlite", "real", "text", {"type": "int64"}, 2**53 + 1, str(2**53 + 1)),
    ],
)
def test_a_value_that_would_be_altered_stops_until_the_column_fits(new_target, narrow, wide, field, value, text):
    changes = [with_field(insert("t", id=1, v=value), field)]
    with replica_at(new_target(f"CREATE TABLE t (id int PRIMARY KEY, v {narrow})")) as replica:
        with pytest.raises(CannotApply, match=r"column 'v' .* would alter a value.*(source's type|as text)"):
            replica.commit(changes)
        replica.run("ALTER TABLE t DROP v", f"ALTER TABLE t ADD v {wide}")
        replica.commit(changes)
        assert replica.rows("t", "CAST(v AS text)") == [(text,)]


@pytest.mark.parametrize("field", [DOUBLE, None])
def test_a_float_in_a_text_column_keeps_its_digits(new_target, field):
    with replica_at(new_target("CREATE TABLE t (id int PRIMARY KEY, v text)")) as replica:
        replica.commit([with_field(insert("t", id=1, v=0.1 + 0.2), field)])
        assert replica.rows("t", "v") == [("0.30000000000000004",)]


@pytest.mark.parametrize(("declared", "sent"), [("interval[]", {}), ("name", {"v": None})])
def test_a_new_column_that_is_not_sent_stops_until_it_is_excluded(new_target, declared, sent):
    url, changes = new_target("CREATE TABLE t (id int PRIMARY KEY)"), [insert("t", id=2, **sent)]
    with replica_at(url) as replica:
        replica.commit([insert("t", id=1)])
        replica.run(f"ALTER TABLE t ADD v {declared}")
        with pytest.raises(CannotApply, match=r"column 'v'.*--exclude-column public\.t\.v"):
            replica.commit(changes)
    with replica_at(url, exclude_columns=["public.t.v", "t.absent"]) as replica:
        replica.commit(changes, [insert("t", id=3, absent=1)])
        assert replica.rows("t", "id") == [(1,), (2,), (3,)]


@pytest.mark.parametrize(("name", "message"), [("v", "no replicated table"), ("child.id", "part of the key")])
def test_a_wrong_excluded_column_is_refused(new_target, name, message):
    with pytest.raises(SettingsError, match=message), replica_at(new_target(FAMILY), exclude_columns=[name]):
        pass


def test_an_index_identity_finds_its_rows(new_target, kind):
    schema = """CREATE TABLE t (id int PRIMARY KEY, mail text NOT NULL UNIQUE)"""
    with replica_at(url := new_target(schema)) as replica:
        replica.commit([insert("t", id=n, mail=mail) for n, mail in enumerate("abc")])
        replica.commit([Change("public.t", "delete", {"id": 0}, {"id": 0, "mail": "b"}, None)])
        assert replica.rows("t") == [(0, "a"), (2, "c")]
        with pytest.raises(CannotApply, match=r"no row .*REPLICA IDENTITY.*ends with replica_identity"):
            replica.commit([update("t", 9, mail="c")])
        replica.run("CREATE UNIQUE INDEX t_replica_identity ON t (mail)")
        if kind == "postgresql":
            replica.run("ALTER TABLE t REPLICA IDENTITY USING INDEX t_replica_identity")
    with replica_at(url) as replica:
        replica.commit([update("t", 9, mail="c")])
        assert replica.rows("t") == [(0, "a"), (9, "c")]


def test_a_default_in_the_old_row_is_not_taken_for_its_identity(new_target):
    with replica_at(new_target("CREATE TABLE t (id int PRIMARY KEY, v text NOT NULL UNIQUE DEFAULT 'd')")) as replica:
        replica.commit([insert("t", id=0, v="a"), insert("t", id=1, v="d")])
        replica.commit([Change("public.t", "delete", {"id": 0}, {"id": 0, "v": "d"}, None)])
        assert replica.rows("t") == [(1, "d")]


@pytest.mark.parametrize(
    ("change", "left"),
    [
        (delete("child", 5), 0),
        (update("child", 5), 1),
        (Change("public.child", "delete", None, {"id": 5, "parent": None}, None), 0),
        (Change("public.child", "update", None, {"id": 5, "parent": None}, {"id": 6, "parent": None}), 1),
    ],
)
def test_a_change_without_a_row_stops_until_the_row_is_restored(new_target, change, left):
    cascade = [delete("parent", 1), delete("child", 1)]
    with replica_at(new_target(FAMILY)) as replica:
        replica.commit(BOTH)
        with pytest.raises(CannotApply, match=r"shop:3 to public.child: the target has no row.*correct them"):
            replica.commit(cascade, [change])
        replica.run("INSERT INTO child VALUES (5, NULL)")
        replica.commit(cascade, [change])
        assert len(replica.rows("child")) == left


def test_a_row_that_only_the_target_cascades_is_kept_without_foreign_keys(new_target):
    replaced = [delete("parent", 1), insert("parent", id=1), update("child", 1, parent=1)]
    with replica_at(url := new_target(FAMILY)) as replica:
        replica.commit(BOTH)
        with pytest.raises(CannotApply, match=r"public\.child .*--no-foreign-keys"):
            replica.commit(replaced)
    with replica_at(url, foreign_keys=False) as replica:
        replica.commit(replaced)
        assert replica.rows("child") == [(1, 1)]


def moved(old, new):
    """A row that moves to another partition, if the connector publishes under the parent's name."""
    return [delete("parent", old), insert("parent", id=new)]


def relinked(old, new, *, has_key):
    return Change("public.child", "update", {"id": 5} if has_key else None, {"id": 5, "up": old}, {"id": 5, "up": new})


def family_with(actions, *, has_key):
    child = f"id int {'PRIMARY KEY' * has_key}, up int REFERENCES parent {actions}"
    return f"CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child ({child})"


@pytest.mark.parametrize("has_key", [True, False])
@pytest.mark.parametrize("on_delete", ["CASCADE", "SET NULL"])
@pytest.mark.parametrize(("on_update", "link"), [("CASCADE", 8), ("SET NULL", None), ("NO ACTION", 7)])
def test_a_moved_row_does_not_cascade_like_a_deleted_one(new_target, on_update, link, on_delete, has_key):
    url = new_target(family_with(f"ON UPDATE {on_update} ON DELETE {on_delete}", has_key=has_key))
    shift = [*moved(7, 8), *moved(6, 7)] + [relinked(7, link, has_key=has_key)] * (on_update != "NO ACTION")
    is_corrected = has_key and on_delete == "SET NULL" and on_update != "NO ACTION"
    with replica_at(url) as replica:
        child = Change("public.child", "insert", {"id": 5} if has_key else None, None, {"id": 5, "up": 7})
        replica.commit([insert("parent", id=6), insert("parent", id=7), child])
        if not is_corrected:
            with pytest.raises(CannotApply, match=r"public\.parent: .*public\.child .*--no-foreign-keys"):
                replica.commit(shift)
    with replica_at(url, foreign_keys=is_corrected) as replica:
        replica.commit(shift)
        assert replica.rows("child") == [(5, link)]


@pytest.mark.parametrize("on_delete", ["CASCADE", "SET NULL"])
@pytest.mark.parametrize("has_key", [True, False])
def test_a_row_that_moves_and_returns_is_refused_whatever_a_trigger_writes(new_target, on_delete, has_key):
    """The trigger writes to a log, and does to another child what the cascade would do to this one."""

    def child(op, before, after):
        return Change("public.child", op, {"id": (before or after)["id"]} if has_key else None, before, after)

    url = new_target(f"{family_with(f'ON DELETE {on_delete}', has_key=has_key)}; CREATE TABLE log (n int)")
    other = {"id": 6, "up": 6}
    like_cascade = (
        child("delete", other, None) if on_delete == "CASCADE" else child("update", other, other | {"up": None})
    )
    away = [delete("parent", 7), insert("log", n=1), like_cascade, insert("parent", id=8)]
    back = [delete("parent", 8), insert("log", n=2), insert("parent", id=7)]
    with replica_at(url) as replica:
        replica.commit([insert("parent", id=6), insert("parent", id=7)])
        replica.commit([child("insert", None, {"id": 5, "up": 7}), child("insert", None, other)])
        with pytest.raises(CannotApply, match=r"public\.parent: .*may have moved.*public\.child .*--no-foreign-keys"):
            replica.commit([*away, *back])
    with replica_at(url, foreign_keys=False) as replica:
        replica.commit([*away, *back])
        assert (5, 7) in replica.rows("child")


def test_a_delete_that_did_not_cascade_in_the_source_does_not_in_the_target(new_target):
    """A script reloads the parents with session_replication_role=replica."""
    with replica_at(url := new_target(FAMILY)) as replica:
        replica.commit(BOTH)
        with pytest.raises(CannotApply, match=r"shop:2 .*public\.child .*--no-foreign-keys"):
            replica.commit([delete("parent", 1)], [insert("parent", id=1)])
    with replica_at(url, foreign_keys=False) as replica:
        replica.commit([delete("parent", 1)], [insert("parent", id=1)])
        assert replica.rows("child") == [(1, 1)]


@pytest.mark.parametrize("max_changes", [1, 2, 3, 5_000])
@pytest.mark.parametrize("order", [(1, 2, 3), (3, 1, 2), (2, 3, 1)])
def test_real_deletes_before_an_insert_wait_for_their_cascades(new_target, monkeypatch, max_changes, order):
    monkeypatch.setattr(merging, "MAX_CHANGES", max_changes)
    url = new_target("""CREATE TABLE tree (id int PRIMARY KEY, up int REFERENCES tree ON DELETE CASCADE);
    CREATE TABLE leaf (up int REFERENCES tree ON DELETE CASCADE); CREATE TABLE log (n int)""")
    nodes = [insert("tree", id=n, up=n - 1 or None) for n in (1, 2, 3)]
    cascade = [Change("public.leaf", "delete", None, {"up": n}, None) for n in order]
    with replica_at(url) as replica:
        replica.commit([*nodes, *(insert("leaf", up=n) for n in order)])
        replica.commit([*(delete("tree", n) for n in order), insert("log", n=1), *cascade, *nodes[:2]])
        assert (replica.rows("tree"), replica.rows("leaf")) == ([(1, None), (2, 1)], [])


def test_a_delete_before_an_insert_is_applied_unless_another_row_refers_to_it(new_target):
    schema = f"{FAMILY} CREATE TABLE tree (id int PRIMARY KEY, up int REFERENCES tree ON DELETE CASCADE)"
    with replica_at(new_target(schema)) as replica:
        replica.commit([*BOTH, insert("parent", id=2), insert("tree", id=1, up=1)])
        replica.commit(moved(2, 3), [delete("child", 1), *moved(1, 4)], [delete("tree", 1), insert("tree", id=2, up=2)])
        assert (replica.rows("parent"), replica.rows("tree")) == ([(3,), (4,)], [(2, 2)])


def test_deletes_before_inserts_are_checked_together(new_target):
    with replica_at(new_target(FAMILY)) as replica:
        replica.commit([insert("parent", id=n) for n in range(100)])
        moves, statements = [moved(n, n + 100) for n in range(100)], []
        with pytest.raises(CannotApply, match=r"shop:53 .*may have moved"):
            replica.commit([insert("child", id=1, parent=50)], *moves)
        event.listen(replica.target.connection, "before_cursor_execute", lambda *given: statements.append(given[2]))
        replica.commit(*moves)
        assert sum(statement.startswith("DELETE") for statement in statements) == 1


def test_the_columns_of_a_foreign_key_are_paired_in_its_order(new_target):
    url = new_target("""CREATE TABLE t (a int, b int, PRIMARY KEY (b, a));
    CREATE TABLE child (x int, y int, FOREIGN KEY (y, x) REFERENCES t ON DELETE CASCADE)""")

    def replaced(**row):
        return [Change("public.t", "delete", row, row, None), insert("t", a=9, b=row["b"])]

    with replica_at(url) as replica:
        replica.commit([insert("t", a=1, b=2), insert("t", a=2, b=1), insert("child", x=1, y=2)], replaced(a=2, b=1))
        with pytest.raises(CannotApply, match="--no-foreign-keys"):
            replica.commit(replaced(a=1, b=2))


def test_keys_that_shift_need_a_deferrable_key_or_a_plain_index(new_target, kind):
    rows = [{"id": n, "v": v} for n, v in enumerate("abb")]
    shift = [update("t", row["id"], id=row["id"] + 1, v=row["v"])._replace(before=row) for row in rows]
    with replica_at(new_target("CREATE TABLE t (id int PRIMARY KEY, v text)")) as replica:
        with pytest.raises(CannotApply, match="DEFERRABLE or replace it with a plain index"):
            replica.commit([insert("t", **row) for row in rows], shift)
        key = "PRIMARY KEY DEFERRABLE" * (kind == "postgresql")
        replica.run("DROP TABLE t", f"CREATE TABLE t (id int {key}, v text)", "CREATE INDEX plain ON t (id)")
        replica.commit([insert("t", **row) for row in rows], shift)
        assert replica.rows("t") == [(1, "a"), (2, "b"), (3, "b")]


@only_postgresql
def test_a_new_key_keeps_an_identity_column_and_a_tsvector(new_target):
    schema = "CREATE TABLE t (id int PRIMARY KEY, n int GENERATED ALWAYS AS IDENTITY, v tsvector NOT NULL)"
    with replica_at(new_target(schema)) as replica:
        replica.commit([insert("t", id=1, n=7, v="'a':1")], [update("t", 1, id=2, n=7)])
        assert replica.rows("t") == [(2, 7, "'a':1")]


@pytest.mark.parametrize("wrong", [1, 4, 9])
def test_a_deferred_violation_names_its_transaction(new_target, wrong):
    transactions = [[insert("t", id=n, parent=99 if n == wrong else n)] for n in range(1, 10)]
    with replica_at(new_target("CREATE TABLE t (id int PRIMARY KEY, parent int REFERENCES t DEFERRABLE)")) as replica:
        with pytest.raises(CannotApply, match=rf"^Cannot apply transaction shop:{wrong}: .*foreign key"):
            replica.commit(*transactions)
        assert replica.rows("t") == []


@only_postgresql
@pytest.mark.parametrize("is_snapshot", [True, False])
def test_an_open_reader_keeps_its_rows_when_tables_are_replaced(new_target, postgres, is_snapshot):
    replaced = [truncate("child"), truncate("parent"), insert("parent", id=2)]
    with replica_at(new_target(FAMILY)) as replica, postgres.connect("target") as reader:
        replica.commit(BOTH)
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        with pytest.raises(CannotApply, match="foreign key"):
            replica.commit([*replaced, BOTH[1]], is_snapshot=is_snapshot)
        replica.commit(replaced, is_snapshot=is_snapshot)
        assert reader.execute("TABLE parent").fetchall() == [(1,)]
        assert replica.rows("parent") == [(2,)]


@only_postgresql
def test_an_ordinary_user_can_replace_tables(new_target, postgres, caplog):
    rights = "GRANT ALL ON SCHEMA public TO plain; GRANT SELECT, INSERT, UPDATE, DELETE ON parent, child TO plain"
    url = new_target(f"{FAMILY} CREATE ROLE plain LOGIN PASSWORD 'plain'; {rights}")
    advice = "GRANT SET ON PARAMETER session_replication_role TO"
    with replica_at(url.replace(f"postgres:{postgres.password}", "plain:plain")) as replica:
        for _ in range(2):
            replica.commit(BOTH, [truncate("child"), truncate("parent")])
            assert replica.rows("parent") == []
            assert caplog.text.count(advice) == 1
            postgres.sql("target", f"{advice} plain")


def test_a_snapshot_does_not_cascade_into_a_table_that_it_lacks(new_target):
    snapshot = [truncate("parent"), BOTH[0]]
    with replica_at(url := new_target(FAMILY)) as replica:
        replica.commit(BOTH)
        with pytest.raises(CannotApply, match=r"public\.child refers to it.*--no-foreign-keys"):
            replica.commit(snapshot, is_snapshot=True)
    with replica_at(url, foreign_keys=False) as replica:
        replica.commit(snapshot, is_snapshot=True)
        assert replica.rows("child") == [(1, 1)]


@only_postgresql
def test_a_snapshot_of_an_inherited_table_is_refused_unless_it_is_empty(new_target):
    schema = "CREATE TABLE animals (id int PRIMARY KEY); CREATE TABLE cats (PRIMARY KEY (id)) INHERITS (animals)"
    with replica_at(new_target(schema)) as replica:
        with pytest.raises(CannotApply, match=r"public\.animals: .*FROM ONLY public\.animals"):
            replica.commit([insert("animals", id=1), insert("cats", id=1)], is_snapshot=True)
        replica.commit([truncate("animals"), insert("cats", id=1)], is_snapshot=True)
        assert replica.rows("animals") == [(1,)]


@only_postgresql
def test_triggers_and_rules_are_refused_until_they_are_disabled(new_target, postgres):
    url = new_target(f"""{FAMILY} CREATE RULE lose AS ON INSERT TO parent DO INSTEAD NOTHING;
    CREATE FUNCTION lose() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
    CREATE TRIGGER lose BEFORE INSERT ON parent FOR EACH ROW EXECUTE FUNCTION lose()""")
    for advice, rest in (("DISABLE TRIGGER USER", ""), ("DISABLE RULE", "lose")):
        assert advice in check_target(url)[1][0]
        postgres.sql("target", f"ALTER TABLE parent {advice} {rest}")
    with replica_at(url) as replica:
        replica.commit(BOTH)
        assert replica.rows("parent") == [(1,)]


def test_a_keyless_table_whose_columns_change_during_a_snapshot_needs_another(new_target):
    with replica_at(new_target("CREATE TABLE t (a int, b int)")) as replica:
        rekey, row = replica.writer.rekey, {"a": 1, "b": None}
        rekey("public.t", "read", None, None, {"a": 1})
        with pytest.raises(CannotApply, match=r"public\.t: .*columns changed.*--resync"):
            rekey("public.t", "delete", None, row, None)
        rekey("public.t", "read", None, None, row)
        assert rekey("public.t", "delete", None, row, None) == (None, row, None)


def test_a_cascade_is_not_repeated_on_an_equal_row_without_a_key(new_target):
    url = new_target(f"{FAMILY} CREATE TABLE t (v int REFERENCES parent ON UPDATE CASCADE)")
    shift = [update("parent", n, id=n + 1) for n in (2, 1)]
    shift += [Change("public.t", "update", None, {"v": n}, {"v": n + 1}) for n in (2, 1)]
    with replica_at(url) as replica:
        replica.commit(*([insert("parent", id=n), insert("t", v=n)] for n in (1, 2)))
        with pytest.raises(CannotApply, match=r"public\.t: .*--no-foreign-keys"):
            replica.commit(shift)
    with replica_at(url, foreign_keys=False) as replica:
        replica.commit(shift)
        assert replica.rows("t") == [(2,), (3,)]


@pytest.mark.parametrize(
    ("declared", "field"), [("int[]", None), ("int[]", INTEGERS), ("text", INTEGERS), ("boolean[]", None)]
)
def test_an_array_of_only_nulls_may_have_had_several_dimensions(new_target, declared, field):
    """The connector sends {{1,2},{3,4}} like {NULL,NULL}."""
    url, matrix = new_target(f"CREATE TABLE t (id int PRIMARY KEY, v {declared})"), insert("t", id=3, v=[None, None])
    with replica_at(url) as replica:
        replica.commit([with_field(insert("t", id=1, v=[]), field), with_field(insert("t", id=2, v=[None, 1]), field)])
        with pytest.raises(CannotApply, match=r"column 'v' has only nulls.*--exclude-column public\.t\.v"):
            replica.commit([with_field(matrix, field)])
    with replica_at(url, exclude_columns=["public.t.v"]) as replica:
        replica.commit([matrix])
        assert replica.rows("t", "id") == [(1,), (2,), (3,)]


@only_postgresql
def test_an_array_of_only_nulls_is_stored_if_it_must_have_one_dimension(new_target):
    url = new_target("CREATE TABLE t (id int PRIMARY KEY, v int[] CHECK (array_ndims(v) <= 2), words text[])")
    changes = [insert("t", id=1, v=[None], words=[None])]
    with replica_at(url) as replica:
        with pytest.raises(CannotApply, match="only nulls") as raised:
            replica.commit(changes)
        replica.run(re.search("run (ALTER .*) there", raised.value.remedy)[1])
    with replica_at(url) as replica:
        replica.commit(changes)
        assert replica.rows("t") == [(1, [None], [None])]


@pytest.mark.parametrize("restarts", [True, False])
def test_a_new_type_stops_until_a_snapshot_has_the_rewritten_values(new_target, restarts):
    """The source has run ALTER v TYPE bigint USING v * 100."""
    url, old = new_target("CREATE TABLE t (id int PRIMARY KEY, v bigint)"), with_field(insert("t", id=1, v=5), INT)
    new = [with_field(insert("t", id=n, v=500), BIGINT) for n in (1, 2, 3)]
    with replica_at(url) as replica:
        replica.commit([old] * restarts)
    with replica_at(url) as replica:
        with pytest.raises(CannotApply, match=r"shop:2 .*'v' has changed from int32 to int64.*--resync"):
            replica.commit([old] * (not restarts), [new[1]])
        replica.commit([truncate("t"), *new[:2]], is_snapshot=True)
        replica.commit([new[2]])
        assert replica.rows("t") == [(1, 500), (2, 500), (3, 500)]


def test_a_wider_type_is_confirmed_once_and_other_changes_of_a_schema_need_nothing(new_target):
    url = new_target("CREATE TABLE t (id int PRIMARY KEY, v bigint, more int)")
    fields = [INT, INT | {"optional": True, "default": 1}, BIGINT, BIGINT]
    rows = [[with_field(insert("t", id=n, v=n), field)] for n, field in enumerate(fields)]
    rows[1][0].schema["more"] = INT
    with replica_at(url) as replica, pytest.raises(CannotApply, match="--skip shop:3:types"):
        replica.commit(*rows[:3])
    with replica_at(url, skip=["shop:3:types"]) as replica:
        replica.commit(*rows[:3])
    with replica_at(url) as replica:
        replica.commit(rows[3])
        assert replica.rows("t", "v") == [(0,), (1,), (2,), (3,)]


def test_without_schemas_a_new_type_in_the_target_stops(new_target):
    with replica_at(new_target("CREATE TABLE t (id int PRIMARY KEY, v numeric(8,2))")) as replica:
        replica.commit([insert("t", id=1, v="MDk=")])
        replica.run("ALTER TABLE t DROP v", "ALTER TABLE t ADD v numeric(10,4)")
        with pytest.raises(CannotApply, match=r"'v' has changed from numeric\(8,2\) to numeric\(10,4\)"):
            replica.commit([insert("t", id=2, v="MDk=")])


@pytest.mark.parametrize("row", [{"n": None}, {"n": 1, "v": "1.10"}, {"n": 1, "v": {"secret": 1}}])
def test_an_error_has_no_values_of_the_row(new_target, row):
    with replica_at(new_target("CREATE TABLE t (id int PRIMARY KEY, note text, n int NOT NULL, v int)")) as replica:
        with pytest.raises(CannotApply) as raised:
            replica.commit([insert("t", id=1, note="secret", **row)])
        assert not re.search(r"secret|1\.10", str(raised.value))


def test_a_column_that_was_excluded_needs_a_snapshot(new_target):
    url, rows = new_target("CREATE TABLE t (id int PRIMARY KEY, v int)"), [insert("t", id=n, v=n) for n in (1, 2)]
    with replica_at(url, exclude_columns=["t.v"]) as replica:
        replica.commit(rows[:1])
    with replica_at(url) as replica:
        with pytest.raises(CannotApply, match=r"'v' was excluded.*--resync"):
            replica.commit(rows[1:])
        replica.commit([truncate("t"), *rows], is_snapshot=True)
        assert replica.rows("t") == [(1, 1), (2, 2)]
