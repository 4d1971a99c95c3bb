"""Turns a relay's updates into the events and batches that a Reader would return."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from totalorder.errors import EventsLost
from totalorder.relay.client.stream import Update
from totalorder.relay.core.spans import Entry, LossEntry
from totalorder.subscriber import Event, Lost, Position, TypedEvent
from totalorder.subscriber.batch import RowBatch
from totalorder.subscriber.event import Handed


class Inbox:
    """The entries that were received and not yet delivered."""

    def __init__(
        self, start: Position, until: Position | None, *, skips_lost: bool, deserializer: Callable[[Event], Any] | None
    ) -> None:
        self._origin, self._until = start.at(0), None if until is None else until.g
        self._skips_lost, self._deserializer = skips_lost, deserializer
        self._entries: deque[Entry] = deque()
        self._delivered_g = self._received_g = start.g
        self._sequence = 0

    def __bool__(self) -> bool:
        return bool(self._entries)

    @property
    def position(self) -> Position:
        """The position of the last event that was delivered, or the start."""
        return self._origin.at(self._delivered_g)

    @property
    def frontier(self) -> Position:
        """The position up to which all events were delivered."""
        return self._origin.at(self._entries[0].g - 1 if self._entries else self._received_g)

    @property
    def finished(self) -> bool:
        """Whether all events up to `until` were delivered."""
        return self._until is not None and self._received_g >= self._until and not self._entries

    def add(self, update: Update) -> None:
        """Append an update's entries, as far as `until`. Adding an update again has no effect."""
        through = update.position.g if self._until is None else min(update.position.g, self._until)
        after = max(self._received_g, self._entries[-1].g if self._entries else 0)
        self._entries += [entry for entry in update.entries if after < entry.g <= through]
        self._received_g = max(self._received_g, through)

    def take(self) -> Event | Lost:
        """Return the next event or loss. A loss that is not skipped raises EventsLost and stays next."""
        e, origin, sequence = self._entries[0], self._origin, self._sequence + 1
        if isinstance(e, LossEntry) and not self._skips_lost:
            raise EventsLost(
                f"Events were deleted from Kafka: {e.kafka_topic}[{e.partition}], offsets {e.first_offset} to "
                f"{e.last_offset} (g {e.g})",
                remedy='Use on_lost="skip" (--on-lost skip) to receive a Lost in their place',
            )
        self._entries.popleft()
        self._sequence, self._delivered_g = sequence, e.g
        if isinstance(e, LossEntry):
            place = (e.topic, e.kafka_topic, e.topic_id, e.partition, e.first_offset, e.last_offset)
            return Lost(*place, e.n, e.g, None, sequence, origin)
        record = (e.topic, e.kafka_topic, e.topic_id, e.partition, e.offset, e.key, e.value, e.headers, e.timestamp_ms)
        event = Event(*record, e.n, e.g, {}, None, sequence, origin)
        return event if self._deserializer is None else TypedEvent.of(event, self._deserializer)

    def take_batch(self, max_events: int) -> "RelayBatch[Any]":
        """Return the next losses and then the next events, up to the next loss."""
        items: list[Event | Lost] = []
        while self._entries and len(items) < max_events:
            if items and isinstance(items[-1], Event) and isinstance(self._entries[0], LossEntry):
                break
            items.append(self.take())
        return RelayBatch(items, self._origin)


class RelayBatch(RowBatch[Handed]):
    """An EventBatch whose events came from a relay."""

    def __init__(self, items: Sequence[Event | Lost], origin: Position | None) -> None:
        lost = tuple(item for item in items if isinstance(item, Lost))
        super().__init__(lost, [item for item in items if isinstance(item, Event)], origin)
