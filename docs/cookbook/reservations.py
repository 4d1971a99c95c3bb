"""Stock reservations that never promise an item twice, as a plain worker: python reservations.py

Any producer publishes the events, as JSON:

    deliveries      {"sku": "lamp", "quantity": 5}
    holds           {"order": "o1", "sku": "lamp", "quantity": 2}
    confirmations   {"order": "o1"}
    releases        {"order": "o1"}
    delistings      {"sku": "lamp"}

A hold expires after 15 minutes. A confirmation publishes an event to `shipments`. To try it:

    totalorder dev deliveries holds confirmations releases delistings shipments --domain warehouse
"""

from datetime import datetime, timedelta
from os import environ
from typing import Annotated

from pydantic import BaseModel, Field
from sqlalchemy import BigInteger, ForeignKey, String, func, select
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
    order: Mapped[str] = mapped_column(String(64), primary_key=True)
    sku: Mapped[str] = mapped_column(ForeignKey(Product.sku), index=True)
    quantity: Mapped[int]


class OutOfStock(Exception):
    pass


class NotHeld(Exception):
    pass


stock = to.Service(
    "stock",
    models=Base,
    create_tables=True,
    outputs=["shipments"],
    database=environ.get("DATABASE_URL", "sqlite:///stock.db"),
    replica=environ.get("REPLICA"),  # each database needs its own name
    domain=environ.get("DOMAIN", "warehouse"),
    bootstrap_servers=environ.get("KAFKA_SERVERS", "localhost:9092"),
)


@stock.on("deliveries")
def deliver(items: Items, state: to.State) -> None:
    product = state.get(Product, items.sku) or state.add(Product(items.sku, 0))
    product.stock += items.quantity


@stock.on("holds", rejects=OutOfStock)
def place(items: OrderedItems, state: to.State) -> datetime:
    """Return when the hold expires. The primary key rejects a second hold for an order."""
    product = state.get(Product, items.sku)
    [(held,)] = state.query(select(func.coalesce(func.sum(Hold.quantity), 0)).where(Hold.sku == items.sku))
    available = product.stock - held if product else 0
    if available < items.quantity:
        raise OutOfStock(f"Only {available} of {items.sku} are available")

    state.add(Hold(items.order, items.sku, items.quantity))
    state.set_timer("expiry", items.order, HOLD_TIME)
    return state.time + HOLD_TIME


@stock.on_timer("expiry")
def expire(order: str, state: to.State) -> None:
    state.delete(state.get(Hold, order))


@stock.on("confirmations", rejects=NotHeld)
def confirm(order: Order, state: to.State) -> None:
    hold = state.get(Hold, order.order)
    if hold is None:
        raise NotHeld(f"Nothing is held for {order.order}")

    product = state.get(Product, hold.sku)
    assert product is not None, "the foreign key keeps it"
    product.stock -= hold.quantity
    state.publish("shipments", {"order": hold.order, "sku": hold.sku, "quantity": hold.quantity}, key=hold.order)
    release(order, state)


@stock.on("releases")
def release(order: Order, state: to.State) -> None:
    if hold := state.get(Hold, order.order):
        state.delete(hold)
        state.cancel_timer("expiry", order.order)


@stock.on("delistings")
def delist(item: Item, state: to.State) -> None:
    """The foreign key rejects this event while the product has a hold."""
    if product := state.get(Product, item.sku):
        state.delete(product)


if __name__ == "__main__":
    stock.run()
