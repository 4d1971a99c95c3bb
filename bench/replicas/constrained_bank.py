"""The constrained bank on `Service`, and as an ORM consumer. Run it under uvicorn, or with `python -m`."""

from os import environ

from fastapi import FastAPI
from fastapi.responses import JSONResponse

import totalorder as to
from totalorder.bench.replicas.constrained_models import PARSERS, Base, Deposit, Transfer, pay
from totalorder.bench.replicas.variants import Program
from totalorder.bench.replicas.workers import consume, new_service, topic

TRANSFERS = topic("transfers")
ledger = new_service(Base)
app = FastAPI(lifespan=ledger.lifespan)


@ledger.on(topic("deposits"))
def deposit(payment: Deposit, state: to.State) -> dict[str, str]:
    return pay(payment, state, state.query)


@ledger.on(TRANSFERS)
def transfer(payment: Transfer, state: to.State) -> dict[str, str]:
    return pay(payment, state, state.query)


@app.post("/transfers")
async def post_transfer(payment: Transfer) -> object:
    return await ledger.submit(TRANSFERS, payment, id=payment.id)


@app.get("/ready")
async def get_readiness() -> JSONResponse:
    return JSONResponse({"ready": ledger.ready}, 200 if ledger.ready else 503)


if __name__ == "__main__":
    if environ["PROGRAM"] == Program.ORM_CONSUMER:
        consume(Base, PARSERS, lambda payment, session: pay(payment, session, lambda it: list(session.execute(it))))
    ledger.run()
