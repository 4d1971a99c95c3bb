"""The payloads of all banks, and the tables of bank.py. They are those of bench/services/handler_bank.py."""

from typing import Annotated

from pydantic import BaseModel, Field
from sqlalchemy import BigInteger, String
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

Name = Annotated[str, Field(pattern=r"^[\w-]+$", max_length=64)]


class Deposit(BaseModel):
    id: Name
    target: Name
    amount: int = Field(gt=0, lt=10**9)


class Transfer(Deposit):
    source: Name


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    name: Mapped[str] = mapped_column(String(64), primary_key=True)
    balance: Mapped[int] = mapped_column(BigInteger)


class Outcome(Base):
    __tablename__ = "payments"
    id: Mapped[str] = mapped_column(String(64), primary_key=True)
    status: Mapped[str] = mapped_column(String(8))
