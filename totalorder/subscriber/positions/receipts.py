"""Buffers a record of each delivery until its receipt is written to Kafka."""

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Generic, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt

from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.receipts import Receipts, encode_receipts
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.effects import DeliverCompacted, Deliveries, DeliverLost
from totalorder.subscriber.delivery.rows import OFFSET, SOURCE, TOPIC, G, N, Row, renumber
from totalorder.subscriber.positions import carried_receipts

T = TypeVar("T")
Ints = npt.NDArray[np.int64]
_Item = Deliveries | DeliverCompacted | DeliverLost
_SEND_AFTER_S = 1.0
_MAX_RECEIPTS = 10_000


class _Span(NamedTuple):
    """Consecutive deliveries made in the same millisecond.

    `columns` is a part of `Rows.table`. Topic and source index `names` and `sources`.
    Payloads are not kept.
    """

    columns: Ints
    names: Mapping[int, str]
    sources: Sequence[Source]
    generation: int
    first: int
    delivered_through: int
    lost: bool
    delivered_ms: int
    compacted: bool = False

    @classmethod
    def of(cls, item: _Item, start: int, end: int, generation: int, delivered_ms: int) -> "_Span":
        """Create the span for events `start:end` of a block, or for a loss, which ignores the range."""
        if isinstance(item, Deliveries):
            columns, first = item.rows.table[:, start:end], item.first + start
            through, lost = item.delivered_through, False
            return cls(columns, item.names, item.sources, generation, first, through, lost, delivered_ms)
        if isinstance(item, DeliverCompacted):
            columns, first = item.rows.table[:, start:end], item.first + start
            return cls(columns, item.names, item.sources, generation, first, 0, True, delivered_ms, compacted=True)
        row = Row(topic=0, n=item.n, g=item.g, source=0, offset=item.begin + item.reused, crc=0, mark=0)
        columns = np.array([row], np.int64).T
        names, through = {0: item.topic or item.source.topic}, item.g if item.tag else 0
        return cls(columns, names, [item.source], generation, item.sequence, through, True, delivered_ms)


class ReceiptLog:
    """Sends receipts in delivery order. A failed send is retried, so a receipt may be duplicated but is not dropped.

    Nothing is buffered or sent before `open`. `clock` gives monotonic seconds, `wall_clock` seconds since the epoch.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        domain: str,
        id: str,  # noqa: A002
        nonce: str,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
    ) -> None:
        self._transport, self._domain, self._id, self._nonce = transport, domain, id, nonce
        self._clock, self._wall_clock = clock, wall_clock
        self._partition: Partition | None = None
        self.after_g = 0
        """Events up to this g precede the subscription and get no receipts."""
        self._waiting: list[_Span] = []
        self._count = 0
        self._last: _Item | None = None
        """The block of the open span, which is not in `_waiting` yet. The next line has its range, generation and time.
        """
        self._start = self._end = self._generation = self._ms = 0
        self._send_at = 0.0
        self._carried: list[str] = []
        """The encoded receipts of the first `_carried_spans` spans, which position records carry until sent."""
        self._carried_spans = 0
        self._acknowledged: Callable[[], int] | None = None
        self._held: deque[_Span] = deque()

    def hold(self, acknowledged: Callable[[], int] | None) -> None:
        """Keep back the receipts after the delivery number that `acknowledged` returns. None sends all again.

        Concurrent handlers receive an event some time after its delivery, or never if the process stops first.
        """
        self._close_span()
        self._acknowledged = acknowledged
        self._release()

    def _release(self) -> None:
        through = math.inf if self._acknowledged is None else self._acknowledged()
        while self._held and (span := self._held[0]).first <= through:
            count = int(min(span.columns.shape[1], through - span.first + 1))
            self._held.popleft()
            if count < span.columns.shape[1]:
                self._held.appendleft(span._replace(columns=span.columns[:, count:], first=span.first + count))
            if not self._count:
                self._send_at = self._clock() + _SEND_AFTER_S
            self._waiting.append(span._replace(columns=span.columns[:, :count]))
            self._count += count

    def open(self, partition: Partition) -> None:
        """Start recording deliveries and sending their receipts to `partition`."""
        self._partition = partition

    def note(self, item: _Item, start: int, end: int, generation: int) -> None:
        """Record that events `start:end` of a block, or a loss, are being delivered under `generation`."""
        if self._partition is None or (self.after_g and _g(item, start) <= self.after_g):
            return
        if isinstance(item, DeliverLost):
            if not item.is_early:
                self._note(item, start, end, generation)
        elif item.early:
            # Like events before the subscription, those before their topic's grant get no receipts.
            is_granted = np.isin(item.rows.topic[start:end], list(item.early), invert=True)
            edges = start + np.flatnonzero(np.diff(is_granted, prepend=False, append=False))
            for first, until in edges.reshape(-1, 2).tolist():
                self._note(item, first, until, generation)
        else:
            self._note(item, start, end, generation)

    def _note(self, item: _Item, start: int, end: int, generation: int) -> None:
        if self._acknowledged is not None:
            self._held.append(_Span.of(item, start, end, generation, int(self._wall_clock() * 1000)))
            return
        if not self._count:
            self._send_at = self._clock() + _SEND_AFTER_S
        self._count += end - start
        now_ms = int(self._wall_clock() * 1000)
        if self._last is item and self._end == start and self._generation == generation and self._ms == now_ms:
            self._end = end
            return
        self._close_span()
        self._last, self._start, self._end, self._generation, self._ms = item, start, end, generation, now_ms

    def note_next(self, item: Deliveries | DeliverLost, at: int, generation: int) -> None:
        """Record one event. If it directly follows the previous one in its block, reuse that delivery time."""
        is_plain = not self.after_g and isinstance(item, Deliveries) and not item.early
        if self._last is item and self._end == at and self._generation == generation and is_plain:
            self._end += 1
            self._count += 1
        else:
            self.note(item, at, at + 1, generation)

    def _close_span(self) -> None:
        if self._last is not None:
            self._waiting.append(_Span.of(self._last, self._start, self._end, self._generation, self._ms))
            self._last = None

    @property
    def due(self) -> bool:
        """Whether the oldest unsent receipt has waited long enough."""
        self._release()
        return bool(self._count) and self._clock() >= self._send_at

    @property
    def full(self) -> bool:
        """Whether the buffer is full."""
        return self._count >= _MAX_RECEIPTS

    def carry(self) -> bool:
        """Add all buffered receipts to `headers`, unless they are too many. Return whether they were added."""
        self._release()
        if self._count > carried_receipts.MAX_RECEIPTS:
            return False
        self._close_span()
        for span in self._waiting[self._carried_spans :]:
            for at, row in enumerate(map(Row._make, span.columns.T.tolist())):
                flags = int(row.g <= span.delivered_through), int(span.lost), int(span.compacted)
                numbers = row.offset, row.n, row.g, span.generation, span.first + at, span.delivered_ms
                self._carried.append(
                    carried_receipts.encode_row(span.names[row.topic], span.sources[row.source], *numbers, *flags)
                )
        self._carried_spans = len(self._waiting)
        return True

    @property
    def headers(self) -> list[tuple[str, bytes]]:
        """The headers that every position record needs, because compaction keeps only the newest."""
        if not self._carried:
            return []
        return [(carried_receipts.HEADER, carried_receipts.encode_carried(self._nonce, self._carried))]

    def forward(self, receipts: Receipts, partition: Partition, timeout_s: float | None = None) -> None:
        """Send receipts of any process of this id."""
        for record in encode_receipts(receipts):
            self._transport.send(
                partition, self._id.encode(), record.value, headers=record.headers, timeout_s=timeout_s
            )

    def send(self, timeout_s: float | None = None) -> None:
        """Send all buffered receipts. After BrokerUnavailable they are all kept, and due again shortly."""
        self._release()
        if self._partition is None or not self._count:
            return
        self._close_span()
        try:
            self.forward(self._receipts(), self._partition, timeout_s)
            self._waiting.clear()
            self._carried.clear()
            self._count = self._carried_spans = 0
        finally:
            self._send_at = self._clock() + _SEND_AFTER_S

    def _receipts(self) -> Receipts:
        spans, topics, sources = self._waiting, _Directory[str](), _Directory[Source]()
        sizes = np.array([span.columns.shape[1] for span in spans])
        n, g, offset = (np.concatenate([span.columns[field] for span in spans]) for field in (N, G, OFFSET))
        starts = sizes.cumsum() - sizes
        return Receipts(
            domain=self._domain,
            id=self._id,
            nonce=self._nonce,
            topic=topics.indexes([(span.columns[TOPIC], span.names) for span in spans]),
            source=sources.indexes([(span.columns[SOURCE], span.sources) for span in spans]),
            topics=topics.values,
            sources=sources.values,
            generation=np.array([span.generation for span in spans]).repeat(sizes),
            sequence=(np.array([span.first for span in spans]) - starts).repeat(sizes) + np.arange(len(g)),
            n=n,
            g=g,
            offset=offset,
            redelivered=g <= np.array([span.delivered_through for span in spans]).repeat(sizes),
            lost=np.array([span.lost for span in spans]).repeat(sizes),
            compacted=np.array([span.compacted for span in spans]).repeat(sizes),
            delivered_ms=np.array([span.delivered_ms for span in spans]).repeat(sizes),
        )


def _g(item: _Item, start: int) -> int:
    return item.g if isinstance(item, DeliverLost) else int(item.rows.g[start])


class _Directory(Generic[T]):
    """Dictionary-encodes values: a column stores indexes into `values`."""

    def __init__(self) -> None:
        self._indexes: dict[T, int] = {}

    @property
    def values(self) -> tuple[T, ...]:
        """The distinct values, in index order."""
        return tuple(self._indexes)

    def indexes(self, columns: Iterable[tuple[Ints, Mapping[int, T] | Sequence[T]]]) -> Ints:
        """Re-encode columns, each given with its own lookup table, as one column of indexes into `values`."""
        found = []
        # Consecutive columns from one block or machine share a lookup table.
        for _, alike in groupby(columns, lambda column: id(column[1])):
            parts = list(alike)
            numbers, values = np.concatenate([part for part, _ in parts]), parts[0][1]
            found.append(renumber(numbers, partial(self._index, values)))
        return np.concatenate(found)

    def _index(self, values: Mapping[int, T] | Sequence[T], number: int) -> int:
        return self._indexes.setdefault(values[number], len(self._indexes))
