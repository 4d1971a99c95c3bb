"""Stock reservations that never promise an item twice, as a plain worker: python reservations.py

Any producer publishes the events, as JSON:

    deliveries      {"sku": "lamp", "quantity": 5}
    holds           {"order": "o1", "sku": "lamp", "quantity": 2}
    confirmations   {"order": "o1"}
    releases        {"order": "o1"}
    delistings      {"sku": "lamp"}
"""

from datetime import datetime, timedelta
from os import environ
from typing import Annotated

from pydantic import BaseModel, Field
from sqlalchemy import BigInteger, DateTime, ForeignKey, Index, String, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

import totalorder as to

HOLD_TIME = timedelta(minutes=15)
Name = Annotated[str, Field(pattern=r"^[\w-]+$", max_length=64)]


class Item(BaseModel):
    sku: Name


class Items(Item):
    quantity: int = Field(gt=0, lt=10**6)


class Order(BaseModel):
    order: Name


class OrderedItems(Order, Items):
    pass


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Product(Base):
    __tablename__ = "products"
    sku: Mapped[str] = mapped_column(String(64), primary_key=True)
    stock: Mapped[int] = mapped_column(BigInteger)  # includes the held items


class Hold(Base):
    __tablename__ = "holds"
    __table_args__ = (Index("holds_by_expiry", "sku", "expires_at"),)
    order: Mapped[str] = mapped_column(String(64), primary_key=True)
    sku: Mapped[str] = mapped_column(ForeignKey(Product.sku))
    quantity: Mapped[int]
    expires_at: Mapped[datetime] = mapped_column(DateTime(timezone=True))


class OutOfStock(Exception):
    pass


class NotHeld(Exception):
    pass


stock = to.Service(
    "stock",
    models=Base,
    create_tables=True,
    database=environ.get("DATABASE_URL", "sqlite:///stock.db"),
    replica=environ.get("REPLICA"),  # each database needs its own name
    domain=environ.get("DOMAIN", "warehouse"),
    bootstrap_servers=environ.get("KAFKA_SERVERS", "localhost:9092"),
)


def delete_expired_holds(sku: str, state: to.State) -> None:
    """Ignoring them would not do: a later event can have an earlier time, and would find them valid again."""
    for hold in state.query(select(Hold).where(Hold.sku == sku, Hold.expires_at <= state.time)):
        state.delete(hold)


@stock.on("deliveries")
def deliver(items: Items, state: to.State) -> None:
    product = state.get(Product, items.sku) or state.add(Product(items.sku, 0))
    product.stock += items.quantity


@stock.on("holds", rejects=OutOfStock)
def place(items: OrderedItems, state: to.State) -> datetime:
    """Return when the hold expires. The primary key rejects a second hold for an order."""
    delete_expired_holds(items.sku, state)

    product = state.get(Product, items.sku)
    [(held,)] = state.query(select(func.coalesce(func.sum(Hold.quantity), 0)).where(Hold.sku == items.sku))
    available = product.stock - held if product else 0
    if available < items.quantity:
        raise OutOfStock(f"Only {available} of {items.sku} are available")

    hold = state.add(Hold(items.order, items.sku, items.quantity, state.time + HOLD_TIME))
    return hold.expires_at


@stock.on("confirmations", rejects=NotHeld)
def confirm(order: Order, state: to.State) -> None:
    hold = state.get(Hold, order.order)
    if hold is None or hold.expires_at <= state.time:
        raise NotHeld(f"Nothing is held for {order.order}")

    product = state.get(Product, hold.sku)
    assert product is not None, "the foreign key keeps it"
    product.stock -= hold.quantity
    state.delete(hold)


@stock.on("releases")
def release(order: Order, state: to.State) -> None:
    if hold := state.get(Hold, order.order):
        state.delete(hold)


@stock.on("delistings")
def delist(item: Item, state: to.State) -> None:
    """The foreign key rejects this event while the product has a valid hold."""
    delete_expired_holds(item.sku, state)
    if product := state.get(Product, item.sku):
        state.delete(product)


if __name__ == "__main__":
    stock.run()
