"""The payments of a backlog: one deposit for each account, and then transfers between random accounts."""

import json
import random
from collections.abc import Iterator
from dataclasses import dataclass

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.load import fast_producer, flush
from totalorder.bench.services.bank import Payment

FUNDS = 10**8
"""An account's first deposit. No run spends it, so the order of concurrent transfers cannot change their results."""
_OVERDRAFT = 10**9 - 1
_SPECIAL_EVERY = 100
"""Of this many transfers, one is an overdraft and one repeats an earlier id."""
_FLUSH_EVERY, _FLUSH_S = 100_000, 300.0


@dataclass(frozen=True, kw_only=True)
class Backlog:
    """The contents of two topics, which have one partition each.

    Attributes:
        prefix: The start of both topics' names.
        accounts: The number of accounts.
        events: The number of deposits and transfers together.
        is_hot: Whether the first account is the source or the target of every transfer.
        has_transfers: If not, the payments after the first deposits are deposits too.
    """

    prefix: str
    accounts: int
    events: int
    is_hot: bool = False
    has_transfers: bool = True

    @property
    def topics(self) -> tuple[str, str]:
        """The topics of the deposits and of the transfers."""
        return f"{self.prefix}deposits", f"{self.prefix}transfers"

    @property
    def last_id(self) -> str:
        """The id of the last payment. It repeats no other."""
        return _id_of(self.events - 1)

    def payments(self) -> Iterator[Payment]:
        """Yields the same payments on every call, in their total order."""
        for number in range(self.accounts):
            yield {"id": _id_of(number), "target": f"account{number}", "amount": FUNDS}

        rng = random.Random(1)
        for number in range(self.accounts, self.events):
            pair = [rng.randrange(self.accounts), rng.randrange(self.accounts)]
            if self.is_hot:
                pair[number % 2] = 0
            place = (self.events - number) % _SPECIAL_EVERY
            if not self.has_transfers:
                yield {"id": _id_of(number), "target": f"account{pair[1]}", "amount": rng.randint(1, 100)}
                continue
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
                flush(producer, _FLUSH_S)
                deployment.wait_until_stamped()
            elif count % _FLUSH_EVERY == 0:
                flush(producer, _FLUSH_S)


def _id_of(number: int) -> str:
    return f"payment{number:08}"
