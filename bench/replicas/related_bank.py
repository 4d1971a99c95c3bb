"""A bank whose rules use relationships, on `Service` and as a plain consumer. The environment has its settings."""

from datetime import UTC, datetime
from os import environ

from sqlalchemy import BigInteger, ForeignKey, String
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, WriteOnlyMapped, mapped_column, relationship

from totalorder.bench.replicas.models import Deposit, Transfer
from totalorder.bench.replicas.plain_consumer import PARSERS
from totalorder.bench.replicas.variants import Program
from totalorder.bench.replicas.workers import consume, new_service, topic


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"
    id: Mapped[int] = mapped_column(primary_key=True)
    spent: Mapped[int] = mapped_column(BigInteger, default=0)


class Account(Base):
    __tablename__ = "accounts"
    name: Mapped[str] = mapped_column(String(64), primary_key=True)
    balance: Mapped[int] = mapped_column(BigInteger)
    customer_id: Mapped[int] = mapped_column(ForeignKey(Customer.id))
    customer: Mapped[Customer] = relationship()
    holds: Mapped[list["Hold"]] = relationship()
    payments: WriteOnlyMapped["Outcome"] = relationship()


class Hold(Base):
    __tablename__ = "holds"
    id: Mapped[int] = mapped_column(primary_key=True)
    account_name: Mapped[str] = mapped_column(ForeignKey(Account.name), index=True)
    amount: Mapped[int]


class Outcome(Base):
    __tablename__ = "payments"
    id: Mapped[str] = mapped_column(String(64), primary_key=True)
    status: Mapped[str] = mapped_column(String(8))
    target_name: Mapped[str] = mapped_column(ForeignKey(Account.name))
    created_at: Mapped[datetime] = mapped_column(default=lambda: datetime.now(UTC))


def deposit(payment: Deposit, session: Session) -> None:
    if session.get(Outcome, payment.id) is not None:
        return
    target = session.get(Account, payment.target)
    if target is None:
        target = Account(name=payment.target, balance=0, customer=Customer(), holds=[Hold(amount=1), Hold(amount=2)])
        session.add(target)

    is_accepted = not isinstance(payment, Transfer) or withdraw(payment, session)
    if is_accepted:
        target.balance += payment.amount
    target.payments.add(Outcome(id=payment.id, status="accepted" if is_accepted else "rejected"))


def transfer(payment: Transfer, session: Session) -> None:
    deposit(payment, session)


def withdraw(payment: Transfer, session: Session) -> bool:
    source = session.get(Account, payment.source)
    if source is None or source.balance - sum(hold.amount for hold in source.holds) < payment.amount:
        return False
    source.customer.spent += payment.amount
    source.balance -= payment.amount
    return True


if __name__ == "__main__":
    if environ["PROGRAM"] == Program.ORM_CONSUMER:
        consume(Base, PARSERS, deposit)
    ledger = new_service(Base)
    ledger.on(topic("deposits"))(deposit)
    ledger.on(topic("transfers"))(transfer)
    ledger.run()
