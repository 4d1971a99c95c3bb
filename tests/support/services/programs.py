"""Draws a service from a seed: its columns, its constraints, and events that are small programs for its one handler.

`PlainState` runs the same handler through SQLAlchemy's ORM, with one transaction for each event. It imports nothing
from the product, and leaves every conversion and check to PostgreSQL.
"""

import enum
import json
import random
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql
from sqlalchemy.orm import Session, declarative_base, relationship
from sqlalchemy.orm.attributes import flag_modified

Color = enum.Enum("Color", {"RED": 1, "GREEN": 2})
NOON = datetime(2027, 1, 4, 12, 0, 0, 123_456)  # noqa: DTZ001
EAST = timezone(timedelta(hours=9))
MICROSECONDS = mysql.DATETIME(fsp=6), "mariadb"
JSON_VALUES = [{"b": (1, 2.5), "a": None}, {2: "x", "é": [1e22, -0.0, 1.0]}, [], [["\0"]], None]
TYPES = {
    "small": (sa.SmallInteger, [0, -(2**15), 2**15 - 1, 2**15, None]),
    "whole": (sa.Integer, [5, 2**31 - 1, 2**31, -(2**31) - 1]),
    "large": (sa.BigInteger, [2**63 - 1, 2**63, -7]),
    "price": (sa.Numeric(6, 2), [Decimal("1.005"), 1.005, 3, Decimal("-0.001"), Decimal("9999.995"), Decimal("2.5")]),
    "ratio": (sa.Double, [0.1 + 0.2, 3, 1e300, -2.5e-7]),
    "label": (sa.String(4), ["", "ab ", "Ab", "abcde", "a\0", "é😀ßü", "\ud800"]),
    "notes": (sa.Text, ["x" * 300, "'); --\\%", '{"a,\n"}', "NULL", None]),
    "flag": (sa.Boolean, [True, False, None]),
    "day": (sa.Date, [date(2027, 2, 28), date(1900, 1, 1)]),
    "naive": (sa.DateTime().with_variant(*MICROSECONDS), [NOON, NOON.replace(tzinfo=EAST)]),
    "aware": (sa.DateTime(timezone=True), [NOON, NOON.replace(tzinfo=EAST), None]),
    "token": (sa.Uuid, [UUID(int=1), UUID(int=2**127 + 5)]),
    "color": (sa.Enum(Color), [Color.RED, "GREEN", None]),
    "content": (sa.LargeBinary, [b"", b"\0\xff", bytearray(b"ab")]),
    "document": (sa.JSON().with_variant(postgresql.JSONB, "postgresql"), JSON_VALUES),
}
KEYS = {
    "text": (sa.String(8), ["a", "A", "a ", "b", "c", "é"]),
    "integer": (sa.Integer, [0, 1, 2, 3, 4]),
    "uuid": (sa.Uuid, [UUID(int=number) for number in range(4)]),
}
_TRIGGER = "UPDATE totals SET moved = moved + abs(NEW.quantity - OLD.quantity)"
_TRIGGERS = {
    "sqlite": [f"CREATE TRIGGER moves AFTER UPDATE ON stock BEGIN {_TRIGGER}; END"],
    "mariadb": [f"CREATE TRIGGER moves AFTER UPDATE ON stock FOR EACH ROW {_TRIGGER}"],
    "postgresql": [
        f"CREATE FUNCTION moves() RETURNS trigger AS $$ BEGIN {_TRIGGER}; RETURN NULL; END $$ LANGUAGE plpgsql",
        "CREATE TRIGGER moves AFTER UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION moves()",
    ],
}


class Refused(Exception):
    """The error that the application names."""


class Program:
    def __init__(self, seed, dialect):
        self.rng = rng = random.Random(seed)
        self.columns = rng.sample(sorted(TYPES), rng.randint(3, 9))
        if dialect == "mariadb" and "aware" in self.columns:
            self.columns.remove("aware")  # it has no such type
        self.key = rng.choice(sorted(KEYS))
        self.rules = {rule for rule in ("check", "unique", "trigger") if rng.random() < 0.5}
        self.reference = rng.choice([None, "plain", "cascade", *(["deferred"] * (dialect != "mariadb"))])
        self._define_models()
        self.events = [self._draw_event() for _ in range(150)]

    def _define_models(self):
        self.base = base = declarative_base()

        def key(kind=sa.Integer):
            return sa.Column(kind, primary_key=True, autoincrement=False)

        def model(name, *arguments, **columns):
            options = {"mariadb_collate": "utf8mb4_nopad_bin"}
            return type(name, (base,), {"__tablename__": name, "__table_args__": (*arguments, options), **columns})

        drawn = {name: sa.Column(TYPES[name][0]) for name in self.columns}
        self.Thing = model("things", id=key(KEYS[self.key][0]), visits=sa.Column(sa.Integer, default=0), **drawn)
        self.Pair = model("pairs", one=key(), two=key(sa.String(8)), visits=sa.Column(sa.Integer))
        self.Total = model("totals", id=key(), moved=sa.Column(sa.Integer))
        self.Stock = model(
            "stock",
            *[sa.CheckConstraint("quantity >= 0")] * ("check" in self.rules),
            id=key(),
            quantity=sa.Column(sa.Integer, nullable=False),
            code=sa.Column(sa.Integer, unique="unique" in self.rules),
            visits=sa.Column(sa.Integer, default=0),
        )

        options = {"cascade": {"ondelete": "CASCADE"}, "deferred": {"deferrable": True, "initially": "DEFERRED"}}
        refers = [sa.ForeignKey("stock.id", **options.get(self.reference, {}))] * bool(self.reference)
        related = {"item": relationship(self.Stock)} if refers else {}  # it gives the ORM the order of its writes
        self.Line = model("lines_of_stock", id=key(), stock=sa.Column(sa.Integer, *refers), **related)

    def create(self, engine):
        self.base.metadata.create_all(engine)
        with engine.begin() as connection:
            connection.execute(self.Total.__table__.insert().values(id=1, moved=0))
            for statement in _TRIGGERS[engine.dialect.name] * ("trigger" in self.rules):
                connection.exec_driver_sql(statement)

    def _draw_event(self):
        rng = self.rng
        event = {
            "action": rng.choice(["set"] * 5 + ["move"] * 4 + ["code", "line", "line", "drop", "pair", "append"]),
            "thing": rng.randrange(len(KEYS[self.key][1])),
            "stock": rng.randrange(4),
            "number": rng.randint(-4, 5),
            "word": rng.choice(["x", "X", "y"]),
            "values": [[name, rng.randrange(len(TYPES[name][1]))] for name in rng.sample(self.columns, 2)],
            "queries": rng.random() < 0.15,
            "refuses": rng.random() < 0.1,
            "trail": [],
        }
        return json.dumps(event).encode()

    def handle(self, event: dict, state):
        """The result shows the rows as the event has found them, so a difference within a batch is visible."""
        event["trail"].append("seen")
        key = KEYS[self.key][1][event["thing"]]
        try:
            thing = state.get(self.Thing, key)
        except Exception:
            thing = None
        stock = state.get(self.Stock, event["stock"])
        seen = [event["trail"], shown(thing), shown(stock), shown(state.get(self.Total, 1))]
        seen.append(shown(state.get(self.Line, event["number"])))

        getattr(self, f"_{event['action']}")(event, state, key, thing, stock)
        if event["queries"]:
            lines = sa.select(self.Line).where(self.Line.stock <= event["stock"]).order_by(self.Line.stock).limit(2)
            seen.append([line.id for line in state.query(lines)])
            seen.append(int(state.query(sa.select(sa.func.sum(self.Thing.visits)))[0][0] or 0))
        if event["refuses"]:
            raise Refused("no")
        return seen

    def _set(self, event, state, key, thing, stock):
        thing = thing or state.add(self.Thing(id=key, visits=0))
        thing.visits += 1
        for name, index in event["values"]:
            value = TYPES[name][1][index]
            setattr(thing, name, value.copy() if isinstance(value, dict | list) else value)

    def _append(self, event, state, key, thing, stock):
        if isinstance(getattr(thing, "document", None), list):
            thing.document.append(event["number"])
        elif thing is not None:
            state.delete(thing)

    def _move(self, event, state, key, thing, stock):
        stock = stock or state.add(self.Stock(id=event["stock"], quantity=2, visits=0))
        stock.quantity += event["number"] - 1
        stock.visits += 1

    def _code(self, event, state, key, thing, stock):
        if stock is not None:
            stock.code = event["number"] % 3

    def _line(self, event, state, key, thing, stock):
        if event["word"] == "y":
            state.add(self.Line(id=100 + state.next_id(), stock=event["stock"]))
        elif line := state.get(self.Line, event["number"]):
            state.delete(line)
        else:
            state.add(self.Line(id=event["number"], stock=event["stock"]))
        if stock is None and event["word"] == "X":
            state.add(self.Stock(id=event["stock"], quantity=1, visits=0))

    def _drop(self, event, state, key, thing, stock):
        if stock is not None:
            state.delete(stock)

    def _pair(self, event, state, key, thing, stock):
        pair = state.get(self.Pair, (event["stock"], event["word"]))
        if pair is None or event["number"] == 0:
            state.add(self.Pair(one=event["stock"], two=event["word"], visits=1))
        else:
            pair.visits += 1

    def tables(self, engine):
        with Session(engine) as session:
            models = [mapper.class_ for mapper in self.base.registry.mappers]
            return {it.__name__: sorted(map(shown, session.scalars(sa.select(it)))) for it in models}


def shown(row):
    """Describe a row so that types and digits count, and the database's way of returning times does not."""
    if row is None:
        return None
    values = {column.name: getattr(row, column.name) for column in row.__table__.columns}
    if values.get("aware") is not None:
        aware = values["aware"]
        values["aware"] = aware.astimezone(UTC) if aware.tzinfo else aware.replace(tzinfo=UTC)
    if "document" in values:
        values["document"] = json.dumps(values["document"], sort_keys=True)
    return ascii(values)


class PlainState:
    def __init__(self, session, last_id):
        self._session = session
        self._rows = []
        self.last_id = last_id

    def get(self, model, key):
        self._rows.append(row := self._session.get(model, key))
        return row

    def add(self, row):
        self._session.add(row)
        return row

    def delete(self, row):
        self._session.delete(row)

    def next_id(self):
        self.last_id += 1
        return self.last_id

    def flush(self):
        for row in self._rows:
            if getattr(row, "document", None) is not None and row not in self._session.deleted:
                flag_modified(row, "document")
        self._rows.clear()
        self._session.flush()

    def query(self, statement):
        self.flush()
        entity = statement.column_descriptions[0]["expr"]
        if isinstance(entity, type):
            return self._session.scalars(statement.order_by(entity.id)).all()
        return self._session.execute(statement).all()


def replay(program, engine):
    """Return each event's result, or None if it is rejected."""
    results, last_id = [], 0
    for value in program.events:
        with Session(engine, autoflush=False) as session:
            state = PlainState(session, last_id)
            try:
                result = program.handle(json.loads(value), state)
                state.flush()
                session.commit()
                last_id = state.last_id
            except (Refused, sa.exc.DataError, sa.exc.IntegrityError, UnicodeEncodeError):
                result = None
        results.append(result)
    return results
