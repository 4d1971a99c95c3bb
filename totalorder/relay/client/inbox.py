"""Turns a relay's updates into the events and batches that a Reader would return."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from totalorder.errors import EventsLost
from totalorder.relay.client.stream import Update
from totalorder.relay.core.spans import START, Entry, EventEntry, LossEntry
from totalorder.subscriber import Event, LiveEvent, LivePosition, Lost, Position
from totalorder.subscriber.batch import RowBatch
from totalorder.subscriber.event import Handed
from totalorder.subscriber.live.events import LiveBatch
from totalorder.subscriber.live.places import PositionParts
from totalorder.subscriber.live_position import AnyPosition, confirmed_of, witness_of
from totalorder.subscriber.position import witnessed
from totalorder.subscriber.witness import Witnesses


class Inbox:
    """The updates that were received and not yet delivered. Another thread may append to `updates`.

    Args:
        start: Where reading started.
        until: The position with which it ends.
        skips_lost: Whether a loss is delivered, or else raised.
        is_live: Whether to deliver LiveEvents. All positions are then live ones, because only those always compare.
        on_room: Called when an update was removed.
    """

    def __init__(
        self,
        start: AnyPosition,
        until: Position | None,
        *,
        skips_lost: bool,
        is_live: bool,
        on_room: Callable[[], None],
    ) -> None:
        self.updates: deque[Update] = deque()
        self._witnesses = Witnesses()
        self.origin = witnessed(confirmed_of(start).at(0), self._witnesses)
        self._until = None if until is None else until.g
        self._skips_lost, self._is_live, self._on_room = skips_lost, is_live, on_room
        self._key = start.key if isinstance(start, LivePosition) else START
        """A lower bound on the sort keys of the events to come."""
        self._start = self._passed = self._between(start)
        self._last: Event | Lost | None = None
        self._taken: tuple[Update | None, int] = None, 0
        """An update and the number of its delivered entries, in one value so that no interrupt can separate them."""
        self.delivered = self.losses = self.delivered_live = 0

    def add(self, update: Update) -> None:
        """Append the next update."""
        self._witnesses.add(witness_of(update.position))
        self.updates.append(update)

    def _between(self, position: AnyPosition) -> AnyPosition:
        """Return a point between events as the kind of position that the application gets."""
        return LivePosition(position, "f", self._key) if self._is_live and isinstance(position, Position) else position

    def _next(self) -> tuple[Update, int] | None:
        """Return the next entry's update and index, after removing the updates that are delivered."""
        while self.updates:
            update, until = self.updates[0], self._until
            index = self._taken[1] if self._taken[0] is update else 0
            if index < len(update.entries) and (until is None or update.entries[index].g <= until):
                return update, index
            is_beyond = until is not None and confirmed_of(update.position).g > until
            self._passed = self._between(self.origin.at(until or 0) if is_beyond else update.position)
            self.updates.popleft()
            self._on_room()
        return None

    @property
    def front(self) -> Entry | None:
        """The next entry, if it has arrived."""
        found = self._next()
        return None if found is None else found[0].entries[found[1]]

    @property
    def ready(self) -> int:
        """The number of entries that wait for the application."""
        return 0 if (found := self._next()) is None else sum(len(u.entries) for u in list(self.updates)) - found[1]

    @property
    def position(self) -> AnyPosition:
        """The position of the last event that was delivered, or the start."""
        return self._start if self._last is None else self._last.position

    @property
    def frontier(self) -> AnyPosition:
        """The position up to which all events were delivered."""
        if (found := self._next()) is None:
            return self._passed
        update, index = found
        if g := update.entries[index].g:
            return self._between(self.origin.at(g - 1))
        return self._between(update.positions[index - 1]) if index else self._passed

    @property
    def finished(self) -> bool:
        """Whether all events up to `until` were delivered."""
        return self._until is not None and self._next() is None and confirmed_of(self._passed).g >= self._until

    def take(self) -> Event | Lost | None:
        """Return the next event or loss. A loss that is not skipped raises EventsLost and stays next."""
        if (found := self._next()) is None:
            return None
        update, index = found
        e = update.entries[index]
        item = self._lost(e) if isinstance(e, LossEntry) else self._event(e, update.positions[index : index + 1])
        self._taken, self._last, self.delivered = (update, index + 1), item, item.sequence
        return item

    def _lost(self, e: LossEntry) -> Lost:
        if not self._skips_lost:
            raise EventsLost(
                f"Events were deleted from Kafka: {e.kafka_topic}[{e.partition}], offsets {e.first_offset} to "
                f"{e.last_offset} (g {e.g})",
                remedy='Use on_lost="skip" (--on-lost skip) to receive a Lost in their place',
            )
        self.losses += 1
        location = (e.topic, e.kafka_topic, e.topic_id, e.partition, e.first_offset, e.last_offset)
        return Lost(*location, e.n, e.g, None, self.delivered + 1, self.origin)

    def _event(self, e: EventEntry, position: Sequence[AnyPosition]) -> Event:
        record = (e.topic, e.kafka_topic, e.topic_id, e.partition, e.offset, e.key, e.value, e.headers, e.timestamp_ms)
        event = Event(*record, e.n, e.g, {}, None, self.delivered + 1, self.origin)
        if not self._is_live:
            return event
        at = (e.topic_id, e.partition, e.offset)
        if position and isinstance(live := position[0], LivePosition) and live.window is not None:
            self._key, self.delivered_live = live.key, self.delivered_live + 1
            parts = PositionParts(live.confirmed.g, "e", live.key, at, (*live.window, 0))
        else:
            parts = PositionParts(e.g, "b", self._key, at, None)
        return LiveEvent.without_stamp(event, event.sequence, parts)

    def take_batch(self, max_events: int) -> RowBatch[Any]:
        """Return the next losses and then the next events, up to the next loss."""
        items: list[Event | Lost] = []
        while len(items) < max_events:
            if items and isinstance(items[-1], Event) and not isinstance(self.front, EventEntry):
                break
            if (item := self.take()) is None:
                break
            items.append(item)
        if not self._is_live:
            return RelayBatch(items, self.origin)
        lost = tuple(item for item in items if isinstance(item, Lost))
        return LiveBatch(lost, [item for item in items if isinstance(item, Event)], self.origin)


class RelayBatch(RowBatch[Handed]):
    """An EventBatch whose events came from a relay."""

    def __init__(self, items: Sequence[Event | Lost], origin: Position | None) -> None:
        lost = tuple(item for item in items if isinstance(item, Lost))
        super().__init__(lost, [item for item in items if isinstance(item, Event)], origin)
