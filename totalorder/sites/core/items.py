"""The items that a site's stream gives to the merge. Stamped events pass through it without an object for each."""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from totalorder.sites.core.position import Within
from totalorder.sites.core.stamps import AwaitedStamp


class Item(NamedTuple):
    """An event or loss notice of one site.

    An event before its stamp has `within` and no `g`. A loss that may affect any topic has no `topic`. A loss with
    `slice_ms` 0 belongs to no slice, and directly follows the item before it. `record` is the Kafka partition and
    offset in a live stream. With `row`, the item is that event of a `payload` which it shares with its neighbours.
    `size` is the event's bytes.

    With a `length` above 1, it stands for that many stamped events of one slice, from `row` on. `size` is then their
    sum, and the other fields are those of the first. The payload builds the parts of such an item (see `TimedRun`).
    """

    slice_ms: int
    g: int | None
    topic: str | None
    payload: Any
    record: tuple[Hashable, int] | None = None
    stamp: AwaitedStamp | None = None
    within: Within | None = None
    row: int | None = None
    size: int = 0
    length: int = 1

    def part(self, start: int, stop: int) -> "Item":
        """Return the item for some of this one's events."""
        if stop - start == self.length:
            return self
        assert self.row is not None, "only the items of a run have parts"
        return self.payload.item(self.row + start, stop - start)  # type: ignore[no-any-return]

    @property
    def last(self) -> "Item":
        """The item for the last of its events."""
        return self.part(self.length - 1, self.length)

    def singles(self) -> Sequence["Item"]:
        """Return an item for each of its events."""
        return (self,) if self.length == 1 else ItemRange(self.part(0, 1), self.last)

    @property
    def through_ms(self) -> int:
        """The last slice time that the item stands for."""
        return self.payload.through_ms if isinstance(self.payload, Gap) else self.slice_ms


class Gap(NamedTuple):
    """The payload that replaces a sealed site's unread slices, from after `after_ms` through `through_ms`."""

    after_ms: int
    through_ms: int


class ItemRange(Sequence[Item]):
    """The single items from `first` through `last` of one payload. Those between them are built when needed."""

    def __init__(self, first: Item, last: Item) -> None:
        assert first.row is not None and last.row is not None, "only the items of a run have rows"  # noqa: PT018
        self._first, self._last, self._rows = first, last, range(first.row, last.row + 1)

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[Item]:
        singles: Iterable[Item] = self._first.payload.singles(self._rows)
        return iter(singles)

    def __getitem__(self, at: Any) -> Any:
        if isinstance(at, slice):
            return list(self)[at]
        return self._first if at == 0 else self._last if at == -1 else self._first.payload.item(self._rows[at], 1)
