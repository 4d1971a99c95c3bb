"""The stamps of live events, which a site's stream learns later than the events. Receipts need them."""

from collections.abc import Hashable
from dataclasses import dataclass


@dataclass(slots=True, eq=False)
class AwaitedStamp:
    """The n and g of a live event. The stream's thread sets them and then `is_settled`. A g of 0 means unknown."""

    n: int = 0
    g: int = 0
    is_settled: bool = False


class AwaitedStamps:
    """Pairs one stream's events with their stamps, whichever comes first."""

    def __init__(self) -> None:
        self._unpaired: dict[tuple[Hashable, int], AwaitedStamp] = {}

    def of(self, partition: Hashable, offset: int) -> AwaitedStamp:
        """Return the stamp of an event. Call this once for each event."""
        at = partition, offset
        return self._unpaired.pop(at, None) or self._unpaired.setdefault(at, AwaitedStamp())

    def settle(self, partition: Hashable, offset: int, n: int, g: int) -> None:
        """Fill in the stamp of an event."""
        stamp = self.of(partition, offset)
        stamp.n, stamp.g, stamp.is_settled = n, g, True

    def close(self) -> None:
        """Give up the stamps that have not arrived."""
        for stamp in self._unpaired.values():
            stamp.is_settled = True
