"""A bank that rejects overdrafts. Every worker of every replica shows every earlier payment: uvicorn bank:app"""

from datetime import datetime
from os import environ
from typing import Annotated

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field
from sqlalchemy import BigInteger, ForeignKey, String, func
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

import totalorder as to

Name = Annotated[str, Field(pattern=r"^[\w-]+$", max_length=64)]


class Deposit(BaseModel):
    id: Name  # the client chooses it, so that it can safely repeat a request
    target: Name
    amount: int = Field(gt=0, lt=10**9)


class Transfer(Deposit):
    source: Name


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    name: Mapped[str] = mapped_column(String(64), primary_key=True)
    balance: Mapped[int] = mapped_column(BigInteger, default=0)
    opened_at: Mapped[datetime] = mapped_column(server_default=func.now())  # it gets the event's time


class Entry(Base):
    __tablename__ = "entries"
    id: Mapped[int] = mapped_column(primary_key=True)  # the service numbers it
    account_name: Mapped[str] = mapped_column(ForeignKey(Account.name), index=True)
    amount: Mapped[int] = mapped_column(BigInteger)
    booked_at: Mapped[datetime] = mapped_column(server_default=func.now())
    account: Mapped[Account] = relationship()


ledger = to.Service(
    "ledger",
    models=Base,
    create_tables=True,
    database=environ.get("DATABASE_URL", "sqlite:///bank.db"),
    replica=environ.get("REPLICA"),  # each database needs its own name
    domain=environ.get("DOMAIN", "bank"),
    bootstrap_servers=environ.get("KAFKA_SERVERS", "localhost:9092"),
    export=environ.get("EXPORT"),  # in a region: the export, and its ordered topic
    topics=environ.get("TOPICS", "").split() or None,
)
app = FastAPI(lifespan=ledger.lifespan)


@ledger.on("deposits")
def deposit(payment: Deposit, state: to.State) -> dict[str, str]:
    target = state.get(Account, payment.target) or state.add(Account(name=payment.target))
    book(target, payment.amount, state)
    return {"id": payment.id, "status": "accepted"}


@ledger.on("transfers")
def transfer(payment: Transfer, state: to.State) -> dict[str, str]:
    source = state.get(Account, payment.source)
    if source is None or source.balance < payment.amount:
        return {"id": payment.id, "status": "rejected"}

    book(source, -payment.amount, state)
    return deposit(payment, state)


def book(account: Account, amount: int, state: to.State) -> None:
    account.balance += amount
    state.add(Entry(account_name=account.name, amount=amount))


@app.post("/deposits")
async def post_deposit(payment: Deposit) -> object:
    return await ledger.submit("deposits", payment, id=payment.id)


@app.post("/transfers")
async def post_transfer(payment: Transfer) -> object:
    return await ledger.submit("transfers", payment, id=payment.id)


@app.get("/payments/{key}")
async def get_payment(key: Name) -> object:
    return await ledger.result(key)


@app.get("/accounts/{name}")
async def get_account(name: Name) -> object:
    if (account := await ledger.get(Account, name)) is None:
        return JSONResponse({"detail": "Not Found"}, 404)
    return {"name": account.name, "balance": account.balance}


@app.get("/ready")
async def get_readiness() -> JSONResponse:
    return JSONResponse({"ready": ledger.ready}, 200 if ledger.ready else 503)


@app.exception_handler(to.Error)
async def report(_: Request, error: to.Error) -> JSONResponse:
    if isinstance(error, to.RequestUnknown):
        return JSONResponse({"detail": "Not Found"}, 404)
    if isinstance(error, to.EventRejected):
        return JSONResponse({"detail": error.reason}, 409)
    if isinstance(error, to.HandlerFailed):  # a repeat would get the same failure
        return JSONResponse({"detail": "The payment has failed."}, 500)
    return JSONResponse({"detail": "Temporarily unavailable. Repeat the request, with the same payment id."}, 503)
