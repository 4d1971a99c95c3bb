"""A bank on `Service`, with the tables and rules of bench/services/handler_bank.py.

Run it under uvicorn, or with `python -m` as a plain worker. The settings come from the environment.
"""

from os import environ

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

import totalorder as to
from totalorder.bench.replicas.models import Account, Base, Deposit, Name, Outcome, Transfer

PREFIX = environ.get("TOPIC_PREFIX", "")  # Each backlog has its own pair of topics.
DEPOSITS = f"{PREFIX}deposits"
TRANSFERS = f"{PREFIX}transfers"

ledger = to.Service(
    environ.get("SERVICE", "ledger"),
    models=Base,
    create_tables=True,
    database=environ.get("DATABASE_URL", "sqlite:///bank.db"),
    replica=environ.get("REPLICA"),
    domain=environ.get("DOMAIN", "bank"),
    bootstrap_servers=environ.get("KAFKA_SERVERS", "localhost:9092"),
    export=environ.get("EXPORT"),
    topics=environ.get("TOPICS", "").split() or None,
    code_version=environ.get("RELEASE"),
)
app = FastAPI(lifespan=ledger.lifespan)


@ledger.on(DEPOSITS)
def deposit(payment: Deposit, state: to.State) -> dict[str, str]:
    return pay(payment, state)


@ledger.on(TRANSFERS)
def transfer(payment: Transfer, state: to.State) -> dict[str, str]:
    return pay(payment, state)


def pay(payment: Deposit, state: to.State) -> dict[str, str]:
    outcome = state.get(Outcome, payment.id)
    if outcome is None:
        status = "accepted" if book(payment, state) else "rejected"
        outcome = state.add(Outcome(payment.id, status))
    return {"id": payment.id, "status": outcome.status}


def book(payment: Deposit, state: to.State) -> bool:
    if isinstance(payment, Transfer):
        source = state.get(Account, payment.source)
        if source is None or source.balance < payment.amount:
            return False
        source.balance -= payment.amount

    target = state.get(Account, payment.target) or state.add(Account(payment.target, 0))
    target.balance += payment.amount
    return True


@app.post("/deposits")
async def post_deposit(payment: Deposit) -> object:
    return await ledger.submit(DEPOSITS, payment, id=payment.id)


@app.post("/transfers")
async def post_transfer(payment: Transfer) -> object:
    return await ledger.submit(TRANSFERS, payment, id=payment.id)


@app.get("/payments/{key}")
async def get_payment(key: Name) -> object:
    return await ledger.get(Outcome, key) or JSONResponse({"detail": "Not Found"}, 404)


@app.get("/accounts/{name}")
async def get_account(name: Name) -> object:
    return await ledger.get(Account, name) or JSONResponse({"detail": "Not Found"}, 404)


@app.get("/ready")
async def get_readiness() -> JSONResponse:
    return JSONResponse({"ready": ledger.ready}, 200 if ledger.ready else 503)


@app.exception_handler(to.Error)
async def report(_request: Request, error: to.Error) -> JSONResponse:
    if isinstance(error, to.EventRejected):
        return JSONResponse({"detail": error.reason}, 409)
    return JSONResponse({"detail": "Temporarily unavailable. Repeat the request, with the same payment id."}, 503)


if __name__ == "__main__":
    ledger.run()
