"""`LivePosition`: a point in the total order that is known before its stamp (see docs/adr/0046)."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple, Self, cast
from zlib import crc32

import numpy as np
import numpy.typing as npt

from totalorder.errors import Contradiction, SettingsError
from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.sequencer.wire.loops import kernel
from totalorder.subscriber.position import Position, stamped_witness, witnessed
from totalorder.subscriber.witness import Witness, Witnesses, bookmark_of

VERSION = 1
MAX_DOMAIN_CHARS = 100
"""With a longer domain name, the text might not fit into `MAX_TEXT_CHARS`."""
MAX_TEXT_CHARS = 300
_MAX_BOOKMARK_CHARS = MAX_TEXT_CHARS + 34
UNBOUNDED = 0xFFFF_FFFF
"""The `span` of a window whose upper bound on g is unknown."""
_Ints = npt.NDArray[np.int64]
_PRIME = 4_294_967_291
_BASE = 2_654_435_761
_SPREAD = 2_246_822_519

Kind = Literal["e", "k", "s", "b", "p", "f"]
"""What a position follows, and what is known about it. docs/reference/formats.md has the table."""
Key = tuple[int, ...]
"""An event's sort key: slice time, τ, topic rank, partition and offset. A time alone is the start of that slice."""

_NUMBER = r"(?:0|[1-9a-f][0-9a-f]{0,15})"
_VERSION = re.compile(r"[^~]+~([0-9]+)[^~]*(?:~.*)?", re.DOTALL)
_FORM = re.compile(
    rf"(?P<confirmed>[^~]+)~1(?P<kind>[eksbpf])"
    rf"~(?P<key>{_NUMBER}(?:\.(?:-(?!0))?{_NUMBER}(?:\.{_NUMBER}){{3}})?)"
    rf"(?:~(?P<record>[0-9a-f]{{16}}(?:\.{_NUMBER}){{2}}))?"
    rf"(?:~(?P<window>{_NUMBER}\.{_NUMBER}(?:\.[0-9a-f]{{8}}){{2}}))?"
)


class LiveMismatch(Contradiction):
    """The stamps differ from what was delivered before them."""


class RecordRef(NamedTuple):
    """A Kafka record. `topic` is the unsigned hash of its topic's id."""

    topic: int
    partition: int
    offset: int


class Window(NamedTuple):
    """The events that a reader had delivered without their stamps when it issued a position.

    Attributes:
        span: The position's g is at most this much above the confirmed one.
        events: The number of those events.
        scope: The `scope_of` the reader's topics.
        checksum: The result of `fold` over those events.
    """

    span: int
    events: int
    scope: int
    checksum: int


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class LivePosition:
    """A point in a domain's total order, just after a LiveEvent. It is accepted wherever a Position is.

    It does not depend on the topics of the reader that issued it. `str` gives a text of at most 300 characters, which
    `LivePosition.parse` and `parse_position` read. Two texts for the same event may differ, so compare positions and
    not texts.

    Live positions compare with each other and with a Position. A comparison is exact, or raises SettingsError if only
    a stamp that neither side knows could decide it; `compare` returns None instead. Positions from one reader always
    compare, and so do those of any two events that were delivered before their stamps. A LivePosition never equals a
    Position.

    Attributes:
        confirmed: The last stamped position that is known not to follow this one.
        kind: What the position follows and what is known about it. This and the other attributes are internal.
        key: The sort key, or a lower bound on it.
        record: The event's record. For a position between events, a record whose stamp shows that it was reached.
        window: None if `confirmed` is the same point.
    """

    confirmed: Position
    kind: Kind
    key: Key
    record: RecordRef | None = None
    window: Window | None = None

    def __post_init__(self) -> None:
        if len(self.confirmed.domain) > MAX_DOMAIN_CHARS:
            check_domain(self.confirmed.domain)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the text form of a live position.

        Args:
            text: The result of `str(position)` or `position.bookmark`.

        Returns:
            The position.

        Raises:
            SettingsError: The text is not a live position, or a later release wrote it.
        """
        is_text = isinstance(text, str) and len(text) <= _MAX_BOOKMARK_CHARS
        if is_text and (version := _VERSION.fullmatch(text)) is not None and int(version[1]) > VERSION:
            raise SettingsError(
                f"Unsupported position: {text!r} has version {version[1]}, but this release reads version {VERSION}",
                remedy="Upgrade totalorder",
            )

        if is_text and (found := _FORM.fullmatch(text)) is not None:
            kind = cast("Kind", found["kind"])
            key = _numbers(found["key"])
            record = RecordRef(*_numbers(found["record"])) if found["record"] else None
            window = Window(*_numbers(found["window"])) if found["window"] else None
            has_parts = (record is None, window is not None) == (kind == "f", kind in "ep")
            has_key = len(key) == {"e": 5, "k": 5, "p": 1}.get(kind, len(key))
            if has_parts and has_key and (kind != "e" or (window is not None and window.events > 0)):
                return cls(Position.parse(found["confirmed"]), kind, key, record, window)
        raise SettingsError(f"Invalid live position: {text!r:.400}", remedy="Use the whole text of event.position")

    def __str__(self) -> str:
        key = ("%x." * len(self.key) % self.key)[:-1]
        record = "" if self.record is None else "~{:016x}.{:x}.{:x}".format(*self.record)
        window = "" if self.window is None else "~{:x}.{:x}.{:08x}.{:08x}".format(*self.window)
        return f"{self.confirmed!s}~{VERSION}{self.kind}~{key}{record}{window}"

    @property
    def bookmark(self) -> str:
        """The text to store, as for a Position. It has at most 334 characters."""
        return bookmark_of(str(self), witness_of(self))

    def __repr__(self) -> str:
        return f"LivePosition.parse({str(self)!r})"

    def __reduce__(self) -> tuple[object, ...]:
        return parse_position, (str(self),)  # the text is the only stored form

    @property
    def domain(self) -> str:
        """The name of the domain."""
        return self.confirmed.domain

    @property
    def log(self) -> str:
        """Kafka's id of the domain's stamps topic, as in Position."""
        return self.confirmed.log

    def check_order(self, order: "AnyPosition") -> None:
        """Check that two positions belong to the same order.

        Args:
            order: Any position in the expected order.

        Raises:
            SettingsError: The positions belong to different domains, or the domain was recreated between them.
        """
        self.confirmed.check_order(confirmed_of(order))

    def compare(self, other: "AnyPosition") -> int | None:
        """Compare two positions.

        Args:
            other: A position in the same order.

        Returns:
            -1 if this position is before `other`, 0 if it is the same point and 1 if it is after it. None if only the
                stamps can decide.

        Raises:
            SettingsError: The positions belong to different orders.
        """
        other.check_order(self.confirmed)
        g = self.confirmed.g

        if isinstance(other, Position):
            if self.window is None:
                return _sign(g - other.g)
            return 1 if g + self._is_event > other.g else -1 if self._last_g < other.g else None

        if self._is_event and other._is_event:
            assert self.record is not None
            assert other.record is not None
            if self.record[:2] == other.record[:2]:
                return _sign(self.record.offset - other.record.offset)

        if self.window is None and other.window is None:
            mine, theirs = ((at.confirmed.g, not at._is_event, at.key) for at in (self, other))
            return (mine > theirs) - (mine < theirs)
        if self.kind == other.kind == "p":
            return _sign(self.key[0] - other.key[0])
        return self._compare_bounds(other)

    def _compare_bounds(self, other: "LivePosition") -> int | None:
        """Compare two different positions by their keys, or else by their bounds on g."""
        for result, first, second in ((-1, self, other), (1, other, self)):
            if (ceiling := first._last_key) is not None and ceiling <= second.key:
                return result
        for result, first, second in ((-1, self, other), (1, other, self)):
            is_at_g = second.window is None and second._is_event
            if first._last_g + is_at_g <= second.confirmed.g:
                return result
        return None

    @property
    def _is_event(self) -> bool:
        return self.kind not in "pf"

    @property
    def _last_g(self) -> int:
        """An upper bound on g."""
        span = 0 if self.window is None else self.window.span
        return MAX_COUNT + 1 if span >= UNBOUNDED else self.confirmed.g + span

    @property
    def _last_key(self) -> Key | None:
        """An upper bound on the key, if there is one."""
        return self.key if self.kind in "ekp" else (self.key[0] + 1,) if self.kind == "s" else None

    def _decided(self, other: "AnyPosition") -> int:
        if (result := self.compare(other)) is None:
            raise SettingsError(
                f"Cannot compare {self} with {other}: one was issued before its stamp, and only that stamp can decide",
                remedy="Use compare(), which returns None in this case, or compare the `position` of a Reader that "
                "starts there",
            )
        return result

    def __hash__(self) -> int:
        return hash((self.log, self.record if self._is_event else None))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, LivePosition):
            return NotImplemented
        return (self.domain, self.log, hash(self)) == (other.domain, other.log, hash(other)) and (
            self.compare(other) == 0
        )

    def __lt__(self, other: object) -> bool:
        return self._decided(other) < 0 if isinstance(other, AnyPosition) else NotImplemented

    def __le__(self, other: object) -> bool:
        return self._decided(other) <= 0 if isinstance(other, AnyPosition) else NotImplemented

    def __gt__(self, other: object) -> bool:
        return self._decided(other) > 0 if isinstance(other, AnyPosition) else NotImplemented

    def __ge__(self, other: object) -> bool:
        return self._decided(other) >= 0 if isinstance(other, AnyPosition) else NotImplemented


AnyPosition = Position | LivePosition


def parse_position(text: str) -> AnyPosition:
    """Parse the text form of a Position or a LivePosition.

    Args:
        text: The result of `str(position)` or `position.bookmark`.

    Returns:
        The position.

    Raises:
        SettingsError: The text is not a position, or a later release wrote it.
    """
    return LivePosition.parse(text) if isinstance(text, str) and "~" in text else Position.parse(text)


def confirmed_of(position: AnyPosition) -> Position:
    """Return the last stamped position that is known not to follow this one."""
    return position.confirmed if isinstance(position, LivePosition) else position


def witness_of(position: object) -> Witness | None:
    """Return the batch that identifies the history of a position of either kind, if one is known."""
    if isinstance(position, LivePosition):
        return stamped_witness(position.confirmed)
    return stamped_witness(position) if isinstance(position, Position) else None


def with_witness(position: AnyPosition, history: Witness | Witnesses | None) -> AnyPosition:
    """Like `witnessed`, for positions of either kind."""
    confirmed = witnessed(confirmed_of(position), history)
    return replace(position, confirmed=confirmed) if isinstance(position, LivePosition) else confirmed


def newest_witness(position: AnyPosition) -> Witness | None:
    """Return the last batch that the position's reader has seen by now, or else the position's own witness."""
    return stamped_witness(confirmed_of(position).at(MAX_COUNT))


def compare(one: AnyPosition, other: AnyPosition) -> int | None:
    """Like LivePosition.compare, for positions of either kind."""
    if isinstance(one, LivePosition):
        return one.compare(other)
    if isinstance(other, Position):
        return _sign(one - other)
    return None if (result := other.compare(one)) is None else -result


def check_domain(domain: str) -> None:
    """Raise SettingsError if a domain's name is too long for the text of a live position."""
    if len(domain) > MAX_DOMAIN_CHARS:
        raise SettingsError(
            f"Live events of domain {domain!r} have no positions: its name has more than {MAX_DOMAIN_CHARS} characters",
            remedy="Leave out live=True, or use a domain with a shorter name",
        )


def scope_of(topics: frozenset[str], pattern: str | None) -> int:
    """Return the number that stands for a reader's topics or pattern in a Window."""
    text = "".join(f"{len(name)}:{name}" for name in sorted(topics)) if pattern is None else f"/{pattern}"
    return crc32(text.encode("utf-8", "replace"))


def fold(checksum: int, topic: int, partition: int, offset: int, crc: int) -> int:
    """Return the checksum of a sequence of events after one more. The empty sequence has 0."""
    return (checksum * _BASE + topic + (partition << 16) + offset * _SPREAD + crc) % _PRIME


def fold_all(checksum: int, partition_terms: _Ints, offsets: _Ints, crcs: _Ints) -> _Ints:
    """Return the checksum after each event. Its partition term is `fold(0, topic, partition, 0, 0)`."""
    checksums = np.empty(len(offsets), np.int64)
    kernel.fold(checksum, (_BASE, _SPREAD, _PRIME), partition_terms, offsets, crcs, checksums)
    return checksums


def without_prefix(checksum: int, prefix: int, events: int) -> int:
    """Return the checksum of the last `events` events, given that of the whole sequence and of those before them."""
    return (checksum - prefix * pow(_BASE, events, _PRIME)) % _PRIME


def event_texts(
    confirmed: Position, scope: int, prefix: int, count: int, events: Iterable[tuple[list[int], int, int, int]]
) -> list[str]:
    """Return the position texts of consecutive unstamped events, which follow `count` others in their window.

    Each has its key, `topic_ref`, span and checksum. The checksums include `prefix`, as for `without_prefix`.
    """
    check_domain(confirmed.domain)
    form = f"{confirmed}~{VERSION}e".replace("%", "%%") + f"~%x.%x.%x.%x.%x~%016x.%x.%x~%x.%x.{scope:08x}.%08x"
    texts = []
    prefix = prefix * pow(_BASE, count, _PRIME)
    for key, topic, span, checksum in events:
        count += 1
        prefix = prefix * _BASE % _PRIME
        window = min(max(count, span), UNBOUNDED), count, (checksum - prefix) % _PRIME
        texts.append(form % (*key, topic, key[3], key[4], *window))
    return texts


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(int(number, 16) for number in text.split("."))


def _sign(number: int) -> int:
    return (number > 0) - (number < 0)
