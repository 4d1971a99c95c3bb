"""Draws a service whose keys and queries a batch can decide in memory. It needs PostgreSQL.

An event is a list of steps, on few values, so that they collide. A flush separates any two writes of one event.
"""

import json
from datetime import timedelta
from decimal import Decimal

import sqlalchemy as sa
from sqlalchemy import func, select
from sqlalchemy.orm import Session, relationship
from sqlalchemy.orm.exc import ObjectDeletedError, StaleDataError

from services.programs import NOON, Color, Program, Refused, _number, shown

REFERENCES = {
    "plain": {},
    "cascade": {"ondelete": "CASCADE"},
    "null": {"ondelete": "SET NULL"},
    "deferred": {"deferrable": True, "initially": "DEFERRED"},
}
_VALUES = {
    "teams": {"name": [None, "a", "A", "b", "c"], "parent": [None, None, 1, 2, 3, 4], "budget": [0, 3, 5, -1]},
    "items": {
        "team": [1, 1, 2, 2, 3, 4, None],
        "code": [None, None, 1, *range(4, 10)],
        "count": [None, 0, 0, 1, 2, 3, 4, 6],
        "price": [None, "0.50", "1.25", "-1.25", "7"],
        "word": [None, "a", "B", "é", "z", "ß", "x"],
        "flag": [None, True, False],
        "at": [None, 0, 1, 2],
        "color": [None, "RED", "GREEN"],
    },
    "cells": {"team": [1, 1, 2]},
    "marks": {"x": [None, 0, 1], "y": [0, 1]},
}
_EVENTS = 120


def _converted(name, value):
    convert = {"price": Decimal, "at": lambda hours: NOON + timedelta(hours=hours), "color": Color.__getitem__}.get(
        name
    )
    return value if value is None or convert is None else convert(value)


class KeysProgram(Program):
    """`events` replaces the drawn ones."""

    rejects = (Refused, StaleDataError, ObjectDeletedError)

    def __init__(self, seed, *, takes_session, events=None, **chosen):
        super().__init__(seed)
        rng = self.rng
        self.takes_session = takes_session
        self.reference = rng.choice(["plain", *REFERENCES])
        self.unique = rng.choice(["declared", "declared", "undeclared", "partial"])
        self.has_other_check = rng.random() < 0.4
        self.statements = ["INSERT INTO teams (id, budget) VALUES (1, 1), (2, 1), (3, 1)"]
        """They run before the first event."""
        vars(self).update(chosen)

        self._define_models()
        self.handle = self._with_session if takes_session else self._with_state
        self.events = [json.dumps(each).encode() for each in events or [self._draw_event() for _ in range(_EVENTS)]]

    def _define_models(self):
        def integer(*arguments, **options):
            return sa.Column(sa.Integer, *arguments, **options)

        teams = self._model(
            "teams",
            id=integer(primary_key=True, autoincrement=False),
            name=sa.Column(sa.String(4), unique=True),
            parent=integer(*[sa.ForeignKey("teams.id")] * (self.reference == "null")),
            budget=integer(sa.CheckConstraint("budget >= 0"), default=1),
            items=relationship("items", viewonly=True, order_by="items.count.desc(), items.id"),
        )
        items = self._model(
            "items",
            sa.CheckConstraint("count <= code AND price > -1.5"),
            sa.CheckConstraint("length(word) < 2 AND word <> 'x' AND count IN (0, 1, 2, 3, 4, 5, 6)"),
            *[sa.CheckConstraint("count % 7 <> 6")] * self.has_other_check,
            *[sa.UniqueConstraint("team", "code")] * (self.unique == "declared"),
            id=integer(primary_key=True),
            team=integer(sa.ForeignKey("teams.id", **REFERENCES[self.reference]), index=True),
            code=integer(),
            count=integer(),
            price=sa.Column(sa.Numeric(6, 2)),
            word=sa.Column(sa.Text),
            flag=sa.Column(sa.Boolean),
            at=sa.Column(sa.DateTime),
            color=sa.Column(sa.Enum(Color)),
            owner=relationship(teams, viewonly=True),
        )
        cells = self._model(
            "cells", sa.PrimaryKeyConstraint("y", "x"), x=integer(), y=integer(), team=integer(index=True)
        )
        refers = sa.ForeignKeyConstraint(["x", "y"], ["cells.x", "cells.y"])
        marks = self._model("marks", refers, id=integer(primary_key=True), x=integer(), y=integer())
        self._models = {"teams": teams, "items": items, "cells": cells, "marks": marks}

    def create(self, engine):
        super().create(engine)
        index = "CREATE UNIQUE INDEX codes ON items (team, code)" + " WHERE flag" * (self.unique == "partial")
        with engine.begin() as connection:
            for statement in [index] * (self.unique != "declared") + self.statements:
                connection.execute(sa.text(statement))

    def queries(self, team, number):
        """Each has the columns that complete its order."""
        teams, item, cell, _ = self._models.values()
        own = select(item).where(item.team == team)
        total = select(func.sum(item.price), func.count(item.price), func.count()).where(item.team == team)
        whole = [
            own,
            own.where(item.count > 0, item.price <= Decimal(number)).order_by(item.price.desc()).limit(2),
            own.where(item.flag).order_by(item.word),
            own.where(~item.flag, item.code.is_not(None)).order_by(item.at.desc().nulls_last()).offset(1),
            own.where(item.color == Color.RED, item.code != number).order_by(item.flag.nulls_first()),
            own.where(item.word.in_(["a", "é"][:number]), item.at >= NOON + timedelta(hours=number)),
            own.filter_by(code=number, flag=None),
            own.where(item.word > "a"),
            own.where(sa.or_(item.code == number, item.flag)),
            own.order_by(item.color).limit(number),
            select(item).where(item.id == team + number),
        ]
        totals = [
            total,
            total.where(item.flag.is_(True)),
            total.where(item.code < number),
            select(func.coalesce(func.sum(item.price), 0), func.coalesce(func.sum(item.count), 7)).filter_by(team=team),
            select(func.max(item.at), func.min(item.count), func.count(item.word)).where(item.team == team),
            select(func.count()).select_from(item).where(item.team == team, item.code == number),
        ]
        return [
            *((query, [item.id]) for query in whole),
            *((query, []) for query in totals),
            (select(item.count, item.price).where(item.team == team).limit(3), [item.count, item.price]),
            (select(teams).where(teams.name == "aAb"[number]), [teams.id]),
            (select(cell).where(cell.team == team), [cell.y, cell.x]),
        ]

    # --- events -------------------------------------------------------------------------------------------------------

    def _draw_event(self):
        rng = self.rng
        ends = ["commit", "rollback", "catch", "follow", "follow"] * self.takes_session
        actions = ["put"] * 8 + ["add"] * 4 + ["drop"] * 3 + ["ask"] * 8 + ends
        steps = [self._draw_step(rng.choice(actions)) for _ in range(rng.randint(1, 4))]
        return steps + [["refuse"]] * (rng.random() < 0.07)

    def _draw_step(self, action):
        rng = self.rng
        table = rng.choice(["teams"] * 3 + ["items"] * 6 + ["cells", "marks"])
        key = (
            [rng.randrange(2), rng.randrange(2)] if table == "cells" else rng.randint(1, 4 if table == "teams" else 12)
        )
        pools = _VALUES[table]
        names = pools if action == "add" else rng.sample(sorted(pools), min(2, len(pools)))
        values = {name: rng.choice(pools[name]) for name in names}
        arguments = {
            "put": [table, key, values],
            "add": [table, key if table in ("teams", "cells") or rng.random() < 0.1 else None, values],
            "drop": [table, key],
            "ask": [rng.randrange(len(self.queries(1, 1))), rng.randint(1, 3), rng.randrange(3)],
            "follow": [rng.randint(1, 12)],
        }
        return [action, *arguments.get(action, ())]

    def _with_state(self, event: list, state):
        return self._run(event, state, state.query)

    def _with_session(self, event: list, session: Session):
        def query(statement):
            return [row[0] if hasattr(row[0], "__table__") else tuple(row) for row in session.execute(statement)]

        return self._run(event, session, query)

    def _run(self, event, store, query):
        teams, items = self._models["teams"], self._models["items"]
        seen, held = [], []
        for action, *arguments in event:
            if action in ("put", "add", "drop"):
                query(select(teams.id).where(teams.id == 0))
                held.append(self._write(store, action, *arguments))
            elif action == "ask":
                statement, order = self.queries(*arguments[1:])[arguments[0]]
                found = query(statement.order_by(*order) if self._time else statement)
                seen.append([ascii(row) if isinstance(row, tuple) else shown(row) for row in found])
            elif action == "refuse":
                raise Refused("no")
            elif action == "follow":
                team = getattr(store.get(items, *arguments), "owner", None)
                seen.append(team and [shown(team), *map(shown, team.items)])
            else:
                seen.append(self._end(store, action))
                seen += [shown(row) for row in held if row is not None and sa.inspect(row).persistent]
        return seen

    def _write(self, store, action, table, key, values=None):
        model = self._models[table]
        key = tuple(key) if table == "cells" else key
        row = None if action == "add" else store.get(model, key)
        if action == "drop":
            return row and store.delete(row)

        values = {name: _converted(name, value) for name, value in values.items()}
        if row is None:
            row = model(**values, **dict(zip("yx", key, strict=True)) if table == "cells" else {"id": key})
            store.add(row)
        for name, value in values.items() if action == "put" else ():
            setattr(row, name, value)
        return row

    def _end(self, session, action):
        try:
            session.flush()
        except sa.exc.IntegrityError:
            if action != "catch":
                raise
            session.rollback()
            return "caught"
        return session.rollback() if action == "rollback" else session.commit()

    # --- the ORM's replay ---------------------------------------------------------------------------------------------

    def _apply(self, event, connection, numbers):
        rows = []  # otherwise the collector would decide when a row is loaded again
        with Session(connection, join_transaction_mode="create_savepoint", autoflush=self.takes_session) as session:
            sa.event.listen(session, "before_flush", lambda *_: [_number(row, numbers) for row in session.new])
            for name in ("loaded_as_persistent", "transient_to_pending"):
                sa.event.listen(session, name, lambda _, row: rows.append(row))

            def query(statement):
                session.flush()
                session.expunge_all()  # a State shows what a cascade has done
                return [row[0] if hasattr(row[0], "__table__") else tuple(row) for row in session.execute(statement)]

            result = self._with_session(event, session) if self.takes_session else self._run(event, session, query)
            session.commit()
        return result
