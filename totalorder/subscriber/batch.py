"""`EventBatch`: several events at once, accessible as columns."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from dataclasses import replace
from functools import cached_property, reduce
from itertools import chain, compress, groupby, islice, repeat
from operator import attrgetter, iadd, index
from typing import TYPE_CHECKING, Any, Self, cast, overload

import numpy as np
import numpy.typing as npt

from totalorder.errors import Error
from totalorder.kafka.block import EMPTY, RecordBlock
from totalorder.sequencer.wire.arrays import numbered
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.delivery.effects import Deliveries
from totalorder.subscriber.delivery.rows import Rows
from totalorder.subscriber.event import Event, Handed, Lost, TypedEvent, events_of, position_of
from totalorder.subscriber.position import Position

if TYPE_CHECKING:
    import pyarrow as pa

Ints = npt.NDArray[np.int64]


class EventBatch[Handed: Event | Lost = Event]:
    """Consecutive events in delivery order, as returned by `poll_batch`.

    Iterating yields a Lost for each loss, then an Event for each event (a TypedEvent if there is a deserializer). `len`
    counts only the events. A batch is false if it has neither events nor losses. Pass `ack` the whole batch or any of
    its events.

    Each column has one value per event. `topic`, `kafka_topic`, `key`, `value` and `headers` are lists; `partition`,
    `offset`, `n`, `g` and `timestamp_ms` are NumPy arrays of int64.

    `batch[i]` is the event in row `i` of the columns, and `batch[i:j]` is a batch of those events. The losses belong to
    a slice that starts at the beginning, so `batch[:i]` and `batch[i:]` together hold each item once.

    Attributes:
        lost: The losses that precede the events. Always empty unless `on_lost="skip"`.
    """

    def __init__(
        self,
        lost: tuple[Lost, ...],
        parts: Sequence[Deliveries],
        origin: Position | None = None,
        deserializer: Callable[[Event], object] | None = None,
    ) -> None:
        self.lost = lost
        self.origin = origin
        self._parts = parts
        self._deserializer = deserializer

    def __len__(self) -> int:
        return sum(map(len, self._parts))

    def __bool__(self) -> bool:
        return bool(self._parts or self.lost)

    def __iter__(self) -> Iterator[Handed]:
        yield from cast("Iterable[Handed]", self.lost)
        for part in self._parts:
            yield from cast("Iterable[Handed]", self._typed(events_of(part, self.origin)))

    def _typed(self, events: Iterator[Event]) -> Iterator[Event]:
        if self._deserializer is None:
            return events
        return map(TypedEvent.of, events, repeat(self._deserializer))

    @overload
    def __getitem__(self, at: int) -> Handed: ...
    @overload
    def __getitem__(self, at: slice) -> "EventBatch[Handed]": ...
    def __getitem__(self, at: int | slice) -> "Handed | EventBatch[Handed]":
        count = len(self)
        losses = len(self.lost)
        if not isinstance(at, slice):
            if not -count <= index(at) < count:
                raise IndexError(f"index {at} is out of range for a batch of {count} events")
            return next(iter(self.split(losses + at % count)[1]))
        start, stop, step = at.indices(count)
        if step < 0:
            raise Error("A batch cannot be reversed: it is always in delivery order", remedy="Use reversed(batch)")
        head = self.split(0 if at.stop == 0 else losses + stop)[0]
        part = head.split(losses + start)[1] if at.start else head
        return part if step == 1 else part.select(row % step == 0 for row in range(len(part)))

    def __repr__(self) -> str:
        return f"{type(self).__name__}(events={len(self)}, lost={len(self.lost)}, sequence={self.sequence})"

    def split(self, most: int) -> "tuple[EventBatch[Handed], EventBatch[Handed]]":
        """Split the batch in two.

        Args:
            most: The maximum number of items, losses included, in the first batch.

        Returns:
            A batch with the first items and a batch with the rest.
        """
        lost = self.lost[:most]
        most = max(0, most - len(self.lost))
        head: list[Deliveries] = []
        tail: list[Deliveries] = []
        for part in self._parts:
            taken = min(most, len(part))
            most -= taken
            if taken == len(part):
                head.append(part)
            else:
                head += [part.part(0, taken)] if taken else []
                tail.append(part.part(taken, len(part)))
        rest = self.lost[len(lost) :]
        return self._with(lost, head), self._with(rest, tail)

    def select(self, mask: Iterable[bool]) -> "EventBatch[Handed]":
        """Return a batch with every `Lost` and the events for which `mask` is true."""
        flags = iter(mask)
        parts = []
        for part in self._parts:
            start = 0
            for keep, run in groupby(islice(flags, len(part))):
                end = start + len(list(run))
                if keep:
                    parts.append(part.part(start, end))
                start = end
        return self._with(self.lost, parts)

    def _with(self, lost: tuple[Lost, ...], parts: Sequence[Deliveries]) -> "EventBatch[Handed]":
        return EventBatch(lost, parts, self.origin, self._deserializer)

    def with_deserializer(self, deserializer: Callable[[Event], object]) -> "EventBatch[Handed]":
        """Return a copy of the batch whose events get their `payload` from `deserializer`."""
        return EventBatch(self.lost, self._parts, self.origin, deserializer)

    @property
    def sequence(self) -> int:
        """The delivery number of the last item, or 0 if the batch is empty."""
        if self._parts:
            return self._parts[-1].first + len(self._parts[-1]) - 1
        return self.lost[-1].sequence if self.lost else 0

    @property
    def position(self) -> Position:
        """The position after the last item. Store it with the results of processing the batch.

        Raises:
            Error: The batch is empty, or the domain has `min_subscriptions = 2`.
        """
        if not self:
            raise Error("An empty batch has no position", remedy="Keep your previous position")
        return self._last_position()

    def _last_position(self) -> Position:
        return position_of(self.origin, int(self.g[-1]) if self._parts else self.lost[-1].g)

    @cached_property
    def _rows(self) -> Rows:
        rows = Rows.joined([part.rows for part in self._parts])
        table = rows.table.view()
        table.flags.writeable = False  # shared with the delivery machine, which computes positions from it
        return replace(rows, table=table)

    @property
    def _columns(self) -> list[EventColumns]:
        return [part.columns for part in self._parts]

    @cached_property
    def topic(self) -> list[str]:
        """The pub/sub topic of each event."""
        return _listed(part.topics() for part in self._columns)

    @cached_property
    def kafka_topic(self) -> list[str]:
        """The Kafka topic that holds each event."""
        return [source.topic for part in self._columns for source in part.each_source()]

    @cached_property
    def partition(self) -> Ints:
        """The Kafka partition of each event."""
        return _joined(part.partitions() for part in self._columns)

    @cached_property
    def offset(self) -> Ints:
        """The Kafka offset of each event."""
        offsets = _joined(part.records.offsets for part in self._columns)
        offsets.flags.writeable = not self._parts  # like `n` and `g`
        return offsets

    @cached_property
    def key(self) -> list[bytes | None]:
        """The record key of each event."""
        return _listed(part.records.keys() for part in self._columns)

    @cached_property
    def value(self) -> list[bytes | None]:
        """The record value of each event."""
        return _listed(part.records.values() for part in self._columns)

    @cached_property
    def headers(self) -> list[tuple[tuple[str, bytes | None], ...]]:
        """The headers of each event, as pairs of name and value."""
        return _listed(part.records.headers() for part in self._columns)

    @property
    def n(self) -> Ints:
        """The topic sequence number of each event."""
        return self._rows.n

    @property
    def g(self) -> Ints:
        """The global sequence number of each event."""
        return self._rows.g

    @cached_property
    def timestamp_ms(self) -> Ints:
        """The Kafka timestamp of each event, in milliseconds since the Unix epoch."""
        return _joined(part.records.timestamps for part in self._columns)

    def position_texts(self) -> list[str]:
        """Return a text of the position after each event, for less CPU than `str(event.position)`.

        Returns:
            The texts, which `parse_position` reads. A live event whose stamp came first has that of a Position.

        Raises:
            Error: The events have no positions.
        """
        return stamped_texts(position_of(self.origin, 0), self.g) if len(self) else []

    def to_arrow(self, *, headers: bool = False) -> "pa.Table":
        """Convert the batch to an Arrow table.

        Args:
            headers: Whether to add the column `headers`, a list of structs with `key` (string) and `value` (binary).

        Returns:
            A table with the columns `topic` (dictionary-encoded), `partition`, `offset`, `key` and `value` (binary),
                `g`, `n` and `timestamp` (milliseconds, UTC). A batch of live events has no `g` and `n`.
        """
        import pyarrow as pa

        from totalorder.kafka import arrow

        parts = self._columns

        def payload(name: str, convert: Callable[[RecordBlock], Any]) -> Any:
            if parts:
                return pa.concat_arrays([convert(part.records) for part in parts])
            return pa.array(getattr(self, name), convert(EMPTY).type)

        def topics(part: EventColumns) -> Any:
            ids, indexes = numbered(part.topic, size=int(part.topic.max()) + 1)
            return pa.array([part.names[number] for number in ids.tolist()], pa.string()).take(indexes)

        topic = pa.concat_arrays(list(map(topics, parts))) if parts else pa.array(self.topic, pa.string())
        columns: dict[str, Any] = {
            "topic": topic.dictionary_encode(),
            "partition": pa.array(self.partition),
            "offset": pa.array(self.offset),
            "key": payload("key", arrow.keys),
            "value": payload("value", arrow.values),
            **({"g": pa.array(self.g), "n": pa.array(self.n)} if self._is_stamped else {}),
            "timestamp": pa.array(self.timestamp_ms).cast(pa.timestamp("ms", tz="UTC")),
            **({"headers": payload("headers", arrow.headers)} if headers else {}),
        }
        return pa.table(columns)

    @property
    def _is_stamped(self) -> bool:
        return True


def columns_of(batch: EventBatch[Any]) -> list[EventColumns]:
    """Return a batch's events as columns, in parts. A RowBatch that holds Event objects has none."""
    return batch._columns


def sequences_of(batch: EventBatch[Any]) -> Iterator[int]:
    """Return the delivery numbers of a batch's items. A stamped batch does not build its events for this."""
    if isinstance(batch, RowBatch):
        return (item.sequence for item in batch)
    runs = (range(part.first, part.first + len(part)) for part in batch._parts)
    return chain((lost.sequence for lost in batch.lost), *runs)


def bytes_of(events: EventBatch[Any] | Event) -> int:
    """Return about how many bytes the keys, values and headers of a batch or an event have."""
    if isinstance(events, Event):
        headers = sum(len(name) + len(value or b"") for name, value in events.headers) if events.headers else 0
        return len(events.key or b"") + len(events.value or b"") + headers
    if parts := events._columns:
        return sum(part.records.payload for part in parts)
    return sum(bytes_of(event) for event in events if isinstance(event, Event))


def stamped_texts(origin: Position, g: Ints) -> list[str]:
    """Return the text of the Position at each g."""
    start = str(origin.at(0))[:-1]
    return [f"{start}{each}" for each in g.tolist()]


def _listed[T](parts: Iterator[list[T]]) -> list[T]:
    """Concatenate lists that nothing else refers to."""
    return reduce(iadd, parts, next(parts, []))


def _joined(parts: Iterable[Ints]) -> Ints:
    return np.concatenate([EMPTY.offsets, *parts])


def _column(name: str, *, is_numeric: bool = False) -> Any:
    """Return a RowBatch's version of a column of EventBatch."""

    def column(batch: "RowBatch[Any]") -> list[Any] | Ints:
        if name not in ("n", "g") and batch._columns:
            return cast("list[Any] | Ints", getattr(EventBatch, name).func(batch))
        values = list(map(attrgetter(name), batch._events))
        return np.array(values, dtype=np.int64) if is_numeric else values

    column.__doc__ = getattr(EventBatch, name).__doc__
    return cached_property(column)


class RowBatch(EventBatch[Handed]):
    """An EventBatch of events that already exist as objects. It is the base of the live, relay and site batches."""

    def __init__(
        self,
        lost: tuple[Lost, ...],
        events: Sequence[Event],
        origin: Position | None = None,
        deserializer: Callable[[Event], object] | None = None,
    ) -> None:
        super().__init__(lost, (), origin, deserializer)
        self._events = events

    def __len__(self) -> int:
        return len(self._events)

    def __bool__(self) -> bool:
        return bool(self._events or self.lost)

    def __iter__(self) -> Iterator[Handed]:
        deserializer = self._deserializer
        events = self._events if deserializer is None else (each._with_payload(deserializer) for each in self._events)
        return cast("Iterator[Handed]", chain(self.lost, events))

    @property
    def _columns(self) -> list[EventColumns]:
        """The events as columns if a subclass has them in that form, and otherwise nothing."""
        return []

    def _of(self, lost: tuple[Lost, ...], events: Sequence[Event]) -> Self:
        batch = object.__new__(type(self))  # the constructors of the subclasses differ
        RowBatch.__init__(batch, lost, events, self.origin, self._deserializer)
        return batch

    def split(self, most: int) -> tuple[Self, Self]:
        """See EventBatch."""
        count = max(0, most - len(self.lost))
        return self._of(self.lost[:most], self._events[:count]), self._of(self.lost[most:], self._events[count:])

    def select(self, mask: Iterable[bool]) -> Self:
        """See EventBatch."""
        return self._of(self.lost, list(compress(self._events, mask)))

    def with_deserializer(self, deserializer: Callable[[Event], object]) -> Self:
        """See EventBatch."""
        batch = copy(self)
        batch._deserializer = deserializer
        return batch

    @property
    def sequence(self) -> int:
        """See EventBatch."""
        return (self._events or self.lost)[-1].sequence if self else 0

    def position_texts(self) -> list[str]:
        """See EventBatch."""
        return [str(event.position) for event in self._events]

    def _last_position(self) -> Position:
        return (self._events or self.lost)[-1].position

    @property
    def _is_stamped(self) -> bool:
        return all(event.is_stamped for event in self._events)

    topic, kafka_topic, key, value, headers = map(_column, ("topic", "kafka_topic", "key", "value", "headers"))
    partition, offset, n, g, timestamp_ms = (
        _column(name, is_numeric=True) for name in ("partition", "offset", "n", "g", "timestamp_ms")
    )
