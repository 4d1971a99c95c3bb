"""Live delivery to a view: its events that have no stamp yet, and a client's place among them (see docs/adr/0048).

A live client has a cursor, like any other, and a *lead*: the number and the checksum of the events that it has received
beyond the cursor. That is the window of a LivePosition, so one check serves a connected client and one that resumes.
"""

from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

from totalorder.relay.core.errors import Refusal
from totalorder.relay.core.rings import RingStore
from totalorder.relay.core.spans import START, Entry, EventEntry, Key, LiveEntry, LossEntry, size_of
from totalorder.relay.core.tails import SORT_KEY, Tail, is_same
from totalorder.relay.core.views import PAGE_BYTES, Page, View
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.subscriber.live_position import UNBOUNDED, LivePosition, RecordRef, Window, fold, without_prefix
from totalorder.subscriber.position import Position

MAX_UNCONFIRMED = 2_000_000
"""The most events without stamps in all lanes together."""
STEP_EVENTS = 2_000
"""About the most events that a lane merges at a time, because a new one may find the tails of a long outage."""


class Lead(NamedTuple):
    """The events that a client has beyond its cursor. `key` and `position` are those of the last one."""

    events: int
    checksum: int
    key: Key
    position: str


class LossInLead(Exception):
    """A loss is among the stamps of a lead. Only a Reader can tell whether its event was stamped before."""


class LivePage(NamedTuple):
    """A live client's next entries, and its cursor and lead after them. `live` has each event's position."""

    through: int
    lead: Lead | None
    stamped: Sequence[Entry] = ()
    live: Sequence[tuple[str, LiveEntry]] = ()


class Lane:
    """All events of a view after position `g` with a sort key up to `through`. It caches the merge of the tails."""

    def __init__(self, view: View, origin: Position) -> None:
        self.g, self.through = -1, START
        self.has_grown = False
        """Set when events are added. The caller clears it."""
        self.is_behind = False
        """Whether `advance` has left events for its next call."""
        self._view, self._origin, self._trees = view, origin, sorted(view.trees)
        self._tails: list[Tail | None] = []
        self._entries: list[LiveEntry] = []
        self._sums = [0]  # the checksum of everything before each index

    def __len__(self) -> int:
        return len(self._entries)

    def advance(self, rings: RingStore, limit: int = MAX_UNCONFIRMED) -> None:
        """Drop the events that all rings have confirmed, and add new ones until there are `limit`."""
        self.is_behind = False
        bounds, tails = self._view.bounds(rings), [rings.tails.get(tree) for tree in self._trees]
        if bounds is None or not bounds[0] <= self.g <= bounds[1] or tails != self._tails:
            self._clear()
        while self._entries and (page := self._view.page(rings, self.g)) is not None:
            self._confirm(page)
        self.g, self._tails = -1 if bounds is None else bounds[1], tails
        usable = [(tail, key) for tail in tails if tail is not None and (key := tail.key_at(self.g)) is not None]
        if len(usable) < len(tails) or len(self) >= limit:
            return
        after = max(self.through, *(key for _, key in usable))
        through = min(tail.reach(after, 1 + STEP_EVENTS // len(usable)) for tail, _ in usable)
        self.is_behind = all(through < tail.through for tail, _ in usable)
        if through > after:
            merged = sorted((entry for tail, _ in usable for entry in tail.between(after, through)), key=SORT_KEY)
            selected, room = self._view.select(merged), limit - len(self)
            self.through = through if len(selected) <= room else selected[room - 1].sort_key
            self.has_grown |= bool(selected)
            for entry in selected[:room]:
                self._entries.append(entry)
                self._sums.append(_folded(self._sums[-1], entry))

    def _clear(self) -> None:
        self._entries, self._sums, self.through = [], [0], START

    def _confirm(self, page: Page) -> None:
        count, self.g = len(page.entries), page.through
        if count <= len(self) and all(map(is_same, self._entries, page.entries)):
            del self._entries[:count], self._sums[:count]
        else:
            self._clear()

    def _checksum(self, count: int) -> int:
        return without_prefix(self._sums[count], self._sums[0], count)

    def has(self, cursor: int, lead: Lead | None) -> bool:
        """Return whether the lane starts at the cursor, with the events of the lead.

        Raises:
            Refusal: It has other events in their place.
        """
        if cursor != self.g or lead is None:
            return cursor == self.g
        if lead.events > len(self) and self.through < lead.key:
            return False
        if lead.events > len(self) or self._checksum(lead.events) != lead.checksum:
            raise contradiction(lead.position)
        return True

    def has_more(self, cursor: int, lead: Lead | None) -> bool:
        """Return whether `page` has events for a client, or an error."""
        return cursor == self.g and len(self) > (0 if lead is None else lead.events)

    def page(self, cursor: int, lead: Lead | None, max_bytes: int = PAGE_BYTES) -> LivePage:
        """Return the events that follow a lead. Raises Refusal like `has`."""
        live: list[tuple[str, LiveEntry]] = []
        if self.has(cursor, lead):
            confirmed = self._origin.at(self.g)
            while max_bytes >= 0 and self.has_more(cursor, lead):
                count = 1 if lead is None else lead.events + 1
                entry = self._entries[count - 1]
                span = min(max(count, entry.last_g - self.g), UNBOUNDED)
                window = Window(span, count, self._view.scope, self._checksum(count))
                record = RecordRef(topic_ref(entry.topic_id), entry.partition, entry.offset)
                position = str(LivePosition(confirmed, "e", entry.sort_key, record, window))
                lead, max_bytes = Lead(count, window.checksum, entry.sort_key, position), max_bytes - size_of(entry)
                live.append((position, entry))
        return LivePage(cursor, lead, (), live)


def live_page(page: Page | None, lane: Lane | None, cursor: int, lead: Lead | None) -> LivePage:
    """Return what follows for a live client: the rest of the stamped page after its lead, and then the lane's events.

    Raises:
        Refusal: The client has received other events than the order has.
        LossInLead: See there.
    """
    stamped: Sequence[Entry] = ()
    if page is not None:
        cursor, stamped = page
        if lead is not None:
            stamped, lead = stamped[lead.events :], confirm(lead, stamped)
    if lane is None:
        return LivePage(cursor, lead, stamped)
    return lane.page(cursor, lead)._replace(stamped=stamped)


def confirm(lead: Lead, stamped: Sequence[Entry]) -> Lead | None:
    """Return what remains of a lead after the next stamped entries of its view. Raises like `live_page`."""
    prefix, left = 0, lead.events
    for entry in stamped[: lead.events]:
        if isinstance(entry, LossEntry):
            raise LossInLead
        prefix, left = _folded(prefix, entry), left - 1
    checksum = without_prefix(lead.checksum, prefix, left)
    if not left and checksum:
        raise contradiction(lead.position)
    return lead._replace(events=left, checksum=checksum) if left else None


def contradiction(position: str) -> Refusal:
    """Return the refusal for a live position whose events are not those of the order."""
    return Refusal(
        "contradiction",
        f"Live delivery differs from the order: the events before {position} are not those that the domain has there",
        remedy="Kafka removed records or slices before the job had read them, or the position was altered. Start at "
        f"{position.partition('~')[0]} to receive the unconfirmed events again, in their stamped order",
    )


def _folded(checksum: int, entry: EventEntry) -> int:
    return fold(checksum, topic_ref(entry.topic_id), entry.partition, entry.offset, crc32(entry.value or b""))
