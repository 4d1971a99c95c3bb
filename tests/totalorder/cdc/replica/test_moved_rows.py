"""Rows move between the partitions of a real source. The target ends equal to it, or stops and advises a flag."""

import random
from itertools import product

import pytest
from debezium.histories import old_and_new, random_history
from debezium.replica import replica_at

from totalorder.cdc import Change
from totalorder.cdc.replica.writer import CannotApply

pytestmark = pytest.mark.slow
ACTIONS = ("CASCADE", "SET NULL", "NO ACTION")
TABLES = ("parent", "child")
PARTITIONS = """PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF parent FOR VALUES FROM (0) TO (4); CREATE TABLE high PARTITION OF parent DEFAULT"""

TRIGGER = """CREATE TABLE log (id serial PRIMARY KEY);
CREATE FUNCTION logged() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO log DEFAULT VALUES; RETURN NEW; END';
CREATE TRIGGER logged BEFORE INSERT ON parent FOR EACH ROW EXECUTE FUNCTION logged();"""


def schema_of(on_update, on_delete, has_key, *, is_partitioned):
    link = f"REFERENCES parent ON UPDATE {on_update} ON DELETE {on_delete} DEFERRABLE INITIALLY DEFERRED"
    return f"""CREATE TABLE parent (id int PRIMARY KEY) {PARTITIONS * is_partitioned};
    CREATE TABLE child (id int {"PRIMARY KEY" * has_key}, up int {link});"""


def random_statement(rng):
    one, other = rng.randrange(8), rng.randrange(8)
    return rng.choice(
        [
            f"INSERT INTO parent VALUES ({one})",
            f"INSERT INTO child SELECT {rng.randrange(30)}, id FROM parent WHERE id = {one}",
            f"INSERT INTO child SELECT {rng.randrange(30)}, id FROM parent WHERE id = {other}",
            f"UPDATE parent SET id = {other} WHERE id = {one}",
            f"UPDATE parent SET id = {other} WHERE id = {one}; INSERT INTO parent VALUES ({one})",
            f"UPDATE parent SET id = {other} WHERE id = {one}; UPDATE parent SET id = {one} WHERE id = {other}",
            f"DELETE FROM parent WHERE id = {one}",
            f"DELETE FROM child WHERE id % 8 = {one}",
        ]
    )


def change_of(written, has_key, *, is_partitioned):
    old, new = old_and_new(written)
    if written.table == "public.log":
        return Change(written.table, written.op, new, old, new)
    is_child = written.table == "public.child"
    if is_child and old:
        old = {"up": None} | old  # test_decoding omits the nulls of an old row
    key = {"id": (old or new)["id"]} if has_key or not is_child else None
    return Change(written.table if is_child or is_partitioned else "public.parent", written.op, key, old, new)


@pytest.fixture(scope="module", params=list(product(ACTIONS, ACTIONS[:2], (True, False))), ids=str)
def history(request, postgres):
    """The foreign key's properties, and random transactions with the tables' rows after each."""
    rng = random.Random(str(request.param))
    schema = schema_of(*request.param, is_partitioned=True) + TRIGGER + "ALTER TABLE child REPLICA IDENTITY FULL"
    transactions = [[random_statement(rng) for _ in range(rng.choice([1, 4]))] for _ in range(300)]
    return request.param, random_history(postgres, f"moves_{request.param_index}", schema, TABLES, transactions)


def test_each_state_equals_that_of_the_source(history, new_target, kind):
    """SQLite has a plain table, as with `publish.via.partition.root`."""
    (on_update, on_delete, has_key), commits = history
    shape = {"is_partitioned": kind == "postgresql"}
    url = new_target(schema_of(on_update, on_delete, has_key, **shape) + "CREATE TABLE log (id int PRIMARY KEY)")
    rng, at, stops = random.Random(0), 0, []
    with replica_at(url) as replica, replica_at(url, foreign_keys=False) as unchecked:
        while batch := commits[at : at + rng.choice([1, 2, 6])]:
            transactions = [[change_of(each, has_key, **shape) for each in commit] for commit, _ in batch]
            try:
                replica.commit(*transactions)
            except CannotApply as error:
                stops.append(error)
                unchecked.commit(*transactions)
            assert {table: replica.rows(table) for table in TABLES} == batch[-1][1]
            at += len(batch)

    assert all("--no-foreign-keys" in error.remedy for error in stops)
    is_corrected = has_key and on_delete == "SET NULL" and on_update != "NO ACTION"
    assert any("may have moved" in error.what for error in stops) != is_corrected
