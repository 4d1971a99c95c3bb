"""A bank on `Service`, with the tables and rules of bench/services/handler_bank.py.

Run it under uvicorn, or with `python -m` as a plain worker. The settings come from the environment.
"""

from os import environ

from fastapi import FastAPI
from fastapi.responses import JSONResponse

import totalorder as to
from totalorder.bench.replicas.models import Account, Base, Deposit, Outcome, Transfer
from totalorder.bench.replicas.workers import new_service, topic

DEPOSITS, TRANSFERS = topic("deposits"), topic("transfers")
ledger = new_service(Base, code_version=environ["RELEASE"])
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


@app.post("/transfers")
async def post_transfer(payment: Transfer) -> object:
    return await ledger.submit(TRANSFERS, payment, id=payment.id)


@app.get("/ready")
async def get_readiness() -> JSONResponse:
    return JSONResponse({"ready": ledger.ready}, 200 if ledger.ready else 503)


if __name__ == "__main__":
    ledger.run()
