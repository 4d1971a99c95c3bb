"""The interface through which a relay reads the order from any position."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from datetime import datetime
from typing import Literal, NamedTuple, Protocol

from totalorder.relay.core.spans import Entry, LiveSpan
from totalorder.subscriber import LivePosition, Position

FeedStart = int | Position | LivePosition | datetime | Literal["earliest", "now"]
"""Where reading starts, as for a Reader. A number is the g of a position in the feed's order."""


class Chunk(NamedTuple):
    """All entries of the requested trees with `after < g <= through`, sorted by g."""

    after: int
    through: int
    entries: Sequence[Entry] = ()
    lagging: bool = False
    """The reader does not keep up with the order."""
    reachable: bool = True
    """False while Kafka does not respond."""


class Feed(Protocol):
    """Reads one order."""

    async def open(self) -> Position:
        """Connect, and return the position with g = 0, which identifies the order and has its witnesses."""

    def read(self, trees: frozenset[str], start: FeedStart) -> AsyncGenerator[Chunk]:
        """Yield consecutive chunks, at least one a second. The first is empty and marks where reading starts.

        Raises:
            EventsLost: The order is no longer known from `start` on.
            SettingsError: `start` is in the future.
            Contradiction: `start` is a live position that the stamps contradict.
            HistoryLost: `start` is a position, not a number, from a lost history.
            DomainRecreated: The domain now has another order.
            Error: Reading failed for another reason, which may be transient.
        """

    def read_live(self, trees: frozenset[str]) -> AsyncGenerator[LiveSpan]:
        """Yield the events of all these trees together, from the present on. The first span starts a tail.

        Raises:
            Error: Reading failed, or the domain has no live delivery.
        """


async def locate(feed: Feed, trees: frozenset[str], start: FeedStart) -> int:
    """Return the g after which reading from `start` begins."""
    async with aclosing(feed.read(trees, start)) as chunks:
        return (await anext(chunks)).after
