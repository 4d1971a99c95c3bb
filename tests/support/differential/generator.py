"""Generates cases from a seed. The column types are dealt from a shuffled deck, so a short run has all of them."""

from itertools import cycle
from random import Random

from debezium.column_types import COLUMNS

from differential.cases import Case, Ddl

TYPES_SCHEMA = """
CREATE EXTENSION citext; CREATE EXTENSION ltree; CREATE EXTENSION hstore;
CREATE TYPE mood AS ENUM ('happy', 'so so'); CREATE TYPE pair AS (a int, b text);
CREATE TYPE floatrange AS RANGE (subtype = float8);
CREATE DOMAIN positive AS int CHECK (VALUE > 0); CREATE DOMAIN numbers AS int[]; CREATE DOMAIN price AS numeric(8,2);
"""
_SCALARS = {kind: values for kind, *values in COLUMNS.values() if not kind.endswith("[]")} | {
    "int": ["0", "-2147483648"],
    "oid": ["4000000000"],
    '"char"': ["a"],
    "name": ["a"],
    "citext": ["Abc"],
    "ltree": ["a.b"],
    "hstore": ["a=>b"],
    "cidr": ["192.0.2.0/24"],
    "macaddr": ["08:00:2b:01:02:03"],
    "tstzrange": ["[2020-01-01,)"],
    "floatrange": ["[1.5,2)"],
    "tsvector": ["a:1A 'b c':2", ""],
    "tsquery": ["a & b"],
    "bit(10)": ["0000000110"],
    "varbit": ["0010"],
    "point": ["(1,2)"],
    "pair": ['(1,"a b")'],
    "numbers": ["{1,2}"],
    "price": ["1.50"],
}
_LARGE = dict.fromkeys(("text", "citext", "xml", "bytea", "numeric", "json", "jsonb"), "repeat('1', 4200)") | {
    "numbers": "array_fill(1, '{600}')",
    "pair": "row(1, repeat('a', 2200))",
    "tsvector": "array_to_tsvector(array(SELECT 'w' || generate_series(1, 400)))",
}
_KEYS = {
    # The constraints on `id` and `code`, and the possible replica identities.
    "PRIMARY KEY (id)": ("DEFAULT", "DEFAULT", "FULL"),
    "PRIMARY KEY (id, code)": ("DEFAULT", "FULL"),
    "PRIMARY KEY (id), CONSTRAINT chosen UNIQUE (code)": ("DEFAULT", "USING INDEX chosen"),
    "PRIMARY KEY (id), CONSTRAINT chosen UNIQUE (id, code)": ("USING INDEX chosen",),
    "UNIQUE (id), CONSTRAINT chosen UNIQUE (code)": ("FULL", "USING INDEX chosen"),
    "PRIMARY KEY (id) DEFERRABLE": ("FULL",),
    "UNIQUE (n)": ("FULL",),
    "CHECK (id >= 0)": ("FULL",),
}
_WIDENINGS = [
    ("numeric(8,2)", "numeric(10,4)", "1.2345"),
    ("int", "numeric(10,1)", "1.5"),
    ("int", "text", "007"),
    ("smallint", "bigint", "5000000000"),
    ("real", "double precision", "0.123456789012"),
    ("varchar(2)", "varchar(9)", "ab  "),
    ("date", "timestamp", "2020-01-01 01:00"),
    ("timestamp(0)", "timestamp", "2020-01-01 01:00:00.5"),
    ("timestamp", "timestamptz", "2020-01-01 01:00+02"),
    ("timestamptz(3)", "timestamptz", "2020-01-01 01:00:00.1234"),
    ("time(1)[]", "time[]", "{01:00:00.25}"),
    ("interval day", "interval", "1 day 01:00"),
]
_COLUMNS_EACH = 3
ENOUGH = 2 * len(_SCALARS) // _COLUMNS_EACH + 1
"""The number of cases that have every type and its array."""


def generate(seed, count):
    """Returns `count` cases."""
    random = Random(seed)
    decks = (
        [kind + suffix for kind in _SCALARS for suffix in ("", "[]")],
        [(key, identity) for key, identities in _KEYS.items() for identity in identities],
        _WIDENINGS,
    )
    kinds, keys, widenings = (cycle(random.sample(deck, len(deck))) for deck in decks)
    return [_Generator(random, kinds, *next(keys), next(widenings)).case(f"case_{at}") for at in range(count)]


def _values(kind):
    """Returns expressions for ordinary values of a type, and one for a large value or None."""
    scalar = kind.removesuffix("[]")
    values = [f"$v${value}$v$::{scalar}" for value in _SCALARS[scalar]]
    if kind == scalar:
        return values, f"({_LARGE[kind]})::{kind}" if kind in _LARGE else None
    length = 2200 if scalar in ("boolean", "smallint", '"char"') else 550
    # A known limit, of which the rules warn: the connector cannot send a null in an array of enums.
    elements = values if scalar == "mood" else [*values, f"NULL::{scalar}"]
    return [f"array[{', '.join(elements)}]", "'{}'"], f"array_fill({values[0]}, '{{{length}}}')"


class _Generator:
    def __init__(self, random, kinds, key, identity, widening):
        self._random, self._key, self._identity, self._widening = random, key, identity, widening
        self._columns = {f"c{at}": next(kinds) for at in range(_COLUMNS_EACH)}
        self._is_partitioned = "UNIQUE" not in key and random.random() < 0.4
        self._has_child = key.split(",")[0].endswith("(id)") and random.random() < 0.6

    def case(self, name):
        schema, random = self._schema(), self._random
        before, during = tuple(self._insert() for _ in range(5)), self._transactions(random.choice([0, 4]))
        after = [self._insert(is_large=True), "UPDATE t SET n = n + 10", *self._transactions(4)]
        for change in random.sample([self._widen, self._add_column, self._add_table, self._drop, self._truncate], 3):
            after += [*change(), *self._transactions(3)]
        return Case(name, schema, before, during, tuple(after), self._transactions(6), stops=None)

    def _schema(self):
        random = self._random
        extra = random.choice(["DEFAULT 5", "GENERATED ALWAYS AS IDENTITY", "GENERATED ALWAYS AS (id * 2) STORED"])
        parts = ["id int NOT NULL, code text NOT NULL, n int, spare int DEFAULT 1", f"extra int {extra}", self._key]
        parts += [f"{name} {kind}" for name, kind in (*self._columns.items(), ("narrow", self._widening[0]))]
        found = [f"CREATE TABLE t ({', '.join(parts)})" + " PARTITION BY RANGE (id)" * self._is_partitioned]
        found += [
            f"ALTER TABLE t ALTER {c} SET STORAGE EXTERNAL" for c, kind in self._columns.items() if _values(kind)[1]
        ]
        found.append(f"ALTER TABLE t REPLICA IDENTITY {self._identity}")
        if self._is_partitioned:
            found += [self._partition(0, 4), self._partition(4, 8)]
        if self._has_child:
            update, delete = (random.choice(["CASCADE", "CASCADE", "SET NULL", "NO ACTION"]) for _ in range(2))
            link = f"REFERENCES t (id) ON UPDATE {update} ON DELETE {delete} {random.choice(['', 'DEFERRABLE'])}"
            key = random.choice([", PRIMARY KEY (id)", ", PRIMARY KEY (id, parent)", ""])
            found.append(f"CREATE TABLE child (id int, parent int {link}{key})")
            found.append(f"ALTER TABLE child REPLICA IDENTITY {'DEFAULT' if key else 'FULL'}")
        return "; ".join(found)

    def _partition(self, low, high):
        create = f"CREATE TABLE t_{low} PARTITION OF t FOR VALUES FROM ({low}) TO ({high})"
        return f"{create}; ALTER TABLE t_{low} REPLICA IDENTITY {self._identity}"

    def _value(self, name, *, is_large=False):
        number = self._random.randrange(10)
        if name not in self._columns:
            return {"id": f"{number}", "code": f"'k{number}'", "n": f"nullif({number} / 2, 0)"}[name]
        values, large = _values(self._columns[name])
        return large if large and (is_large or number == 0) else self._random.choice([*values, *values, "NULL"])

    def _insert(self, **options):
        names = ["id", "code", "n", *self._columns]
        values = ", ".join(self._value(name, **options) for name in names)
        return f"INSERT INTO t ({', '.join(names)}) VALUES ({values})"

    def _statement(self):
        random = self._random
        where, name = (
            f"WHERE id {random.choice('=<>')} {self._value('id')}",
            random.choice(["id", "code", "n", *self._columns]),
        )
        change = random.choice(["id = id + 1", "code = code || 'x'", "extra = DEFAULT"])
        found = [self._insert(), self._insert(), f"DELETE FROM t WHERE id % 5 = {random.randrange(5)}"]
        found += [f"UPDATE t SET {each} {where}" for each in (change, f"{name} = {self._value(name)}")]
        if self._has_child:
            found.append(f"INSERT INTO child SELECT id + {self._value('id')}, id FROM t {where} ON CONFLICT DO NOTHING")
        return random.choice(found)

    def _transactions(self, count):
        sizes = [self._random.choice([1, 1, 3]) for _ in range(count)]
        return tuple(
            "; ".join(["SET CONSTRAINTS ALL DEFERRED", *(self._statement() for _ in range(size))]) for size in sizes
        )

    def _ddl(self, text):
        return Ddl(text, is_late=self._random.random() < 0.6)

    def _widen(self):
        _, wide, value = self._widening
        return self._ddl(f"ALTER TABLE t ALTER narrow TYPE {wide}"), f"UPDATE t SET narrow = '{value}'"

    def _add_column(self):
        kind = self._columns["added"] = self._random.choice(list(_SCALARS))
        # Nothing in the records shows a column that the connector omits, so the target must have such a one in time.
        text = f"ALTER TABLE t ADD added {kind}"
        return [Ddl(text) if kind in ("floatrange", "tsquery", "pair") else self._ddl(text)]

    def _add_table(self):
        if self._is_partitioned:
            return self._ddl(self._partition(8, 99)), "INSERT INTO t (id, code) VALUES (9, 'new')"
        return self._ddl("CREATE TABLE other (id int PRIMARY KEY)"), "INSERT INTO other VALUES (1)"

    def _drop(self):
        return [Ddl("ALTER TABLE t DROP spare")]

    def _truncate(self):
        return "TRUNCATE t CASCADE", self._insert(), self._insert()
