"""Schemas and workloads. Each case has a database schema of its own, which is first on the search path."""

from dataclasses import dataclass
from typing import NamedTuple


class Ddl(NamedTuple):
    """A schema change. The target gets it at the same point or, if it `is_late`, only after the replica has stopped."""

    text: str
    is_late: bool = False


@dataclass
class Case:
    """Each statement is a transaction. The source may reject those of a generated case.

    Attributes:
        before: The statements before the first snapshot.
        during: Those that overlap it.
        after: Those that follow it.
        again: Those that overlap or follow the second snapshot, half each.
        stops: A pattern for each error, in order. None accepts those that the rules predict.
        source_only: A statement that the target gets only if an error advises it.
        tables: The values of --table.
    """

    name: str
    schema: str
    before: tuple = ()
    during: tuple = ()
    after: tuple = ()
    again: tuple = ()
    stops: tuple | None = ()
    source_only: str = ""
    tables: tuple = ()


def _twice(name, schema, rows, statements, *, stops=(), stops_during=None, **more):
    """Yields a case in which the statements follow the snapshot, and one in which they overlap it."""
    yield Case(name, schema, (rows,), after=statements, stops=stops, **more)
    yield Case(f"{name}_during", schema, (rows,), during=statements, stops=stops_during or stops, **more)


_FULL = "ALTER TABLE t REPLICA IDENTITY FULL"
_VECTORS = "CREATE TABLE t (id int PRIMARY KEY, seen int, v real[])"
_VECTOR = "INSERT INTO t VALUES (1, 0, array(SELECT random() FROM generate_series(1, 768))), (2, 0, NULL)"
_SEEN = ("UPDATE t SET seen = seen + 1", "UPDATE t SET id = id + 10")
_MAILS = "CREATE TABLE t (id int PRIMARY KEY, mail text NOT NULL UNIQUE, n int)"
_BY_MAIL = "ALTER TABLE t REPLICA IDENTITY USING INDEX t_mail_key"
_FOUR_MAILS = "INSERT INTO t VALUES (0, 'a'), (1, 'b'), (2, 'c'), (3, 'd')"
_MAIL_CHANGES = ("DELETE FROM t WHERE id = 1", "UPDATE t SET mail = 'e' WHERE id = 2", "UPDATE t SET n = 1")
_NEW_ID = "UPDATE t SET id = 9 WHERE id = 3"
_PARTS = """CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (9)"""
_HIGH = "CREATE TABLE high PARTITION OF t DEFAULT"
_ONE, _SHIFT = "INSERT INTO t VALUES (1)", "UPDATE t SET n = n + 1"

KNOWN = [
    *_twice("large_array", _VECTORS, _VECTOR, _SEEN, again=_SEEN * 2, stops=("null for the column 'v'",)),
    *_twice("large_array_full", f"{_VECTORS}; {_FULL}", _VECTOR, (*_SEEN, "UPDATE t SET v = NULL")),
    *_twice("null_array", _VECTORS, _ONE, _SEEN),
    *_twice("by_index", f"{_MAILS}; {_BY_MAIL}", _FOUR_MAILS, (*_MAIL_CHANGES, _NEW_ID)),
    *_twice("undeclared_index", _MAILS, _FOUR_MAILS, _MAIL_CHANGES, source_only=_BY_MAIL, stops_during=("may mean",)),
    Case("undeclared_new_id", _MAILS, (_FOUR_MAILS,), after=(_NEW_ID,), source_only=_BY_MAIL, stops=("no row",)),
    *_twice("zero_key", _MAILS, _FOUR_MAILS, ("DELETE FROM t WHERE id = 0",)),
    *_twice(
        "null_keys",
        f"CREATE TABLE t (mail text UNIQUE, name text); {_FULL}",
        "INSERT INTO t VALUES (NULL, 'a'), (NULL, 'a'), (NULL, 'b'), (NULL, 'c'), ('m', 'd')",
        ("UPDATE t SET mail = NULL", "UPDATE t SET mail = 'm' WHERE name = 'b'", "DELETE FROM t WHERE name = 'c'"),
    ),
    *_twice(
        "partial_index",
        f"CREATE TABLE t (mail text NOT NULL, n int); CREATE UNIQUE INDEX ON t (mail) WHERE n = 0; {_FULL}",
        "INSERT INTO t VALUES ('a', 0), ('a', 1), ('a', 1), ('a', 2)",
        ("DELETE FROM t WHERE n = 2", _SHIFT),
    ),
    *_twice(
        "deferred_key",
        f"CREATE TABLE t (n int PRIMARY KEY DEFERRABLE, note text); {_FULL}",
        "INSERT INTO t VALUES (1, 'a'), (2, 'b'), (3, 'b'), (4, 'c')",
        (_SHIFT, "SET CONSTRAINTS ALL DEFERRED; INSERT INTO t VALUES (2, 'd'); DELETE FROM t WHERE note = 'a'", _SHIFT),
    ),
    *_twice(
        "identity_column",
        "CREATE TABLE t (n int PRIMARY KEY, serial int GENERATED ALWAYS AS IDENTITY)",
        _ONE,
        (_SHIFT, "UPDATE t SET serial = DEFAULT"),
    ),
    *_twice(
        "identity_key",
        """CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY);
        CREATE TABLE child (id int PRIMARY KEY REFERENCES t ON UPDATE CASCADE ON DELETE CASCADE)""",
        "INSERT INTO t DEFAULT VALUES; INSERT INTO child VALUES (1)",
        ("UPDATE t SET id = DEFAULT",),
    ),
    *_twice(
        "text_search",
        "CREATE TABLE t (n int PRIMARY KEY, words tsvector NOT NULL)",
        "INSERT INTO t VALUES (1, to_tsvector('fat cats'))",
        (_SHIFT, "INSERT INTO t VALUES (5, '')"),
    ),
    *(
        Case(
            f"new_partition_{number}",
            _PARTS,
            (_ONE,),
            ("INSERT INTO t VALUES (2)",),
            (Ddl(_HIGH, bool(stops)), "INSERT INTO t VALUES (3), (20)"),
            ("UPDATE t SET id = id + 5",) * 2,
            stops,
            tables=tables,
        )
        for number, (tables, stops) in enumerate([((), ()), (("t",), ()), (("t",), ("has no table .*high",))])
    ),
    *(
        Case(
            f"moved_{number}",
            f"{_PARTS}; {_HIGH}; CREATE TABLE child ({child}); ALTER TABLE child REPLICA IDENTITY FULL",
            ("INSERT INTO t VALUES (8), (7); INSERT INTO child VALUES (1, 8)",),
            after=("UPDATE t SET id = id + 1",),
            again=("INSERT INTO t VALUES (1)", "UPDATE t SET id = 20 WHERE id = 9"),
            stops=stops,
        )
        for number, (child, stops) in enumerate(
            [
                ("id int, up int REFERENCES t ON UPDATE CASCADE ON DELETE SET NULL", ("may have moved",)),
                ("id int PRIMARY KEY, up int REFERENCES t ON UPDATE CASCADE ON DELETE SET NULL", ()),
                (
                    "id int PRIMARY KEY, up int REFERENCES t ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED",
                    ("may have moved",),
                ),
            ]
        )
    ),
    *(
        Case(
            f"keyless_name_{number}",
            f"CREATE TABLE t (n int, v name); {_FULL}",
            ("INSERT INTO t VALUES (1, 'a'), (1, 'b'), (2, 'a'), (3, 'a')",),
            during=(statement,),
            stops=("sends null for some values of the column 'v'",),
        )
        for number, statement in enumerate([_SHIFT, "DELETE FROM t WHERE v = 'b'"])
    ),
    Case(
        "blank_row_with_a_new_key",
        _VECTORS,
        (_VECTOR,),
        again=("UPDATE t SET id = 3 WHERE id = 2", _SEEN[0]),
        stops=("the source's REPLICA IDENTITY",),
    ),
    Case(
        "inherited",
        "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE cats (PRIMARY KEY (id)) INHERITS (t)",
        (_ONE, "INSERT INTO cats VALUES (2)"),
        again=("UPDATE t SET id = id + 5",) * 2,
        stops=("tables that inherit",),
    ),
    Case(
        "widened",
        "CREATE TABLE t (id int PRIMARY KEY, v numeric(8,2))",
        after=(Ddl("ALTER TABLE t ALTER v TYPE numeric(10,4)", is_late=True), "INSERT INTO t VALUES (1, 1.2345)"),
        stops=("would alter a value",),
    ),
    Case(
        "rewritten",
        "CREATE TABLE t (id int PRIMARY KEY, v int)",
        ("INSERT INTO t VALUES (1, 5)",),
        after=(Ddl("ALTER TABLE t ALTER v TYPE bigint USING v * 100"), "INSERT INTO t VALUES (2, 700)"),
        stops=("has changed from int32 to int64",),
    ),
    Case(
        "numeric_matrix",
        "CREATE TABLE t (id int PRIMARY KEY, v int[])",
        after=("INSERT INTO t VALUES (1, '{{1,2},{3,4}}')",),
        stops=("only nulls",) * 2,
    ),
    Case(
        "omitted",
        "CREATE TABLE t (id int PRIMARY KEY)",
        after=(_ONE, Ddl("ALTER TABLE t ADD v interval[]"), "INSERT INTO t VALUES (2, '{1 day}')"),
        stops=("does not send the column 'v'",) * 2,
    ),
    Case(
        "composite",
        "CREATE TABLE t (n int PRIMARY KEY, v pair)",
        ("INSERT INTO t VALUES (1, '(1,é)')",),
        again=(_SHIFT,) * 2,
        stops=("include.unknown.datatypes=true",),
    ),
    Case(
        "matrix",
        "CREATE TABLE t (id int PRIMARY KEY, v text[])",
        after=("INSERT INTO t VALUES (1, '{{a},{b}}')",),
        stops=("several dimensions",) * 2,
    ),
]
