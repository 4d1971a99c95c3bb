"""The payments of a backlog: one deposit for each account, and then transfers between random accounts."""

import json
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.load import fast_producer, flush
from totalorder.bench.replicas.variants import FUNDS
from totalorder.bench.services.bank import Payment

_OVERDRAFT = 10**9 - 1
_SPECIAL_EVERY = 100
"""Of this many transfers, one is an overdraft and one repeats an earlier id."""
OLD_GROUP, OLD_AMOUNT = 10, 50
"""How many of the `old_rows` each account has received, and their amount."""
_FLUSH_EVERY, FLUSH_S = 100_000, 300.0
Tables = dict[str, set[tuple[Any, ...]]]
"""The rows of some queries."""


@dataclass(frozen=True, kw_only=True)
class Backlog:
    """The contents of two topics, which have one partition each.

    Attributes:
        prefix: The start of both topics' names.
        accounts: The number of accounts.
        events: The number of deposits and transfers together.
        has_references: Whether it is for the constrained bank, whose payments have a unique reference.
        has_violations: Whether one transfer in a hundred repeats an earlier reference under a new id.
        old_rows: The payments that the database has at the start.
    """

    prefix: str
    accounts: int
    events: int
    has_references: bool = False
    has_violations: bool = False
    old_rows: int = 0

    @property
    def topics(self) -> tuple[str, str]:
        """The topics of the deposits and of the transfers."""
        return f"{self.prefix}deposits", f"{self.prefix}transfers"

    def payments(self) -> Iterator[Payment]:
        """Yields the same payments on every call, in their total order."""
        rng = random.Random(2)
        for number, payment in enumerate(self._payments()):
            is_repeat = self.has_violations and "source" in payment and number % _SPECIAL_EVERY == _SPECIAL_EVERY // 4
            reference = f"reference{rng.randrange(number) if is_repeat else number:08}"
            yield payment | {"reference": reference} if self.has_references else payment

    def _payments(self) -> Iterator[Payment]:
        for number in range(self.accounts):
            yield {"id": _id_of(number), "target": f"account{number}", "amount": FUNDS}

        rng = random.Random(1)
        for number in range(self.accounts, self.events):
            pair = [rng.randrange(self.accounts), rng.randrange(self.accounts)]
            place = (self.events - number) % _SPECIAL_EVERY
            yield {
                "id": _id_of(rng.randrange(number) if place == 0 else number),
                "source": f"account{pair[0]}",
                "target": f"account{pair[1]}",
                "amount": _OVERDRAFT if place == _SPECIAL_EVERY // 2 else rng.randint(1, 100),
            }

    def publish(self, deployment: Deployment) -> None:
        """Publishes the payments, and waits until they are stamped."""
        producer = fast_producer(deployment.servers, **{"enable.idempotence": True})
        deposits, transfers = self.topics
        for count, payment in enumerate(self.payments(), 1):
            topic = transfers if "source" in payment else deposits
            producer.produce(topic, json.dumps(payment).encode(), key=payment["target"])
            if count in (self.accounts, self.events):  # The first wait orders all deposits before all transfers.
                flush(producer, FLUSH_S)
                deployment.wait_until_stamped()
            elif count % _FLUSH_EVERY == 0:
                flush(producer, FLUSH_S)


def _id_of(number: int) -> str:
    return f"payment{number:08}"
