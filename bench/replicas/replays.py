"""What a trial must leave in its database. The first query's table gets a row for each event that counts."""

from collections import Counter
from collections.abc import Iterable
from functools import cache
from itertools import chain

from totalorder.bench.replicas.backlogs import OLD_AMOUNT, OLD_GROUP, Backlog, Tables
from totalorder.bench.replicas.market_backlog import MarketBacklog
from totalorder.bench.replicas.plan import Contender
from totalorder.bench.replicas.variants import LIMIT, Feature
from totalorder.bench.services.bank import Payment, replay

NEW_PAYMENTS = "payments WHERE id >= 'p'"
"""It omits the rows that a trial starts with."""
BALANCES = "SELECT name, balance FROM accounts"


@cache
def tables_after(contender: Contender) -> Tables:
    """Returns the rows after a backlog."""
    return tables_with(contender, [])


def tables_with(contender: Contender, posted: Iterable[Payment]) -> Tables:
    """Returns the rows after a backlog and further payments."""
    backlog = contender.backlog
    if isinstance(backlog, MarketBacklog):
        return backlog.replay()
    payments = chain(backlog.payments(), posted)
    if backlog.has_references:
        return _constrained(backlog, payments, has_limit=contender.feature is Feature.LIMIT)
    balances, statuses = replay(payments)
    return {f"SELECT id, status FROM {NEW_PAYMENTS}": set(statuses.items()), BALANCES: set(balances.items())}  # noqa: S608


def _constrained(backlog: Backlog, payments: Iterable[Payment], *, has_limit: bool) -> Tables:
    balances: Counter[str] = Counter()
    received: Counter[str] = Counter()
    limit = LIMIT - OLD_AMOUNT * OLD_GROUP * bool(backlog.old_rows)
    rows = {}
    references = set()
    for payment in payments:
        source, target, amount = payment.get("source"), payment["target"], payment["amount"]
        if payment["id"] in rows or payment["reference"] in references:
            continue
        is_covered = source is None or balances[source] >= amount
        is_accepted = is_covered and not (has_limit and received[target] + amount > limit)
        if is_accepted:
            received[target] += amount
            balances[target] += amount
            if source is not None:
                balances[source] -= amount
        references.add(payment["reference"])
        rows[payment["id"]] = "accepted" if is_accepted else "rejected", payment["reference"], source, target, amount

    query = f"SELECT id, status, reference, source, target, amount FROM {NEW_PAYMENTS}"  # noqa: S608
    return {
        query: {(key, *row) for key, row in rows.items()},
        f"{BALANCES} WHERE balance > 0": set((+balances).items()),
    }
