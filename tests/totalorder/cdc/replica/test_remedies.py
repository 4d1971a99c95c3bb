"""The writer's advice on keys, rights and connector settings leads to the source's rows."""

import re

import pytest
from debezium.replica import delete, insert, only_postgresql, replica_at, truncate

from totalorder.cdc import Change
from totalorder.cdc.check import POSTGRES, check_settings
from totalorder.cdc.replica.writer import CannotApply
from totalorder.errors import SettingsError

STRING, BYTES = {"type": "string"}, {"type": "bytes"}
DURATION = {"type": "int64", "name": "io.debezium.time.MicroDuration"}
INTERVAL = {"type": "string", "name": "io.debezium.time.Interval"}
MONTH = "P0Y1M0DT0H0M0S"


@pytest.mark.parametrize(("op", "after"), [("delete", None), ("update", {"n": 9})])
def test_a_keyless_table_continues_with_a_full_identity_and_a_new_snapshot(new_target, op, after):
    change, changed = Change("public.t", op, None, None, after), [(9,)] if after else []
    with replica_at(new_target("CREATE TABLE t (n int)")) as replica:
        replica.commit([insert("t", n=n) for n in (1, 2, 2)])
        with pytest.raises(CannotApply, match=r"ALTER TABLE public\.t REPLICA IDENTITY FULL.*--resync"):
            replica.commit([change])
        replica.commit([truncate("t"), *(insert("t", n=n) for (n,) in [(2,), (2,), *changed])], is_snapshot=True)
        replica.commit([change._replace(before={"n": 2})])
        assert replica.rows("t") == [(2,), *changed, *changed]


def test_a_target_with_another_key_continues_with_the_key_of_the_source(new_target):
    changes = [insert("t", id=1, n=5), insert("t", id=2, n=6), delete("t", 1)]
    with replica_at(url := new_target("CREATE TABLE t (id int, n int PRIMARY KEY)")) as replica:
        with pytest.raises(CannotApply, match="Give the target's table the source's primary key"):
            replica.commit(changes)
        replica.run("DROP TABLE t", "CREATE TABLE t (id int PRIMARY KEY, n int)")
    with replica_at(url) as replica:
        replica.commit(changes)
        assert replica.rows("t") == [(2, 6)]


def test_records_with_a_custom_key_are_replaced_by_a_new_snapshot(new_target):
    rows = [insert("t", id=1, n=5), insert("t", id=2, n=5)]
    with replica_at(new_target("CREATE TABLE t (id int PRIMARY KEY, n int)")) as replica:
        with pytest.raises(CannotApply, match=r"message\.key\.columns.*--resync"):
            replica.commit([row._replace(key={"n": 5}) for row in rows])
        replica.commit([truncate("t"), *rows], is_snapshot=True)
        replica.commit([delete("t", 1)])
        assert replica.rows("t") == [(2, 5)]


@only_postgresql
@pytest.mark.parametrize(
    ("setting", "declared", "before", "after", "text"),
    [
        ("interval.handling.mode=string", "interval", (DURATION, 2_629_800_000_000), (INTERVAL, MONTH), "1 mon"),
        ("interval.handling.mode=string", "interval", (None, 2_629_800_000_000), (None, MONTH), "1 mon"),
        ("binary.handling.mode=bytes", "bytea", (STRING, "00ff"), (BYTES, "AP8="), r"\x00ff"),
        ("value.converter.schemas.enable=true", "pg_lsn", (None, "MC8x"), (BYTES, "MC8x"), "0/1"),
        ("default decimal.handling.mode", "numeric(10,2)", (None, "12.34"), (None, "BNI="), "12.34"),
        ("default time.precision.mode", "time(3)", (None, 45_296_789_000), (None, 45_296_789), "12:34:56.789"),
    ],
)
def test_a_snapshot_with_the_advised_setting_has_the_exact_value(new_target, setting, declared, before, after, text):
    def row(field, value):
        return insert("t", id=1, v=value)._replace(schema=field and {"id": {"type": "int32"}, "v": field})

    with replica_at(new_target(f"CREATE TABLE t (id int PRIMARY KEY, v {declared})")) as replica:
        with pytest.raises(CannotApply, match=f"{setting}.*--resync"):
            replica.commit([row(*before)])
        replica.commit([truncate("t"), row(*after)], is_snapshot=True)
        assert replica.rows("t", "v::text") == [(text,)]


def test_an_unknown_encoding_is_corrected_by_the_check_and_a_new_snapshot(new_target):
    settings = {"connector.class": POSTGRES, "value.converter.schemas.enable": "false", "binary.handling.mode": "hex"}
    encoded = {"hex": "00ff10", "bytes": "AP8Q"}
    with replica_at(new_target("CREATE TABLE t (id int PRIMARY KEY, v bytea)")) as replica:
        with pytest.raises(CannotApply, match=r"unknown encoding.*`totalorder cdc check --connector FILE.*--resync"):
            replica.commit([insert("t", id=1, v=encoded["hex"])])
        [finding] = [each for each in check_settings(settings, "shop") if each.text.startswith("binary.handling.mode")]
        mode = re.search(r"Set it to (\w+)", finding.text)[1]
        replica.commit([truncate("t"), insert("t", id=1, v=encoded[mode])], is_snapshot=True)
        assert replica.rows("t") == [(1, b"\x00\xff\x10")]


@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize("declared", ["text", "numeric"])
def test_a_long_number_needs_a_text_column_and_a_snapshot_with_schemas(new_target, declared):
    row = insert("t", id=1, v={"scale": 35, "value": "PIE/ZjbZhPJZW2o3KlPQ"})
    schema = {"id": {"type": "int32"}, "v": {"type": "struct", "name": "io.debezium.data.VariableScaleDecimal"}}
    with replica_at(new_target(f"CREATE TABLE t (id int PRIMARY KEY, v {declared})")) as replica:
        with pytest.raises(CannotApply, match=r"the converter's schemas.*--resync"):
            replica.commit([row])
        replica.run("ALTER TABLE t DROP v", "ALTER TABLE t ADD v text")
        replica.commit([truncate("t"), row._replace(schema=schema)], is_snapshot=True)
        assert replica.rows("t") == [(1, "3.14159265358979323846264338327950288")]


@only_postgresql
def test_an_ordinary_user_can_turn_off_foreign_keys_after_the_advised_grant(new_target, postgres):
    url = new_target("""CREATE TABLE t (id int PRIMARY KEY, parent int REFERENCES t);
    CREATE ROLE loader LOGIN PASSWORD 'loader'; GRANT ALL ON SCHEMA public TO loader; GRANT ALL ON t TO loader""")
    url, orphan = url.replace(f"postgres:{postgres.password}", "loader:loader"), [insert("t", id=1, parent=5)]
    with replica_at(url) as replica, pytest.raises(CannotApply, match="--no-foreign-keys"):
        replica.commit(orphan)
    with pytest.raises(SettingsError) as error, replica_at(url, foreign_keys=False):
        pass
    postgres.sql("target", error.value.remedy.partition(", run ")[2].replace("the user", "loader"))
    with replica_at(url, foreign_keys=False) as replica:
        replica.commit(orphan)
        assert replica.rows("t") == [(1, 5)]
