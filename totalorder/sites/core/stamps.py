"""The stamps of live events, which a site's stream learns later than the events. Receipts need them."""

from collections.abc import Hashable


class AwaitedStamp:
    """The n and g of a live event. The stream's thread sets them and then `is_settled`. A g of 0 means unknown."""

    __slots__ = ("g", "is_settled", "n")

    def __init__(self) -> None:
        self.n = self.g = 0
        self.is_settled = False

    @classmethod
    def settled(cls, n: int, g: int) -> "AwaitedStamp":
        """Return the stamp of an event that came after it."""
        stamp = cls()
        stamp.n, stamp.g, stamp.is_settled = n, g, True
        return stamp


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
