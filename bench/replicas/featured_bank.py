"""The bank of bank.py as a plain worker, with the feature that FEATURE names."""

from datetime import timedelta
from os import environ

import totalorder as to
from totalorder.bench.replicas.bank import DEPOSITS, TRANSFERS, pay
from totalorder.bench.replicas.models import Account, Base, Deposit, Transfer
from totalorder.bench.replicas.variants import Feature
from totalorder.bench.replicas.workers import new_service

FEATURE = Feature(environ["FEATURE"])
OUTPUT = f"{environ['SERVICE']}.paid"
_DAY = timedelta(days=1)

ledger = new_service(
    Base, outputs=[OUTPUT] if FEATURE is Feature.OUTPUTS else [], digests=FEATURE is not Feature.NO_DIGESTS
)


def pay_and_publish(payment: Deposit, state: to.State) -> dict[str, str]:
    result = pay(payment, state)
    state.publish(OUTPUT, result, key=payment.target)
    return result


def pay_and_remind(payment: Deposit, state: to.State) -> dict[str, str]:
    state.set_timer("reminder", payment.id, _DAY)
    return pay(payment, state)


def schedule(payment: Deposit, state: to.State) -> dict[str, str]:
    """Sets a timer for `amount` milliseconds after the event."""
    state.set_timer("reminder", payment.id, timedelta(milliseconds=payment.amount))
    return {}


handle = {Feature.OUTPUTS: pay_and_publish, Feature.NEW_TIMERS: pay_and_remind, Feature.DUE_TIMERS: schedule}.get(
    FEATURE, pay
)


@ledger.on(DEPOSITS)
def deposit(payment: Deposit, state: to.State) -> dict[str, str]:
    return handle(payment, state)


@ledger.on(TRANSFERS)
def transfer(payment: Transfer, state: to.State) -> dict[str, str]:
    return handle(payment, state)


@ledger.on_timer("reminder")
def remind(key: str, state: to.State) -> None:
    state.add(Account(key, 0))


if __name__ == "__main__":
    ledger.run()
