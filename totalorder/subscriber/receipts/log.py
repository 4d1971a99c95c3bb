"""Buffers a record of each delivery until its outcome is known and its receipt is written to Kafka (docs/adr/0071).

A span of deliveries is first held, then released, and then sent. It is released when the application has acknowledged
it, or when the process ends. Nothing about it changes after that, so duplicate receipts are identical.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import numpy as np

from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.receipts import Receipts, encode_receipts
from totalorder.subscriber.delivery.columns import EventPlaces
from totalorder.subscriber.delivery.effects import DeliverCompacted, Deliveries, DeliverLost
from totalorder.subscriber.receipts import carried
from totalorder.subscriber.receipts.journal import DeliveryJournal
from totalorder.subscriber.receipts.spans import Item, Span, columns_of, report_of
from totalorder.subscriber.receipts.step_log import StepLog

_SEND_AFTER_S = 1.0
_MAX_RECEIPTS = 10_000


class LiveNumbers(Protocol):
    """What the log needs of `live.ledger.Ledger`, which numbers the deliveries of a live subscriber."""

    acknowledged: int

    @property
    def late(self) -> Mapping[Any, int]: ...


class ReceiptLog:
    """Sends receipts in the stamps' order. A failed send is retried, so a receipt may be duplicated but is not dropped.

    Nothing is buffered or sent before `open`. `clock` gives monotonic seconds, `wall_clock` seconds since the epoch.
    `acknowledged` returns the stamped session's last acknowledged delivery number. `labels` has the subscriber's
    `replica_of` and `code_version`, as far as they are set.

    Attributes:
        journal: What the application has done with the deliveries.
        after_g: Events up to this g precede the subscription.
        live: If this is set, the application has its own delivery numbers, and `restate` must follow each delivery.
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
        acknowledged: Callable[[], int],
        labels: Mapping[str, str] = {},
    ) -> None:
        self._labels = labels
        self._transport = transport
        self._domain = domain
        self._id = id
        self._nonce = nonce
        self._clock = clock
        self._wall_clock = wall_clock
        self._acknowledged = acknowledged
        self._partition: Partition | None = None
        self.journal = DeliveryJournal(wall_clock)
        self.after_g = 0
        self.live: LiveNumbers | None = None

        self._held: deque[Span] = deque()
        self._newest: Span | None = None
        """The span of the last delivery to the application, while it is held."""
        self._newest_item: Item | None = None
        self._released: list[Span] = []
        self._released_count = self._count = 0
        """The number of released deliveries, and that plus those noted since the last release."""
        self._send_at = 0.0
        self._carried = carried.CarriedReceipts(nonce, labels)
        self._carried_spans = 0
        """How many of the released spans are in `_carried`, which position records carry until they are sent."""

        self._highest = 0
        """The highest of the application's numbers that was released."""
        self._shifts = StepLog()
        """With `live`, how many inferred and compacted events precede each of the application's numbers."""
        self._has_late = False

    def open(self, partition: Partition) -> None:
        """Start recording deliveries and sending their receipts to `partition`."""
        self._partition = partition

    # --- deliveries ---------------------------------------------------------------------------------------------------

    def note(self, item: Item, start: int, end: int, generation: int) -> None:
        """Record that events `start:end` of a block, or a loss, are being delivered under `generation`."""
        if self._partition is None:
            return
        self._count += end - start
        span = self._newest
        if self._newest_item is item and span is not None and span.end == start and span.generation == generation:
            span.end = end
            return

        self._held.append(span := Span.of(item, start, end, generation))
        if isinstance(item, DeliverCompacted):
            span.number, span.noted_ms = span.first, self._now_ms()
        else:
            span.number = span.first if self.live is None else None
            self._newest = span
            self._newest_item = item

    def note_inferred(self, item: Deliveries | DeliverLost, count: int, generation: int) -> None:
        """Record that the first `count` events are dropped, because a previous process has finished them."""
        self.note(item, 0, count, generation)
        if (span := self._newest) is not None:
            span.number, span.noted_ms, span.is_inferred = span.first, self._now_ms(), True
            self._newest = None

    def restate(self, number: int, *, records: EventPlaces | None = None, is_out_of_order: bool = False) -> None:
        """Complete the last delivery that was noted with the application's number of its first event.

        `records` are those that the application got before these stamps. They go into the receipts in place of the
        stamps' records, so that the audits can see a difference.
        """
        span = self._newest
        self._newest = None
        if span is None:
            return

        span.number = number
        span.is_out_of_order = is_out_of_order
        self._has_late |= is_out_of_order

        if records is not None:
            span.table, span.start, span.end = span.table[:, span.start : span.end], 0, len(span)
            span.records = records
            span.is_live = True
            span.is_lost = False
        elif len(self._held) > 1 and self._held[-1] is span and _continues(self._held[-2], span):
            self._held.pop()
            self._held[-1].end = span.end

    def _now_ms(self) -> int:
        return int(self._wall_clock() * 1000)

    # --- outcomes -----------------------------------------------------------------------------------------------------

    def _last_acknowledged(self) -> int:
        return self._acknowledged() if self.live is None else self.live.acknowledged

    def _release(self) -> None:
        """Release the deliveries whose outcomes are final, until the buffer is full."""
        if self._held:
            self._release_through(self.journal.finished_through(self._last_acknowledged()), _MAX_RECEIPTS)
        self._count = self._released_count

    def end(self) -> None:
        """Release every delivery with the outcome that it has now. No more will be acknowledged."""
        self._release_through(self.journal.end(self._last_acknowledged()), None)
        self._held.clear()
        self._newest = None
        self._count = self._released_count

    def _release_through(self, last: int, limit: int | None) -> None:
        held = self._held
        while held and (number := held[0].number) is not None and (limit is None or self._released_count < limit):
            span = held[0]
            count = len(held[0])
            is_replayed = number <= 0  # see `live.replay`
            if span.noted_ms is None:
                count = min(count, (0 if is_replayed else last) - number + 1)
            if count <= 0:
                return

            span = span.split(count) if count < len(span) else held.popleft()
            if span is self._newest:
                self._newest = None
            if is_replayed:
                span.noted_ms = self._now_ms()
                span.is_inferred = True
            if not self._released:
                self._send_at = self._clock() + _SEND_AFTER_S
            self._add_released(span, number)

    def _add_released(self, span: Span, number: int) -> None:
        """Give the span its place in the application's order, in which inferred and compacted events count too."""
        shift = self._shifts.last
        if self.live is None:
            span.index = span.first
        elif span.noted_ms is not None:
            span.index = self._highest + shift + 1
            self._shifts.set(self._highest + 1, shift + len(span))
        elif number > self._highest:
            span.index, self._highest = number + shift, number + len(span) - 1
        else:  # a late event with a higher number was stamped before it
            span.index = number + int(np.max(self._shifts.between(number, number)))
        self._released.append(span)
        self._released_count += len(span)

    # --- sending ------------------------------------------------------------------------------------------------------

    @property
    def due(self) -> bool:
        """Whether the oldest released receipt has waited long enough."""
        self._release()
        return bool(self._released) and self._clock() >= self._send_at

    @property
    def full(self) -> bool:
        """Whether the buffer may be full, so that `send` must be called."""
        return self._count >= _MAX_RECEIPTS

    @property
    def room(self) -> int:
        """How many deliveries may be noted until then."""
        return _MAX_RECEIPTS - self._count

    def carry(self) -> bool:
        """Add all released receipts to `headers`, unless they are too many. Return whether they were added."""
        self._release()
        if self.full or self._count > carried.MAX_RECEIPTS:
            return False
        for span in self._released[self._carried_spans :]:
            if not self._carried.add(span, report_of(span, len(span), self.journal), self.after_g):
                return False
            self._carried_spans += 1
        return True

    @property
    def headers(self) -> list[tuple[str, bytes]]:
        """The headers that every position record needs, because compaction keeps only the newest."""
        return self._carried.headers

    def forward(self, receipts: Receipts, partition: Partition, timeout_s: float | None = None) -> None:
        """Send receipts of any process of this id."""
        for record in encode_receipts(receipts):
            self._transport.send(
                partition, self._id.encode(), record.value, headers=record.headers, timeout_s=timeout_s
            )

    def send(self, timeout_s: float | None = None) -> None:
        """Send the receipts of all final outcomes. After BrokerUnavailable they are kept, and due again shortly."""
        self._release()
        while self._partition is not None and self._released:
            spans = self._next_spans()
            try:
                columns: dict[str, Any] = columns_of(spans, self.journal, self.after_g) | dict(self._labels)
                receipts = Receipts(domain=self._domain, id=self._id, nonce=self._nonce, **columns)
                self.forward(receipts, self._partition, timeout_s)
                self._forget(spans)
                self._release()
            finally:
                self._send_at = self._clock() + _SEND_AFTER_S

    def _next_spans(self) -> list[Span]:
        """Return the spans for one record. Only `end` releases more than that."""
        count = 0
        for at, span in enumerate(self._released):
            if count >= _MAX_RECEIPTS:
                return self._released[:at]
            count += len(span)
        return self._released[:]

    def _forget(self, sent: list[Span]) -> None:
        del self._released[: len(sent)]
        self._released_count -= sum(map(len, sent))
        self._carried.clear()
        self._carried_spans = 0

        in_order = (span for span in reversed(sent) if span.noted_ms is None and not span.is_out_of_order)
        if (last := next(in_order, None)) is None or last.number is None:
            return
        needed = [last.number + len(last), *(() if self.live is None else self.live.late.values())]
        if self._has_late:
            needed += (span.number for span in (*self._released, *self._held) if span.is_out_of_order and span.number)
        self.journal.forget(min(needed) - 1)
        self._shifts.forget(min(needed) - 1)


def _continues(earlier: Span, later: Span) -> bool:
    """Return whether two spans of stamped deliveries can be one."""
    if earlier.table is not later.table or earlier.end != later.start or earlier.generation != later.generation:
        return False
    if earlier.noted_ms is not None or earlier.is_out_of_order or later.is_out_of_order:
        return False
    return earlier.number is not None and earlier.number + len(earlier) == later.number
