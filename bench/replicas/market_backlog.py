"""The events of the marketplace, and their replay in plain Python."""

import json
import random
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.load import fast_producer, flush
from totalorder.bench.replicas.backlogs import FLUSH_S, Tables

MAX_OPEN, MAX_LOTS = 3, 5
"""The open orders of one customer, and the lots of one order."""
_KINDS = {"purchase": 50, "paid": 32, "cancelled": 10, "restock": 8}


@dataclass(frozen=True, kw_only=True)
class MarketBacklog:
    """One topic. A twentieth of its events sign customers up, and as many stock the products."""

    prefix: str
    events: int

    @property
    def topics(self) -> tuple[str]:
        """See Backlog."""
        return (f"{self.prefix}events",)

    def payloads(self) -> Iterator[dict[str, Any]]:
        """Yields the same events on every call."""
        rng = random.Random(1)
        customers, products = self.events // 20, self.events // 80
        for customer in range(1, customers + 1):
            yield {"kind": "signup", "customer": customer, "email": f"customer{customer}@example.com"}

        unsettled: list[str] = []
        for number in range(customers, self.events):
            [kind] = rng.choices(list(_KINDS), list(_KINDS.values()))
            product = rng.randint(1, products)
            if kind == "restock" or number < 2 * customers:
                lot = {"price": rng.randint(10, 30), "quantity": rng.randint(5, 40)}
                yield {"kind": "restock", "product": product, **lot}
            elif kind == "purchase" or not unsettled:
                unsettled.append(f"order{number}")
                buyer = {"reference": unsettled[-1], "customer": rng.randint(1, customers)}
                wanted = {"product": product, "quantity": rng.randint(1, 8), "max_price": rng.randint(15, 35)}
                yield {"kind": "purchase", **buyer, **wanted}
            else:
                yield {"kind": kind, "reference": unsettled.pop(rng.randrange(len(unsettled)))}

    def publish(self, deployment: Deployment) -> None:
        """See Backlog."""
        producer = fast_producer(deployment.servers, **{"enable.idempotence": True})
        for payload in self.payloads():
            producer.produce(self.topics[0], json.dumps(payload).encode())
        flush(producer, FLUSH_S)
        deployment.wait_until_stamped()

    def replay(self) -> Tables:
        """Returns the rows of each table after the events. `entries` is the first."""
        market = _Market()
        for event in self.payloads():
            getattr(market, "settle" if event["kind"] in ("paid", "cancelled") else event["kind"])(**event)

        numbered: dict[str, list[Any]] = {
            "SELECT id, order_id, kind FROM entries": market.entries,
            "SELECT id, email, spent FROM customers": market.customers,
            "SELECT id, product_id, price, quantity FROM lots": market.lots,
            "SELECT id, reference, customer_id, status, total FROM orders": market.orders,
            "SELECT id, order_id, lot_id, quantity FROM lines": market.lines,
        }
        tables = {sql: {(number, *row) for number, row in enumerate(rows, 1)} for sql, rows in numbered.items()}
        return tables | {"SELECT id FROM products": {(product,) for product, _, _ in market.lots}}


class _Market:
    """Each table is a list of rows, whose ids are their places from 1."""

    def __init__(self) -> None:
        self.customers: list[list[Any]] = []
        self.lots: list[list[int]] = []
        self.orders: list[list[Any]] = []
        self.lines: list[tuple[int, int, int]] = []
        self.entries: list[tuple[int, str]] = []
        self._lots_of: defaultdict[int, list[int]] = defaultdict(list)
        self._open: dict[str, tuple[int, dict[int, int]]] = {}
        self._open_counts: Counter[int] = Counter()

    def signup(self, email: str, **_: Any) -> None:
        self.customers.append([email, 0])

    def restock(self, product: int, price: int, quantity: int, **_: Any) -> None:
        self.lots.append([product, price, quantity])
        self._lots_of[product].append(len(self.lots) - 1)

    def purchase(self, reference: str, customer: int, product: int, quantity: int, max_price: int, **_: Any) -> None:
        offered = [lot for lot in self._lots_of[product] if self.lots[lot][2] and self.lots[lot][1] <= max_price]
        units = [lot for lot in offered[:MAX_LOTS] for _ in range(self.lots[lot][2])][:quantity]
        if self._open_counts[customer] >= MAX_OPEN or len(units) < quantity:
            return

        self.orders.append([reference, customer, "open", sum(self.lots[lot][1] for lot in units)])
        for lot, taken in Counter(units).items():
            self.lots[lot][2] -= taken
            self.lines.append((len(self.orders), lot + 1, taken))
        self.entries.append((len(self.orders), "open"))
        self._open[reference] = len(self.orders), Counter(units)
        self._open_counts[customer] += 1

    def settle(self, kind: str, reference: str) -> None:
        if reference not in self._open:
            return
        number, taken = self._open.pop(reference)
        order = self.orders[number - 1]
        order[2] = kind
        self._open_counts[order[1]] -= 1
        self.entries.append((number, kind))
        if kind == "paid":
            self.customers[order[1] - 1][1] += order[3]
        else:
            for lot, quantity in taken.items():
                self.lots[lot][2] += quantity
