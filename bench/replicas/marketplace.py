"""A marketplace: on `Service` with a State, and with relationships on a Session, which the ORM consumer runs too."""

from collections.abc import Callable
from datetime import timedelta
from os import environ
from typing import Annotated, Any, Literal

from pydantic import BaseModel, Field, TypeAdapter
from sqlalchemy import CheckConstraint, ForeignKey, Select, String, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

import totalorder as to
from totalorder.bench.replicas.market_backlog import MAX_LOTS, MAX_OPEN
from totalorder.bench.replicas.variants import Program
from totalorder.bench.replicas.workers import consume, new_service, topic

_PAID = f"{environ['SERVICE']}.paid"
_DAY = timedelta(days=1)


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"
    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str] = mapped_column(String(100), unique=True)
    spent: Mapped[int] = mapped_column(default=0)


class Product(Base):
    __tablename__ = "products"
    id: Mapped[int] = mapped_column(primary_key=True)


class Lot(Base):
    __tablename__ = "lots"
    id: Mapped[int] = mapped_column(primary_key=True)
    product_id: Mapped[int] = mapped_column(ForeignKey(Product.id), index=True)
    price: Mapped[int]
    quantity: Mapped[int] = mapped_column(CheckConstraint("quantity >= 0"))
    product: Mapped[Product] = relationship()


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    reference: Mapped[str] = mapped_column(String(40), unique=True)
    customer_id: Mapped[int] = mapped_column(ForeignKey(Customer.id), index=True)
    status: Mapped[str] = mapped_column(String(10))
    total: Mapped[int]
    customer: Mapped[Customer] = relationship()
    lines: Mapped[list["Line"]] = relationship()


class Line(Base):
    __tablename__ = "lines"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int] = mapped_column(ForeignKey(Order.id), index=True)
    lot_id: Mapped[int] = mapped_column(ForeignKey(Lot.id))
    quantity: Mapped[int]
    lot: Mapped[Lot] = relationship()


class Entry(Base):
    __tablename__ = "entries"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int] = mapped_column(ForeignKey(Order.id))
    kind: Mapped[str] = mapped_column(String(10))
    order: Mapped[Order] = relationship()


class Signup(BaseModel):
    kind: Literal["signup"]
    customer: int
    email: str


class Restock(BaseModel):
    kind: Literal["restock"]
    product: int
    price: int
    quantity: int


class Purchase(BaseModel):
    kind: Literal["purchase"]
    reference: str
    customer: int
    product: int
    quantity: int
    max_price: int


class Settlement(BaseModel):
    kind: Literal["paid", "cancelled"]
    reference: str


def sign_up(signup: Signup, store: Any) -> None:
    store.add(Customer(id=signup.customer, email=signup.email))


def restock(lot: Restock, store: Any) -> None:
    if store.get(Product, lot.product) is None:
        store.add(Product(id=lot.product))
    store.add(Lot(product_id=lot.product, price=lot.price, quantity=lot.quantity))


def _open_orders(purchase: Purchase) -> Select[Any]:
    return select(func.count()).where(Order.customer_id == purchase.customer, Order.status == "open")


def _oldest_lots(purchase: Purchase) -> Select[Any]:
    offered = Lot.product_id == purchase.product, Lot.quantity > 0, Lot.price <= purchase.max_price
    return select(Lot).where(*offered).order_by(Lot.id).limit(MAX_LOTS)


def _open_order(settlement: Settlement) -> Select[Any]:
    return select(Order).where(Order.reference == settlement.reference, Order.status == "open")


def _take(lots: list[Lot], wanted: int) -> dict[Lot, int]:
    """Takes the quantity from the first lots, or nothing if they have too little."""
    taken = {}
    for lot in lots if sum(lot.quantity for lot in lots) >= wanted else ():
        if wanted:
            taken[lot] = min(wanted, lot.quantity)
            lot.quantity -= taken[lot]
            wanted -= taken[lot]
    return taken


def _new_order(purchase: Purchase, taken: dict[Lot, int]) -> Order:
    total = sum(lot.price * quantity for lot, quantity in taken.items())
    return Order(reference=purchase.reference, customer_id=purchase.customer, status="open", total=total)


def _announce(order: Order, state: to.State) -> None:
    if order.status == "open":
        state.set_timer("expiry", order.reference, _DAY)
        return
    state.cancel_timer("expiry", order.reference)
    if order.status == "paid":
        state.publish(_PAID, {"reference": order.reference, "total": order.total}, key=order.reference)


# --- with a State -----------------------------------------------------------------------------------------------------


def buy(purchase: Purchase, state: to.State) -> int | None:
    [(count,)] = state.query(_open_orders(purchase))
    if count >= MAX_OPEN or not (taken := _take(state.query(_oldest_lots(purchase)), purchase.quantity)):
        return None

    order = state.add(_new_order(purchase, taken))
    for lot, quantity in taken.items():
        state.add(Line(order_id=order.id, lot_id=lot.id, quantity=quantity))
    state.add(Entry(order_id=order.id, kind="open"))
    _announce(order, state)
    return order.id


def settle(settlement: Settlement, state: to.State) -> None:
    for order in state.query(_open_order(settlement)):
        order.status = settlement.kind
        if settlement.kind == "paid":
            customer: Any = state.get(Customer, order.customer_id)
            customer.spent += order.total
        else:
            for line in state.query(select(Line).where(Line.order_id == order.id)):
                lot: Any = state.get(Lot, line.lot_id)
                lot.quantity += line.quantity
        state.add(Entry(order_id=order.id, kind=settlement.kind))
        _announce(order, state)


# --- with a Session ---------------------------------------------------------------------------------------------------


def buy_in(purchase: Purchase, session: Session) -> Order | None:
    if session.execute(_open_orders(purchase)).scalar_one() >= MAX_OPEN:
        return None
    if not (taken := _take(list(session.scalars(_oldest_lots(purchase))), purchase.quantity)):
        return None

    order = _new_order(purchase, taken)
    order.lines = [Line(lot=lot, quantity=quantity) for lot, quantity in taken.items()]
    session.add(Entry(order=order, kind="open"))
    return order


def settle_in(settlement: Settlement, session: Session) -> Order | None:
    order: Order | None = session.scalar(_open_order(settlement))
    if order is not None:
        order.status = settlement.kind
        if settlement.kind == "paid":
            order.customer.spent += order.total
        else:
            for line in order.lines:
                line.lot.quantity += line.quantity
        session.add(Entry(order=order, kind=settlement.kind))
    return order


Event = Annotated[Signup | Restock | Purchase | Settlement, Field(discriminator="kind")]
_IN_SESSION: dict[type, Callable[[Any, Session], Order | None]] = {
    Signup: sign_up,
    Restock: restock,
    Purchase: buy_in,
    Settlement: settle_in,
}


def apply_in_session(event: Event, session: Session) -> None:
    if (order := _IN_SESSION[type(event)](event, session)) is not None:
        _announce(order, to.State.of(session))


def new_market() -> to.Service:
    market = new_service(Base, outputs=[_PAID])
    on_state: list[Any] = [sign_up, restock, buy, settle]
    for handler in [apply_in_session] if environ["PROGRAM"] == Program.RELATED else on_state:
        market.on(topic("events"))(handler)

    @market.on_timer("expiry")
    def expire(reference: str, state: to.State) -> None:
        settle(Settlement(kind="cancelled", reference=reference), state)

    return market


if __name__ == "__main__":
    if environ["PROGRAM"] == Program.ORM_CONSUMER:  # It has no timers and no outputs.
        parsers = {"events": TypeAdapter(Event).validate_json}
        consume(Base, parsers, lambda event, session: _IN_SESSION[type(event)](event, session))
    new_market().run()
