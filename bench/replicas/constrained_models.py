"""The tables and rules of the constrained bank. FEATURE in the environment chooses a variant."""

from collections.abc import Callable
from os import environ
from typing import Any

from sqlalchemy import BigInteger, CheckConstraint, ForeignKey, String, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from totalorder.bench.replicas import models
from totalorder.bench.replicas.variants import LIMIT, Feature

_FEATURE = environ.get("FEATURE")
_VARIANTS: dict[str | None, dict[str, Any]] = {
    Feature.CASCADES: {"ondelete": "CASCADE"},
    Feature.DEFERRED: {"deferrable": True, "initially": "DEFERRED"},
}
_KEY = _VARIANTS.get(_FEATURE, {})
_HAS_LIMIT = _FEATURE == Feature.LIMIT


class Deposit(models.Deposit):
    reference: models.Name


class Transfer(Deposit):
    source: models.Name


PARSERS = {"deposits": Deposit.model_validate_json, "transfers": Transfer.model_validate_json}


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    name: Mapped[str] = mapped_column(String(64), primary_key=True)
    balance: Mapped[int] = mapped_column(BigInteger, CheckConstraint("balance >= 0"))


class Outcome(Base):
    __tablename__ = "payments"
    id: Mapped[str] = mapped_column(String(64), primary_key=True)
    status: Mapped[str] = mapped_column(String(8))
    reference: Mapped[str] = mapped_column(String(64), unique=True)
    source: Mapped[str | None] = mapped_column(ForeignKey(Account.name, **_KEY))
    target: Mapped[str] = mapped_column(ForeignKey(Account.name, **_KEY), index=True)
    amount: Mapped[int] = mapped_column(BigInteger)
    account: Mapped[Account] = relationship(foreign_keys=target)  # It makes the ORM insert a new account first.


def pay(payment: Deposit, store: Any, query: Callable[[Any], list[Any]]) -> dict[str, str]:
    """`store` is a State or a Session. Only the unique index checks the reference."""
    outcome = store.get(Outcome, payment.id)
    if outcome is not None:
        return {"id": payment.id, "status": outcome.status}

    target = store.get(Account, payment.target)
    if target is None:
        target = Account(name=payment.target, balance=0)
        store.add(target)
    name = getattr(payment, "source", None)
    source = name and store.get(Account, name)

    is_accepted = name is None or (source is not None and source.balance >= payment.amount)
    if _HAS_LIMIT:
        earlier = Outcome.target == payment.target, Outcome.status == "accepted"
        [(received,)] = query(select(func.coalesce(func.sum(Outcome.amount), 0)).where(*earlier))
        is_accepted = is_accepted and received + payment.amount <= LIMIT
    if is_accepted:
        target.balance += payment.amount
        if source is not None:
            source.balance -= payment.amount

    status = "accepted" if is_accepted else "rejected"
    store.add(
        Outcome(
            id=payment.id,
            status=status,
            reference=payment.reference,
            source=source and name,
            target=payment.target,
            amount=payment.amount,
        )
    )
    return {"id": payment.id, "status": status}
