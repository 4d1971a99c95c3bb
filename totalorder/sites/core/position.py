"""`FederationPosition`: a point in the order of a federation."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple, Self

from totalorder.errors import SettingsError

NAME = r"[A-Za-z0-9][A-Za-z0-9-]{0,31}"
MAX_SITES = 256
MAX_RANK = 0xFFFE
AFTER_ALL = MAX_RANK + 1
"""The rank of a position that follows the slices of all sites at its time."""
UNKNOWN_G = -1
"""The g of a site that was sealed when the subscription began. Such a site is read from its earliest event."""

_NUMBER = r"\.(?:0|-?[1-9a-f][0-9a-f]{0,14})"
_WITHIN = r"~(?:\.(?:0|-?[1-9a-f][0-9a-f]{0,15})){6}"
_CURSOR = rf"/{NAME}\.[0-9a-f]{{6}}(?:{_NUMBER}){{4}}(?:{_WITHIN})?"
_FORM = re.compile(rf"{NAME}@[12](?:{_NUMBER}){{4}}(?:{_CURSOR}){{0,{MAX_SITES}}}")


class Within(NamedTuple):
    """An event that was delivered before its stamp: its sort key, and the `topic_ref` of its Kafka topic."""

    slice_ms: int
    tau: int
    rank: int
    partition: int
    offset: int
    topic: int


class Cursor(NamedTuple):
    """How far one site is delivered: through global sequence number `g`, and through slice time `through_ms`.

    An event is delivered if either bound covers it. `last_ms` is the slice time of the last delivered event, and
    `seals` the number of the site's seals that were known then. Together they show a delivery beyond a later seal.
    With `within`, that event and all before it are delivered too. Only its stamp can tell which those are.
    """

    site: str
    log: str
    g: int
    through_ms: int
    last_ms: int = 0
    seals: int = 0
    within: Within | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a cursor's part of a position that has the right form."""
        head, _, tail = text.partition("~.")
        site, log, *rest = head.split(".")
        g, through_ms, last_ms, seals = (int(number, 16) for number in rest)
        within = Within(*(int(number, 16) for number in tail.split("."))) if tail else None
        return cls(site, log, g, through_ms, last_ms, seals, within)

    def __str__(self) -> str:
        within = "" if self.within is None else "~" + "".join(f".{number:x}" for number in self.within)
        return f"{self.site}.{self.log}.{self.g:x}.{self.through_ms:x}.{self.last_ms:x}.{self.seals:x}{within}"


@dataclass(frozen=True, slots=True)
class FederationPosition:
    """A point in a federation's order, with the place to resume from at each site that was read.

    `str` gives a text that `FederationPosition.parse` reads. Positions of one federation compare by their place in the
    order, even if they come from subscribers of different sites. `==` also compares the places to resume from. If one
    event came before its stamp and another of the same slice did not, comparing their positions raises SettingsError.

    Attributes:
        federation: The name of the federation.
        time_ms: The time of this point in the order.
        rank: The rank of the site of the last event.
        g: The global sequence number of the last event at its site, or a lower bound if it came before its stamp.
        complete_ms: No event with this time or an earlier one remains to be delivered.
        cursors: The progress at each site.
    """

    federation: str
    time_ms: int
    rank: int
    g: int
    complete_ms: int
    cursors: tuple[Cursor, ...]

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the text form of a position.

        Args:
            text: The result of `str(position)`.

        Returns:
            The position.

        Raises:
            SettingsError: The text is not a position of a federation.
        """
        if isinstance(text, str) and _FORM.fullmatch(text):
            head, *parts = text.split("/")
            (name, *numbers), cursors = head.split("."), tuple(map(Cursor.parse, parts))
            if len({cursor.site for cursor in cursors}) == len(cursors) and all(c.g >= UNKNOWN_G for c in cursors):
                time_ms, rank, g, complete_ms = (int(number, 16) for number in numbers)
                found = cls(name.partition("@")[0], time_ms, rank, g, complete_ms, cursors)
                if str(found) == text:
                    return found
        raise SettingsError(
            f"Invalid position: {text!r:.200}", remedy="Use the text of event.position from a federation"
        )

    def __str__(self) -> str:
        version = 1 if _unstamped(self) is None else 2
        head = f"{self.federation}@{version}.{self.time_ms:x}.{self.rank:x}.{self.g:x}.{self.complete_ms:x}"
        return "/".join([head, *map(str, self.cursors)])

    @property
    def bookmark(self) -> str:
        """The text to store, as for a Position. It equals `str`, whose slice times identify each site's history."""
        return str(self)

    def after(self, site: str, g: int) -> Self:
        """Return the position after a later event in the same slice of `site`."""
        cursors = tuple(c._replace(g=g, within=None) if c.site == site else c for c in self.cursors)
        return replace(self, g=g, cursors=cursors)

    def check_federation(self, name: str) -> None:
        """Raise SettingsError unless the position belongs to the federation with this name."""
        if self.federation != name:
            raise SettingsError(
                f"Position belongs to another federation: it is from {self.federation!r}, not {name!r}",
                remedy="Each federation has its own order. Use a position from this one",
            )

    @property
    def key(self) -> tuple[int, int, int]:
        """The sort key of this point in the order. The live events of one slice may share it."""
        return self.time_ms, self.rank, self.g

    def compare(self, other: "FederationPosition") -> int | None:
        """Compare two positions.

        Args:
            other: A position of the same federation.

        Returns:
            -1 if this position is before `other`, 0 if it is the same point and 1 if it is after it. None if only a
                stamp can decide.

        Raises:
            SettingsError: The positions belong to different federations.
        """
        self.check_federation(other.federation)
        mine, theirs = _unstamped(self), _unstamped(other)
        if self.key[:2] != other.key[:2] or (mine is None and theirs is None):
            return (self.key > other.key) - (self.key < other.key)
        if mine is None or mine.within is None:
            return None if (opposite := other.compare(self)) is None else -opposite
        if theirs is not None and theirs.within is not None:
            return (mine.within > theirs.within) - (mine.within < theirs.within)
        if (cursor := next((c for c in other.cursors if c.site == mine.site), None)) is None:
            return None
        slice_ms = mine.within.slice_ms  # All slices that a seal has postponed have the same time in the order.
        if cursor.through_ms >= slice_ms or cursor.last_ms > slice_ms:
            return -1
        return 1 if cursor.last_ms < slice_ms or other.g <= max(0, mine.g) else None

    def _decided(self, other: "FederationPosition") -> int:
        if (result := self.compare(other)) is None:
            raise SettingsError(
                f"Cannot compare {self} with {other}: one was issued before its stamp, and only that stamp can decide",
                remedy="Use compare(), which returns None in this case",
            )
        return result

    def __lt__(self, other: object) -> bool:
        return self._decided(other) < 0 if isinstance(other, FederationPosition) else NotImplemented

    def __le__(self, other: object) -> bool:
        return self._decided(other) <= 0 if isinstance(other, FederationPosition) else NotImplemented


def inside(position: FederationPosition, withins: Mapping[str, Within]) -> FederationPosition:
    """Return the position after these live events, by site."""
    if not withins:
        return position
    return replace(position, cursors=tuple(c._replace(within=withins.get(c.site, c.within)) for c in position.cursors))


def pieces_around_g(position: FederationPosition, site: str) -> tuple[str, str, str]:
    """Return a position's text without the g of its last event, at `site`, which it has twice in hexadecimal."""
    head, before, own, after = _split(position, site)
    start, _, complete = head.rsplit(".", 2)
    _, log, _, rest = own.split(".", 3)
    return f"{start}.", f".{complete}{before}/{site}.{log}.", f".{rest}{after}"


def texts_by_within(position: FederationPosition, site: str, withins: Iterable[Within]) -> list[str]:
    """Return the texts of the positions that differ from this one only in the live event of `site`."""
    head, before, own, after = _split(position, site)
    template = f"{head}{before}/{own.partition('~')[0]}~{'.%x' * len(Within._fields)}{after}"
    return list(map(template.__mod__, withins))


def _split(position: FederationPosition, site: str) -> tuple[str, str, str, str]:
    """Return the parts of a position's text: its head, the cursors before a site's, that one, and those after it."""
    head, *cursors = str(position).split("/")
    at = [cursor.site for cursor in position.cursors].index(site)
    return head, "/".join(["", *cursors[:at]]), cursors[at], "/".join(["", *cursors[at + 1 :]])


def _unstamped(position: FederationPosition) -> Cursor | None:
    """Return the cursor of the last event, if that came before its stamp."""
    return max((c for c in position.cursors if c.within), key=lambda cursor: cursor.within or (), default=None)
