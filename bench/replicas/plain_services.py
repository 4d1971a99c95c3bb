"""The bank's transfers without Kafka or replicas: `orm` locks rows through the ORM, and `sql` runs one statement."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from os import environ
from typing import Any

from fastapi import FastAPI
from psycopg import AsyncConnection
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from totalorder.bench.replicas import constrained_models
from totalorder.bench.replicas.models import Account, Outcome, Transfer

_URL = environ["DATABASE_URL"]
_CONNECTIONS = 16
_TRANSFER = """
WITH locked AS (
    SELECT name, balance FROM accounts WHERE name IN (%(source)s, %(target)s) ORDER BY name FOR UPDATE
), noted AS (
    INSERT INTO payments
    SELECT %(id)s, CASE WHEN max(balance) FILTER (WHERE name = %(source)s) >= %(amount)s
        THEN 'accepted' ELSE 'rejected' END
    FROM locked
    ON CONFLICT (id) DO NOTHING RETURNING status
), booked AS (
    INSERT INTO accounts
    SELECT name, sum(change)
    FROM noted, (VALUES (%(source)s, -%(amount)s), (%(target)s, %(amount)s)) AS changes (name, change)
    WHERE status = 'accepted' GROUP BY name
    ON CONFLICT (name) DO UPDATE SET balance = accounts.balance + excluded.balance
)
SELECT status FROM noted UNION ALL SELECT status FROM payments WHERE id = %(id)s
"""

_engine = create_async_engine(_URL, pool_size=_CONNECTIONS, max_overflow=0)
_idle: asyncio.Queue[AsyncConnection[Any]] = asyncio.Queue()


@asynccontextmanager
async def _connected(_app: FastAPI) -> AsyncIterator[None]:
    async with AsyncExitStack() as stack:
        for _ in range(_CONNECTIONS):
            connection = await AsyncConnection.connect(_URL.replace("+psycopg", ""), autocommit=True)
            _idle.put_nowait(await stack.enter_async_context(connection))
        yield


orm = FastAPI()
constrained = FastAPI()
sql = FastAPI(lifespan=_connected)


@orm.post("/transfers")
async def transfer_with_orm(payment: Transfer) -> object:
    async with AsyncSession(_engine, expire_on_commit=False) as session, session.begin():
        # The locks are taken in one order, and make a repeated request wait for the first.
        both = select(Account).where(Account.name.in_([payment.source, payment.target]))
        locked = await session.scalars(both.order_by(Account.name).with_for_update())
        accounts = {account.name: account for account in locked}

        outcome = await session.get(Outcome, payment.id)
        if outcome is None:
            outcome = Outcome(payment.id, "accepted" if _book(session, payment, accounts) else "rejected")
            session.add(outcome)
    return {"id": payment.id, "status": outcome.status}


def _book(session: AsyncSession, payment: Transfer, accounts: dict[str, Account]) -> bool:
    source = accounts.get(payment.source)
    if source is None or source.balance < payment.amount:
        return False
    source.balance -= payment.amount

    target = accounts.get(payment.target) or Account(payment.target, 0)
    target.balance += payment.amount
    session.add(target)
    return True


@constrained.post("/transfers")
async def transfer_with_constraints(payment: constrained_models.Transfer) -> object:
    account = constrained_models.Account
    async with AsyncSession(_engine, expire_on_commit=False) as session, session.begin():
        both = select(account).where(account.name.in_([payment.source, payment.target]))
        _locked = (await session.scalars(both.order_by(account.name).with_for_update())).all()  # `get` finds them
        return await session.run_sync(lambda own: constrained_models.pay(payment, own, list))


@sql.post("/transfers")
async def transfer_with_sql(payment: Transfer) -> object:
    connection = await _idle.get()
    try:
        row = None
        while row is None:  # A concurrent request with the same id is visible only to the next statement.
            cursor = await connection.execute(_TRANSFER, payment.model_dump())
            row = await cursor.fetchone()
    finally:
        _idle.put_nowait(connection)
    return {"id": payment.id, "status": row[0]}


@orm.get("/ready")
@constrained.get("/ready")
@sql.get("/ready")
async def get_readiness() -> object:
    return {"ready": True}
