"""Counts the event pairs on which two delivery orders disagree, and checks that a delivery is complete.

Events are numbers (see journal.py), and a delivery order is an array of them. This module does no I/O.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from itertools import combinations

import numpy as np
import numpy.typing as npt

Ints = npt.NDArray[np.int64]


@dataclass(frozen=True, kw_only=True)
class Agreement:
    """The result of comparing one pair of subscribers, or the sum over `subscriber_pairs` pairs.

    The `events` common events form `event_pairs` pairs, and the two orders differ on `disagreements` of those.
    """

    subscriber_pairs: int
    events: int
    event_pairs: int
    disagreements: int


@dataclass(frozen=True, kw_only=True)
class Account:
    """Counts how a subscriber's deliveries differ from delivering each expected event once."""

    expected: int
    delivered: int
    missing: int
    repeated: int
    """Duplicate deliveries that were not flagged as redeliveries."""
    again: int
    """Duplicate deliveries that were flagged, because the process was killed before it acknowledged them."""
    foreign: int
    """Unexpected deliveries: events that were never published, or that belong to other topics."""

    @property
    def exact(self) -> bool:
        """Whether every expected event was delivered once, and nothing else."""
        return not (self.missing or self.repeated or self.foreign)


def inversions(order: Ints) -> int:
    """Counts the pairs i < j with order[i] > order[j], for distinct numbers, in O(n log n).

    It works bit by bit from the highest. Two numbers are inverted if, at the highest bit in which they differ, the
    first has a one and the second a zero. Elements that agree in all higher bits are grouped in their original order,
    so at each bit it suffices to count the ones before each zero within its group.
    """
    count = len(order)
    values = np.empty(count, dtype=np.int64)
    values[np.argsort(order, kind="stable")] = np.arange(count)
    total = 0
    for bit in range(max(count - 1, 0).bit_length() - 1, -1, -1):
        prefix = values >> bit
        ones = prefix & 1
        ones_before = np.cumsum(ones) - ones
        group = prefix >> 1
        group_start = np.searchsorted(group, group)
        total += int((ones_before - ones_before[group_start])[ones == 0].sum())
        values = values[np.argsort(prefix, kind="stable")]
    return total


def agreement(first: Ints, second: Ints) -> Agreement:
    """Compares two delivery orders on their common events. Only an event's first delivery counts."""
    first, second = _first_deliveries(first), _first_deliveries(second)
    _, in_first, in_second = np.intersect1d(first, second, assume_unique=True, return_indices=True)
    count = len(in_first)
    return Agreement(
        subscriber_pairs=1,
        events=count,
        event_pairs=count * (count - 1) // 2,
        disagreements=inversions(in_second[np.argsort(in_first)]),
    )


def all_agreements(orders: Mapping[str, Ints]) -> dict[tuple[str, str], Agreement]:
    """Compares every pair of subscribers."""
    return {(a, b): agreement(orders[a], orders[b]) for a, b in combinations(orders, 2)}


def total(parts: Sequence[Agreement]) -> Agreement:
    """Returns the sum of the comparisons."""
    return Agreement(**{field.name: sum(getattr(part, field.name) for part in parts) for field in fields(Agreement)})


def account(expected: Ints, delivered: Ints, again: npt.NDArray[np.bool_] | None = None) -> Account:
    """Compares the delivered events with the expected ones, which must be distinct.

    `again` marks deliveries that were flagged as possible duplicates.
    """
    once, first = np.unique(delivered, return_index=True)
    repeated = np.ones(len(delivered), dtype=np.bool_)
    repeated[first] = False
    flagged = np.zeros(len(delivered), dtype=np.bool_) if again is None else again
    return Account(
        expected=len(expected),
        delivered=len(delivered),
        missing=len(np.setdiff1d(expected, once, assume_unique=True)),
        repeated=int((repeated & ~flagged).sum()),
        again=int((repeated & flagged).sum()),
        foreign=len(np.setdiff1d(once, expected, assume_unique=True)),
    )


def _first_deliveries(order: Ints) -> Ints:
    _, index = np.unique(order, return_index=True)
    return order[np.sort(index)]
