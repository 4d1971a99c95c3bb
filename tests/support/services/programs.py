"""Draws a service from a seed: its columns, its constraints, and events that are small programs for its one handler.

The handler of a `StateProgram` takes a State, and that of a `SessionProgram` takes a Session. `replay` runs the same
handler through SQLAlchemy's ORM, with one transaction for each event. It imports nothing from the product, and leaves
every conversion and check to PostgreSQL.
"""

import enum
import json
import random
from collections import Counter
from contextlib import nullcontext
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID, uuid4

import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import Session, declarative_base, relationship, sessionmaker
from sqlalchemy.orm.attributes import flag_modified
from sqlalchemy.orm.exc import ObjectDeletedError, StaleDataError

Color = enum.Enum("Color", {"RED": 1, "GREEN": 2})
NOON = datetime(2027, 1, 4, 12, 0, 0, 123_456)  # noqa: DTZ001
EAST = timezone(timedelta(hours=9))
MICROSECONDS = mysql.DATETIME(fsp=6), "mariadb"
TIME = sa.DateTime().with_variant(*MICROSECONDS)
EVENTS = 70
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
    "naive": (TIME, [NOON, NOON.replace(tzinfo=EAST)]),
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
    """`rejects` and `sessions` are the service's settings."""

    rejects = (Refused,)

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.base = declarative_base()
        self.sessions = sessionmaker()
        self._time = None
        """The event's time, during `replay`."""

    def _now(self):
        return self._time or datetime.now(UTC).replace(tzinfo=None)

    def _model(self, name, /, *arguments, **columns):
        options = {"mariadb_collate": "utf8mb4_nopad_bin"}
        return type(name, (self.base,), {"__tablename__": name, "__table_args__": (*arguments, options), **columns})

    def _generated(self):
        """Return the columns whose values a service takes from the order."""
        return {
            "id": sa.Column(sa.Integer, primary_key=True),
            "secret": sa.Column(sa.Uuid, default=uuid4),
            "created": sa.Column(TIME, default=lambda: self._now()),
            "changed": sa.Column(TIME, onupdate=lambda: self._now()),
        }

    def create(self, engine):
        self.base.metadata.create_all(engine)

    def tables(self, engine):
        with engine.connect() as connection:
            found = {name: connection.execute(it.select()).all() for name, it in self.base.metadata.tables.items()}
        return {name: sorted(_described(row._asdict()) for row in rows) for name, rows in found.items()}

    def replay(self, engine, times):
        """Return each event's result, or None if it is rejected. Only a rejection takes numbers back."""
        results = []
        numbers = Counter()
        with engine.connect() as connection:
            for value, time in zip(self.events, times, strict=True):
                self._time = time
                taken = numbers.copy()
                try:
                    with connection.begin():
                        result = self._apply(json.loads(value), connection, taken)
                    numbers = taken
                except (*self.rejects, sa.exc.DataError, sa.exc.IntegrityError, UnicodeEncodeError):
                    result = None
                results.append(result)
        self._time = None
        return results


def _number(row, numbers):
    """Act as a sequence that also stays above the keys that a handler chooses."""
    table = sa.inspect(row).mapper.base_mapper.local_table
    if table.autoincrement_column is not None:
        row.id = row.id or numbers[table] + 1
        numbers[table] = max(numbers[table], row.id)


# --- handlers that take a State ---------------------------------------------------------------------------------------


class StateProgram(Program):
    def __init__(self, seed, dialect, **chosen):
        super().__init__(seed)
        rng = self.rng
        self.columns = rng.sample(sorted(TYPES), rng.randint(3, 9))
        if dialect == "mariadb" and "aware" in self.columns:
            self.columns.remove("aware")  # it has no such type
        self.key = rng.choice(sorted(KEYS))
        self.rules = {rule for rule in ("check", "unique", "trigger") if rng.random() < 0.5}
        self.reference = rng.choice([None, "plain", "cascade", *(["deferred"] * (dialect != "mariadb"))])
        vars(self).update(chosen)
        self._define_models()
        self.events = [self._draw_event() for _ in range(EVENTS)]

    def _define_models(self):
        model = self._model

        def key(kind=sa.Integer):
            return sa.Column(kind, primary_key=True, autoincrement=False)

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
        self.Note = model("notes", size=sa.Column(sa.Integer), **self._generated())
        self.Reply = model("a_reply", note=sa.Column(sa.ForeignKey("notes.id")), **self._generated())

    def create(self, engine):
        super().create(engine)
        with engine.begin() as connection:
            connection.execute(self.Total.__table__.insert().values(id=1, moved=0))
            for statement in _TRIGGERS[engine.dialect.name] * ("trigger" in self.rules):
                connection.exec_driver_sql(statement)

    def _draw_event(self):
        rng = self.rng
        common = ["set"] * 5 + ["move"] * 4 + ["line", "note", "edit", "replace"] * 2
        event = {
            "action": rng.choice([*common, "code", "drop", "pair", "append", "reply", "clear"]),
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
        seen.append(shown(state.get(self.Note, event["stock"] + 1)))

        getattr(self, f"_{event['action']}")(event, state, key, thing, stock)
        if event["queries"]:
            lines = sa.select(self.Line).where(self.Line.stock <= event["stock"]).order_by(self.Line.stock).limit(2)
            seen.append([line.id for line in state.query(lines)])
            seen.append(int(state.query(sa.select(sa.func.sum(self.Thing.visits)))[0][0] or 0))
            seen.append(list(map(shown, state.query(sa.select(self.Note).where(self.Note.id <= 4)))))
            if event["word"] == "x":
                self._edit(event, state, key, thing, stock)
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

    def _note(self, event, state, key, thing, stock):
        given = event["stock"] + 1 if event["word"] == "y" else None
        note = state.add(self.Note(id=given, size=event["number"]))
        event["trail"].append(shown(note))
        if event["word"] == "X":
            state.add(self.Reply(note=note.id))

    def _edit(self, event, state, key, thing, stock):
        if note := state.get(self.Note, event["stock"] + 1):
            note.size = event["number"] % 3

    def _replace(self, event, state, key, thing, stock):
        if note := state.get(self.Note, event["stock"] + 1):
            state.delete(note)
            state.add(self.Note(id=event["stock"] + 1))
        if stock is not None and event["word"] == "x":
            state.delete(stock)
            state.add(self.Stock(id=event["stock"], quantity=event["number"]))

    def _reply(self, event, state, key, thing, stock):
        state.add(self.Reply(note=event["stock"] + 1))

    def _clear(self, event, state, key, thing, stock):
        replies = state.query(sa.select(self.Reply).where(self.Reply.note == event["stock"] + 1))
        note = state.get(self.Note, event["stock"] + 1)
        for row in filter(None, [note, *replies[event["word"] == "y" :]]):
            state.delete(row)

    def _apply(self, event, connection, numbers):
        with Session(connection, autoflush=False) as session:
            state = PlainState(session, numbers, self)
            result = self.handle(event, state)
            state.flush()
        return result


def shown(row):
    if row is None:
        return None
    return _described({name: getattr(row, name) for name, _ in row.__mapper__.columns.items()})


def _described(values):
    """Types and digits count. The database's way of returning times does not, and nor does a random UUID's value."""
    if values.get("secret") is not None:
        values["secret"] = values["secret"].version
    if values.get("aware") is not None:
        aware = values["aware"]
        values["aware"] = aware.astimezone(UTC) if aware.tzinfo else aware.replace(tzinfo=UTC)
    for name in values.keys() & {"document", "extra"}:
        values[name] = json.dumps(values[name], sort_keys=True)
    return ascii(values)


class PlainState:
    def __init__(self, session, numbers, program):
        self._session = session
        self._numbers = numbers
        self._program = program
        self._rows = []

    def get(self, model, key):
        pending = (row for row in self._session.new if type(row) is model and getattr(row, "id", None) == key)
        row = next(pending, None) or self._session.get(model, key)
        self._rows.append(row)
        return None if row in self._session.deleted else row

    def add(self, row):
        """A new row has all its values at once, and so it keeps none of a deleted row that it replaces."""
        _number(row, self._numbers)
        for column in row.__table__.columns:
            if getattr(row, column.name) is None:
                default = getattr(column.default, "arg", None)
                setattr(row, column.name, default(None) if callable(default) else default)
        self._session.add(row)
        return row

    def delete(self, row):
        self._session.delete(row)

    def next_id(self):
        self._numbers["next_id"] += 1
        return self._numbers["next_id"] + 1  # above the key in `totals`

    def flush(self):
        for row in self._rows:
            if getattr(row, "document", None) is not None and row not in self._session.deleted:
                flag_modified(row, "document")
        self._rows.clear()

        # Without a relationship, the ORM does not order these two tables by their foreign key.
        replies = [row for row in self._session.new if isinstance(row, self._program.Reply)]
        for reply in replies:
            self._session.expunge(reply)
        notes = [row for row in self._session.deleted if isinstance(row, self._program.Note)]
        if any(isinstance(row, self._program.Reply) for row in self._session.deleted):
            self._session.add_all(notes)
            self._session.flush()
            for note in notes:
                self._session.delete(note)
        self._session.flush()
        self._session.add_all(replies)
        self._session.flush()

    def query(self, statement):
        self.flush()
        entity = statement.column_descriptions[0]["expr"]
        if isinstance(entity, type):
            self._rows += (rows := self._session.scalars(statement.order_by(entity.id)).all())
            return rows
        return self._session.execute(statement).all()


# --- handlers that take a Session -------------------------------------------------------------------------------------


class Shouted(sa.TypeDecorator):
    impl = sa.String(9)
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value and value.upper()


class SessionProgram(Program):
    """An event is a list of steps. Each has an action, and a way to end it."""

    rejects = (Refused, StaleDataError, ObjectDeletedError)
    _HABITS = ("keyed links", "joined", "versions", "decorator", "mutable", "listeners", "audit", "passive", "eager")
    _ACTIONS = ("join", "post", "tag") * 3 + ("visit", "edit", "read") * 2
    _ACTIONS += ("rename", "untag", "move", "orphan", "leave", "backfill", "purge", "load", "patch", "merge")
    _ENDS = ("none", "flush", "commit", "catch", "nested") * 3 + ("rollback", "undo", "refuse")

    def __init__(self, seed):
        super().__init__(seed)
        rng = self.rng
        self.habits = {habit for habit in self._HABITS if rng.random() < 0.5}
        self.sessions = sessionmaker(autoflush=rng.random() < 0.7, expire_on_commit=rng.random() < 0.6)
        self._define_models()
        self._listen()
        self.events = [
            json.dumps([self._draw_step() for _ in range(rng.randint(1, 4))]).encode() for _ in range(EVENTS // 2)
        ]

    def _define_models(self):
        habits = self.habits
        on_delete = "CASCADE" if "passive" in habits else None
        self.links = sa.Table(
            "links",
            self.base.metadata,
            sa.Column("post", sa.ForeignKey("posts.id", ondelete="CASCADE"), primary_key="keyed links" in habits),
            sa.Column("tag", sa.ForeignKey("tags.id"), primary_key="keyed links" in habits),
        )
        word = sa.Column(Shouted if "decorator" in habits else sa.String(9), unique=True)
        self.Tag = self._model("tags", word=word, **self._generated())
        self.Audit = self._model("audits", deleted=sa.Column(sa.Integer), **self._generated())

        version = sa.Column(sa.Integer)
        self.Author = self._model(
            "authors",
            sa.CheckConstraint("visits < 40"),
            name=sa.Column(sa.String(9), unique=True),
            visits=sa.Column(sa.Integer, default=0),
            version=version,
            posts=relationship(
                "posts",
                back_populates="author",
                cascade="all, delete-orphan",
                passive_deletes="passive" in habits,
                lazy="selectin" if "eager" in habits else "select",
                order_by="posts.id",
            ),
            __mapper_args__={"version_id_col": version} if "versions" in habits else {},
            **self._generated(),
        )
        self.Post = self._model(
            "posts",
            kind=sa.Column(sa.String(9)),
            status=sa.Column(sa.String(9), server_default="new"),
            extra=sa.Column(MutableDict.as_mutable(sa.JSON()) if "mutable" in habits else sa.JSON(), default=dict),
            author_id=sa.Column(sa.ForeignKey("authors.id", ondelete=on_delete), nullable=False),
            author=relationship(self.Author, back_populates="posts"),
            tags=relationship(self.Tag, secondary=self.links, order_by=self.Tag.id),
            __mapper_args__={"polymorphic_on": "kind", "polymorphic_identity": "text"},
            **self._generated(),
        )

        members = {"votes": sa.Column(sa.Integer, default=0), "__mapper_args__": {"polymorphic_identity": "poll"}}
        if "joined" in habits:
            members["__tablename__"] = "polls"
            members["id"] = sa.Column(sa.ForeignKey("posts.id", ondelete="CASCADE"), primary_key=True)
        self.Poll = type("Poll", (self.Post,), members)

    def _listen(self):
        def count(mapper, connection, post):
            authors = self.Author.__table__
            connection.execute(
                authors.update().where(authors.c.id == post.author_id).values(visits=authors.c.visits + 1)
            )

        def close(mapper, connection, poll):
            poll.status = "closed" if poll.votes > 1 else poll.status

        def audit(session, *_):
            if session.deleted:
                session.add(self.Audit(deleted=len(session.deleted)))

        if "listeners" in self.habits:
            sa.event.listen(self.Post, "after_insert", count, propagate=True)
            sa.event.listen(self.Poll, "before_update", close)
            sa.event.listen(self.Author.name, "set", lambda _, name, *__: name.title(), retval=True)
        if "audit" in self.habits:
            sa.event.listen(self.sessions, "before_flush", audit)

    def _draw_step(self):
        rng = self.rng
        return [rng.choice(self._ACTIONS), rng.choice(self._ENDS), rng.randrange(12), rng.choice("abcdefg")]

    def handle(self, event: list, session: Session):
        """The result shows each step's rows after its end, so a stale row is visible."""
        seen = []
        for action, end, number, word in event:
            try:
                with session.begin_nested() if end in ("nested", "undo") else nullcontext() as nested:
                    author = self._choose(session, self.Author, number)
                    post = self._choose(session, self.Post, number)
                    seen.append(self._act(session, action, author, post, number, word))
                    self._end(session, end, nested)
            except sa.exc.IntegrityError, sa.exc.OperationalError:  # MariaDB reports a CHECK as the second
                if end not in ("catch", "nested"):
                    raise
                if end == "catch" or not session.is_active:
                    session.rollback()
                seen.append("caught")
            else:
                is_stored = end != "none"
                seen += [shown(row) for row in (author, post) if is_stored and row and sa.inspect(row).persistent]
        return seen

    def _choose(self, session, model, number):
        ids = session.scalars(sa.select(model.id).order_by(model.id)).all()
        row = session.get(model, ids[number % len(ids)] if ids else number)
        return None if row in session.deleted else row

    def _end(self, session, end, nested):
        if end != "none":
            session.flush()
        if end in ("commit", "catch", "refuse"):
            session.commit()
        if end in ("rollback", "undo"):
            (nested or session).rollback()
        if end == "refuse":
            raise Refused("no")

    def _act(self, session, action, author, post, number, word):
        authors, posts = self.Author, self.Post
        match action:
            case "join":
                session.add(authors(name=word, posts=[posts() for _ in range(number % 3)]))
            case "post" if author:
                author.posts.append(self.Poll() if number % 2 else posts(status=word))
            case "tag" if post:
                tag = session.scalar(sa.select(self.Tag).where(self.Tag.word == word)) or self.Tag(word=word)
                if tag not in post.tags:
                    post.tags.append(tag)
            case "untag" if post:
                del post.tags[:2]
            case "visit" if author:
                author.visits = authors.visits + number if word < "c" else number * 4
            case "rename" if author:
                author.name = word
            case "edit" if post:
                post.extra[word] = number
                if isinstance(post, self.Poll):
                    post.votes += 1
            case "move" if post and author:
                post.author = author
            case "orphan" if author:
                del author.posts[:1]
            case "leave" if author:
                session.delete(author)
            case "read" if post and post.author:
                return [post.author.name, [each.id for each in post.author.posts], [tag.word for tag in post.tags]]
            case "backfill":
                return session.execute(sa.update(authors).where(authors.visits <= number).values(visits=9)).rowcount
            case "purge":
                return session.execute(sa.delete(authors).where(authors.name == word)).rowcount
            case "load":
                session.execute(
                    sa.insert(self.Tag), [{"id": -1 - each, "word": f"t{each}"} for each in (number, 20 + number)]
                )
            case "patch" if post:
                session.execute(sa.update(posts), [{"id": post.id, "status": word}])
            case "merge":
                return session.merge(self.Tag(id=-1 - number, word=f"m{word}")).word
        return None

    def _apply(self, event, connection, numbers):
        def number_rows(*_):
            for row in session.new:
                _number(row, numbers)

        rows = []  # otherwise the collector would decide when a row is loaded again
        with self.sessions(bind=connection, join_transaction_mode="create_savepoint") as session:
            sa.event.listen(session, "before_flush", number_rows)
            for name in ("loaded_as_persistent", "transient_to_pending"):
                sa.event.listen(session, name, lambda _, row: rows.append(row))
            result = self.handle(event, session)
            session.commit()
        return result
