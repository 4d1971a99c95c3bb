"""A bank on FastAPI that manages its own subscriber. The benchmark and the tests of outages and regions run it.

    totalorder parked create bank.parked
    uvicorn totalorder.bench.services.handler_bank:app --workers 3

All workers serve requests. One of them also applies the events, and another takes over if it dies. The settings come
from the environment, when the module is imported. Tests copy this file, so it imports nothing from the benchmarks.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaError
from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field
from sqlalchemy import BigInteger
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

import totalorder as to

DATABASE_URL = os.environ.get("DATABASE_URL", "sqlite+aiosqlite:///bank.db")
KAFKA_SERVERS = os.environ.get("KAFKA_SERVERS", "localhost:9092")
SUBSCRIBER_ID = os.environ.get("SUBSCRIBER_ID", "ledger")
DOMAIN = os.environ.get("DOMAIN", "bank")
TOPICS = os.environ["TOPICS"].split(",") if os.environ.get("TOPICS") else ["deposits", "transfers"]
EXPORT = os.environ.get("EXPORT") or None  # in a region: the id of the export that writes the ordered topic
INITIAL = os.environ.get("INITIAL", "earliest")  # on a copy of a database: "stored:ID"
FEDERATION = os.environ.get("FEDERATION")  # without an export: the file of the sites to read directly
SOURCE: dict[str, Any] = (
    {"federation": FEDERATION, "home": os.environ.get("HOME_SITE")}
    if FEDERATION
    else {"domain": DOMAIN, "bootstrap_servers": KAFKA_SERVERS, "export": EXPORT}
)
BATCH_SIZE = int(os.environ.get("BATCH_SIZE", "100"))  # how many waiting payments may share a transaction
TIMEOUT_S = 20  # long enough for another worker to take over

logging.basicConfig(format="%(levelname)s [%(process)d] %(message)s")
logging.getLogger("totalorder").setLevel(logging.INFO)
log = logging.getLogger(__name__)
engine = create_async_engine(DATABASE_URL, pool_pre_ping=True)
store = to.SqlAlchemyPositions(engine)

# --- events and tables ------------------------------------------------------------------------------------------------

Name = Annotated[str, Field(pattern=r"^[\w-]+$", max_length=64)]


class Deposit(BaseModel):
    id: Name  # the client chooses it, so that it can safely repeat a request
    target: Name
    amount: int = Field(gt=0, lt=10**9)


class Transfer(Deposit):
    source: Name


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    name: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int] = mapped_column(BigInteger)


class Outcome(Base):
    __tablename__ = "payments"
    id: Mapped[str] = mapped_column(primary_key=True)
    status: Mapped[str]


# --- applying the events ----------------------------------------------------------------------------------------------


def parse(event: to.Event) -> Deposit:
    kind = Transfer if event.topic == "transfers" else Deposit
    return kind.model_validate_json(event.value or b"")


def rows(event: to.TypedEvent[Deposit]) -> list[str]:
    """Name every row that `apply` reads or writes. Events that share one keep their order."""
    payment = event.payload
    if isinstance(payment, Transfer):
        return [payment.id, payment.target, payment.source]
    return [payment.id, payment.target]


async def apply(event: to.TypedEvent[Deposit], connection: AsyncConnection) -> None:
    payment = event.payload
    async with AsyncSession(connection) as session:
        if await session.get(Outcome, payment.id) is None:
            is_accepted = await book(session, payment)
            session.add(Outcome(payment.id, "accepted" if is_accepted else "rejected"))
            await session.flush()  # run() commits, and records the event in the same transaction


async def book(session: AsyncSession, payment: Deposit) -> bool:
    if isinstance(payment, Transfer):
        source = await session.get(Account, payment.source)
        if source is None or source.balance < payment.amount:
            return False
        source.balance -= payment.amount

    target = await session.get(Account, payment.target) or Account(payment.target, 0)
    target.balance += payment.amount
    session.add(target)
    return True


def new_subscriber() -> to.AsyncSubscriber[to.TypedEvent[Deposit]]:
    return to.AsyncSubscriber(
        TOPICS,  # deposits and transfers
        id=SUBSCRIBER_ID,
        **SOURCE,  # the domain and its brokers
        initial=INITIAL,
        live=True,
        standby=True,  # another worker takes over if this one dies
        positions=store,  # commits with the handler's writes
        deserializer=parse,
    )


async def apply_events(app: FastAPI) -> None:
    """Apply events whenever this worker is the active one. After a failure, it becomes a standby again."""
    while not app.state.subscriber.stopped:
        try:
            async with engine.begin() as connection:
                await connection.run_sync(Base.metadata.create_all)
            async with app.state.subscriber as subscriber:  # a standby waits here, and its sync() already works
                await subscriber.run(
                    apply,
                    batch_size=BATCH_SIZE,
                    concurrency=8,
                    keys=rows,
                    retry=to.Retry(times=5, exclude=to.PayloadError),
                    park="bank.parked",
                    signals=False,
                )
        except Exception as error:
            if not app.state.subscriber.stopped:
                log.error("Cannot apply events, retrying in 2 s: %s", error)
                app.state.subscriber = new_subscriber()
                await asyncio.sleep(2)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    # sync() covers a write only if it was acknowledged with acks="all".
    app.state.producer = AIOKafkaProducer(bootstrap_servers=KAFKA_SERVERS, acks="all", enable_idempotence=True)
    app.state.subscriber = new_subscriber()
    async with app.state.producer, asyncio.TaskGroup() as tasks:
        tasks.create_task(apply_events(app))
        yield
        app.state.subscriber.stop()  # uvicorn has finished its requests, and now the running handlers finish
    await engine.dispose()


# --- serving requests -------------------------------------------------------------------------------------------------

app = FastAPI(lifespan=lifespan)


async def read(table: type[Base], key: str) -> object:
    await app.state.subscriber.sync(TIMEOUT_S)  # the database now has every earlier payment, made through any worker
    async with AsyncSession(engine) as session:
        row = await session.get(table, key)
    if row is None:
        raise HTTPException(404)
    return row


async def pay(topic: str, payment: Deposit) -> object:
    async with asyncio.timeout(TIMEOUT_S):
        await app.state.producer.send_and_wait(topic, payment.model_dump_json().encode())
    return await read(Outcome, payment.id)


@app.post("/deposits")
async def post_deposit(deposit: Deposit) -> object:
    return await pay("deposits", deposit)


@app.post("/transfers")
async def post_transfer(transfer: Transfer) -> object:
    return await pay("transfers", transfer)


@app.get("/payments/{key}")
async def get_payment(key: Name) -> object:
    return await read(Outcome, key)


@app.get("/accounts/{name}")
async def get_account(name: Name) -> object:
    return await read(Account, name)


@app.get("/ready")
async def get_readiness() -> JSONResponse:
    return JSONResponse({"worker": os.getpid()}, 200 if app.state.subscriber.caught_up else 503)


@app.exception_handler(to.Error)
@app.exception_handler(KafkaError)
@app.exception_handler(SQLAlchemyError)
@app.exception_handler(OSError)  # includes TimeoutError
async def unavailable(request: Request, error: Exception) -> JSONResponse:
    log.warning("%s %s failed: %r", request.method, request.url.path, error)
    return JSONResponse({"detail": "Temporarily unavailable. Repeat the request, with the same payment id."}, 503)
