"""The work of an event: a transfer with two UPDATEs among 10,000 accounts. The event's number determines it."""

from collections.abc import Iterable, Sequence

ACCOUNTS = 10_000
UPDATE = "UPDATE accounts SET balance = balance + :amount, last_event = :number WHERE id = :id"
"""The balances show an event that is missing or repeated, and `last_event` shows one that is out of order."""
SAVE_OFFSET = "UPDATE offsets SET next_offset = :offset WHERE topic = :topic"
Account = tuple[int, int, int]
"""The id, the balance and the number of the last event, or -1."""


def updates(number: int) -> tuple[dict[str, int], dict[str, int]]:
    """Returns the parameters of an event's two UPDATEs."""
    mixed = (number + 1) * 0x9E3779B97F4A7C15 % 2**64
    mixed = (mixed ^ mixed >> 32) * 0x9E3779B97F4A7C15 % 2**64
    source, target, amount = (mixed >> 16) % ACCOUNTS, (mixed >> 40) % ACCOUNTS, 1 + number % 97
    return {"id": source, "amount": -amount, "number": number}, {"id": target, "amount": amount, "number": number}


def replay(numbers: Iterable[int]) -> list[Account]:
    """Returns the accounts after these events, one at a time."""
    accounts = [(account, 0, -1) for account in range(ACCOUNTS)]
    for number in numbers:
        for update in updates(number):
            account, balance, _ = accounts[update["id"]]
            accounts[account] = (account, balance + update["amount"], number)
    return accounts


def leading_to(accounts: Sequence[Account], order: Sequence[int]) -> list[int]:
    """Returns the events of `order` that do not come after the last event of one of their accounts."""
    pending = {account for account, _, last in accounts if last >= 0}
    found = []
    for number in order:
        if not pending:
            break
        if own := pending.intersection(update["id"] for update in updates(number)):
            found.append(number)
            pending -= {account for account in own if accounts[account][2] == number}
    return found
