"""The constrained bank's transfers without Kafka or replicas. It locks rows through the ORM."""

from os import environ

from fastapi import FastAPI
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from totalorder.bench.replicas.constrained_models import Account, Transfer, pay

_engine = create_async_engine(environ["DATABASE_URL"], pool_size=16, max_overflow=0)
app = FastAPI()


@app.post("/transfers")
async def post_transfer(payment: Transfer) -> object:
    async with AsyncSession(_engine, expire_on_commit=False) as session, session.begin():
        # The locks are taken in one order, and make a repeated request wait for the first.
        both = select(Account).where(Account.name.in_([payment.source, payment.target]))
        _locked = (await session.scalars(both.order_by(Account.name).with_for_update())).all()  # `get` finds them
        return await session.run_sync(lambda own: pay(payment, own, list))


@app.get("/ready")
async def get_readiness() -> object:
    return {"ready": True}
