"""`Position`: a point in the total order that an application can store with its data."""

import re
from dataclasses import dataclass
from functools import lru_cache
from numbers import Real
from typing import Any, Self, cast

from totalorder.errors import SettingsError
from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.subscriber.witness import WITNESS_FORM, Witness, Witnesses, bookmark_of

_FORM = re.compile(rf"([^/]+)/([A-Za-z0-9_-]{{1,64}})/(0|[1-9][0-9]{{0,18}})(?:_({WITNESS_FORM}))?", re.ASCII)
_LIVE_TEXT = "This is the position of a live event. totalorder.parse_position reads positions of both kinds"


@lru_cache(maxsize=64)
def _check_domain(domain: str) -> None:
    """Raise SettingsError for an invalid name. Each event's position would repeat the check."""
    DomainTopics(domain=domain)


@dataclass(frozen=True, eq=False)
class Position:
    """A point in a domain's total order: just after the event at `g`, across all topics.

    One number is a consistent cut because the domain orders all its events. An application that has processed
    everything up to a position and resumes from it misses nothing and repeats nothing, even if topics were added or
    removed in between. Positions stay valid when batches are replayed or the job is recovered.

    `str` gives a short text such as `shop/0b428b26-…/42`, which `Position.parse` reads. Positions in the same order
    compare by `g`. For positions in different orders, `<` raises SettingsError and `==` is false. A position also
    compares with an int, converts to one and can be added to or subtracted from one. All of these use `g`.

    To resume later, store `bookmark`. Unlike `str`, it lets a reader detect that Kafka was restored from a backup.

    Attributes:
        domain: The name of the domain.
        log: Kafka's id of the domain's stamps topic. A recreated domain has a new id and counts from 1 again.
        g: The global sequence number of the last event before this position.
    """

    __slots__ = ("_history", "domain", "g", "log")  # see `witnessed` for the first, which is not a field

    domain: str
    log: str
    g: int

    def __post_init__(self) -> None:
        _check_domain(self.domain)
        if not 0 <= self.g <= MAX_COUNT:
            raise SettingsError(f"Invalid position: g = {self.g}", remedy=f"g must be between 0 and {MAX_COUNT}")

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the text form of a position.

        Args:
            text: The result of `str(position)` or `position.bookmark`.

        Returns:
            The position.

        Raises:
            SettingsError: The text is not a position.
        """
        found = _FORM.fullmatch(text) if isinstance(text, str) else None
        if found is None:
            is_live = isinstance(text, str) and _FORM.fullmatch(text.partition("~")[0]) is not None
            remedy = _LIVE_TEXT if is_live else "Use the text of event.position: DOMAIN/LOG/G"
            raise SettingsError(f"Invalid position: {text!r}", remedy=remedy)
        domain, log, g, witness = found.groups()
        position = cls(domain, log, int(g))
        object.__setattr__(position, "_history", Witness.parse(witness))
        return position

    def __str__(self) -> str:
        return f"{self.domain}/{self.log}/{self.g}"

    @property
    def bookmark(self) -> str:
        """The text to store. `parse` reads it, and a start from it raises HistoryLost if Kafka has lost its history.

        Equal positions may have different bookmarks. Releases up to 0.5.0 cannot read them.
        """
        return bookmark_of(str(self), stamped_witness(self))

    def __getstate__(self) -> list[object]:
        witness = stamped_witness(self)
        return [self.domain, self.log, self.g, *([str(witness)] if witness else [])]

    def __setstate__(self, state: list[Any]) -> None:
        values = *state[:3], *map(Witness.parse, state[3:4])
        for name, value in zip(("domain", "log", "g", "_history"), values, strict=False):
            object.__setattr__(self, name, value)

    def at(self, g: int) -> Self:
        """Return the position at global sequence number `g` in the same order."""
        position = type(self)(self.domain, self.log, g)
        history = getattr(self, "_history", None)
        if isinstance(history, Witnesses) or g >= self.g:
            object.__setattr__(position, "_history", history)
        return position

    def check_order(self, order: "Position") -> None:
        """Check that two positions belong to the same order.

        Args:
            order: Any position in the expected order.

        Raises:
            SettingsError: The positions belong to different domains, or the domain was recreated between them.
        """
        if self.domain != order.domain:
            raise SettingsError(
                f"Position belongs to another domain: {self} is from domain {self.domain!r}, not {order.domain!r}",
                remedy="Each domain has its own order. Use a position from this domain",
            )
        if self.log != order.log:
            raise SettingsError(
                f"Position belongs to another incarnation of domain {self.domain!r}: got {self}, but the stamps "
                f"topic now has id {order.log}",
                remedy="The domain was recreated and has different events. Start from its earliest event or from now",
            )

    def __index__(self) -> int:
        return self.g

    def __format__(self, spec: str) -> str:
        return format(self.g, spec) if spec else str(self)

    def __hash__(self) -> int:
        return hash(self.g)  # A position equals the int `g`, so both need the same hash.

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Position):
            return (self.g, self.log, self.domain) == (other.g, other.log, other.domain)
        return self.g == other if isinstance(other, Real) else NotImplemented

    def __lt__(self, other: object) -> bool:
        return self.g < self._g_of(other) if isinstance(other, Position | Real) else NotImplemented

    def __le__(self, other: object) -> bool:
        return self.g <= self._g_of(other) if isinstance(other, Position | Real) else NotImplemented

    def __gt__(self, other: object) -> bool:
        return self.g > self._g_of(other) if isinstance(other, Position | Real) else NotImplemented

    def __ge__(self, other: object) -> bool:
        return self.g >= self._g_of(other) if isinstance(other, Position | Real) else NotImplemented

    def __add__(self, other: int) -> int:
        return self.g + other if isinstance(other, int) else NotImplemented

    __radd__ = __add__

    def __sub__(self, other: "Position | int") -> int:
        return self.g - self._g_of(other) if isinstance(other, Position | int) else NotImplemented

    def __rsub__(self, other: int) -> int:
        return other - self.g if isinstance(other, int) else NotImplemented

    def _g_of(self, other: object) -> int:
        if isinstance(other, Position):
            other.check_order(self)
            return other.g
        return cast("int", other)


def witnessed(position: Position, history: Witness | Witnesses | None) -> Position:
    """Return an equal position with its witness, or with a reader's witnesses, which `at` passes on."""
    copy = Position(position.domain, position.log, position.g)
    object.__setattr__(copy, "_history", history)
    return copy


def add_witness(origin: Position, witness: Witness | None) -> None:
    """Add to the witnesses that a position passes on, if it has any."""
    if isinstance(history := getattr(origin, "_history", None), Witnesses):
        history.add(witness)


def stamped_witness(position: Position) -> Witness | None:
    """Return the batch that identifies a position's history, if one is known."""
    history: Witness | Witnesses | None = getattr(position, "_history", None)
    return history.at(position.g) if isinstance(history, Witnesses) else history
