"""The base class of Session and ReaderSession."""

import math
from abc import abstractmethod
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from totalorder.errors import Contradiction, Error, EventsLost, HistoryLost, Rejected, WireError
from totalorder.kafka.compacted import unread_yet
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.damage import Damage
from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.delivery.effects import Deliveries, DeliverLost, Effect
from totalorder.subscriber.delivery.event_partition import MissingEvent
from totalorder.subscriber.delivery.machine import DeliveryMachine
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.fetch.cursor import Block
from totalorder.subscriber.fetch.fetcher import DomainFetcher, FetchListener
from totalorder.subscriber.fetch.history import HistoryCheck, without_positions
from totalorder.subscriber.fetch.ready_queue import ReadyQueue
from totalorder.subscriber.fetch.shared import FetchedEvents
from totalorder.subscriber.fetch.tails import LogTails
from totalorder.subscriber.monitoring.reporter import Reporter
from totalorder.subscriber.monitoring.topic_checks import UnstampedPartitions
from totalorder.subscriber.options import Options
from totalorder.subscriber.position import Position
from totalorder.subscriber.reading.machine import ReaderMachine
from totalorder.subscriber.session.observer import Observer
from totalorder.subscriber.witness import Witness, Witnesses

if TYPE_CHECKING:  # A Reader would load the encoder of receipts.
    from totalorder.subscriber.receipts.log import ReceiptLog

_EXPLAIN_S = 10.0


class StampedSession[M: (DeliveryMachine, ReaderMachine)](FetchListener):
    """Feeds a machine with stamps and events, and queues what it orders. `loss_remedy` is the remedy for a loss."""

    _machine: M
    _origin: Position
    _tails: LogTails | None = None
    receipts: "ReceiptLog | None" = None
    """Set in a subscription that sends receipts."""

    def __init__(self, transport: Transport, options: Options, *, loss_remedy: str) -> None:
        self._transport = transport
        self._options = options
        self._clock = options.clock
        self._wall_clock = options.wall_clock
        self._names = DomainTopics(domain=options.domain)
        self._grants = Partition(self._names.grants, 0)
        repair_wait_s = options.outage_timeout_s if options.on_lost == "skip" else 0.0

        self._fetcher = DomainFetcher(
            transport,
            options.domain,
            self,
            options.reads,
            clock=options.clock,
            repair_wait_s=repair_wait_s,
            needs_all=options.first_point == "complete",
        )
        self._unread = UnstampedPartitions(transport)
        self.ready = ReadyQueue(skips_lost=options.on_lost == "skip", loss_remedy=loss_remedy)
        self.observer = self.watcher = Observer()
        """Live delivery, and the tracker of a wait for the end. The latter gets only responses and stamps."""
        self.reporter = Reporter(
            options.id or None, options.domain, options.stalled_after_s, options.clock, lambda: transport.silent_s
        )

        self.delivered_g = 0
        """The greatest g delivered to the application. A Reader's starts at its start position."""
        self.last_delivered = 0
        """The number of the last delivery to the application."""
        self.witnesses = Witnesses()
        self._last_batch = self._incarnation = 0

    @abstractmethod
    def pump(self, timeout_s: float) -> int: ...
    @abstractmethod
    def deliver_next(self) -> Event | Lost | None: ...
    @abstractmethod
    def deliver_batch(self, max_events: int) -> EventBatch[Any]: ...
    @abstractmethod
    def confirm_next(self) -> Event | Lost: ...
    @abstractmethod
    def _note_delivered(self, item: Deliveries | DeliverLost) -> int: ...
    @abstractmethod
    def _apply(self, effects: Iterable[Effect]) -> None: ...

    @property
    def machine(self) -> M:
        """The machine, for queries only."""
        return self._machine

    @property
    def available(self) -> int:
        """The number of items that are ready for the application."""
        return len(self.ready)

    @property
    def frontier_g(self) -> int:
        """The g through which every event has been taken from the ready queue."""
        g = self._machine.frontier
        return min(g, self.ready.first_g - 1) if self.ready else g

    @property
    def due_at(self) -> float:
        """When the next delivery must be a checked one, because periodic work is due."""
        return math.inf

    def next_block(self, max_events: int) -> Block | None:
        """See Blocks."""
        return self._block_through(max_events, MAX_COUNT)

    def _block_through(self, max_events: int, through: int) -> Block | None:
        """Return up to `max_events` ready events, with no g above `through`."""
        if (found := self.ready.block(max_events)) is None or not (size := found.count_through(through)):
            return None

        def batch(rows: range) -> EventBatch[Any]:
            return EventBatch((), [found.part(rows.start, rows.stop)], self.ready.origin)

        return Block(size, batch, lambda rows: self.confirm_block(len(rows)))

    def confirm_block(self, count: int) -> None:
        """Like `confirm_next`, for the first events of the next block."""
        self._note_delivered(self.ready.take_block(count))

    def _take_batch(self, max_events: int, through: int) -> EventBatch[Any]:
        """Deliver up to `max_events` ready items, with no g above `through`."""
        lost: list[Lost] = []
        parts: list[Deliveries] = []
        room = budget.BATCH_BYTES

        while (
            max_events > 0
            and room > 0
            and (item := self.ready.take(max_events, through, events_only=bool(parts))) is not None
        ):
            if isinstance(item, DeliverLost):
                lost.append(Lost.of(item, self.ready.origin))
            else:
                parts.append(item)
                room -= item.records.payload
            max_events -= self._note_delivered(item)
        return EventBatch(tuple(lost), parts, self.ready.origin)

    def attach(self, observer: Observer, fetched: FetchedEvents, tails: LogTails) -> None:
        """Report to live delivery, and use the records that it has fetched. Call it before the start."""
        self.observer = observer
        self._tails = tails
        self._fetcher.share_events(fetched)

    def poll_aside(self, topic: str, timeout_s: float) -> list[Record]:
        """See DomainFetcher."""
        return self._fetcher.poll_aside(topic, timeout_s)

    def has_read_stamps(self, ends: Mapping[int, int] | None = None) -> bool:
        """Return whether the stamps partitions are read up to these offsets, or else up to their current ends."""
        partitions = self._fetcher.stamps
        if ends is None:
            ends = {at.number: end for at, end in self._transport.end_offsets(partitions, once=True).items()}
        return all(self._transport.position(at) >= ends.get(at.number, 0) for at in partitions)

    def _skip_live(self) -> bool:
        """Spare the machine the records of live deliveries. Returns whether that has made stamps ready."""
        ready = len(self.ready)
        if ends := self.observer.newly_delivered():
            self._fetcher.skip(ends)
            self._apply(self._machine.delivered_live(ends))
        return len(self.ready) > ready

    def _note_batch(self, batch: StampedBatch) -> None:
        """Keep a batch that the machine has taken as a witness, unless the machine may have ignored it as stale."""
        newest = self.witnesses.newest
        is_in_order = batch.batch > self._last_batch or (newest is not None and batch.g < newest.g)
        if batch.g and is_in_order and batch.incarnation >= self._incarnation:
            self._last_batch = max(self._last_batch, batch.batch)
            self._incarnation = batch.incarnation
            self.witnesses.add(Witness(batch.g, batch.time_ms))

    def explain(self, error: BaseException) -> HistoryLost | None:
        """Return the cause of a fatal error, if it is that Kafka has lost stamps which this session has read.

        A restore shows as a truncated log or as any contradiction. The session cannot read afterwards.
        """
        origin = self._origin
        witness = self.witnesses.newest
        if witness is None or not isinstance(error, Contradiction | EventsLost | Rejected | WireError):
            return None
        deadline = self._clock() + _EXPLAIN_S

        def polled(_: list[Record], received: bool) -> None:
            if not received and self._clock() >= deadline:
                raise unread_yet(self._names.stamps, _EXPLAIN_S, "outage_timeout_s")

        with suppress(Error):  # the original error stands
            if self._transport.topic_id(self._names.stamps) != origin.log:
                return None
            self._stop_reading()
            check = HistoryCheck(self._transport, origin.domain, polled)
            try:
                check.require(origin.at(self._resume_g()), "this process has reached", witness)
            except HistoryLost as lost:
                return without_positions(lost) if self.ready.origin is None else lost
        return None

    def _stop_reading(self) -> None:
        self._fetcher.stop()
        self._transport.stop(self._grants)

    def _resume_g(self) -> int:
        """Return the g after which a successor of this session would start."""
        return self.delivered_g

    @property
    def may_lack_repairs(self) -> bool:
        """See DomainFetcher."""
        return self._fetcher.may_lack_repairs

    def take_damage(self, damage: Damage, /) -> None:
        """See FetchListener."""
        self._apply(self._machine.note_damage(damage))

    def take_truncated(self, source: Source, /) -> None:
        """See FetchListener."""
        self._apply(self._machine.note_truncated(source))

    def missing_event(self) -> MissingEvent | None:
        """See FetchListener."""
        return self._machine.missing

    def take_removed(self, source: Source, end: int, /, *, is_compacted: bool) -> None:
        """See FetchListener."""
        if not is_compacted and (missing := self._machine.missing) is not None:
            self.ready.note_gap(source, missing.offset, end)
        self._apply(self._machine.removed(source, end, is_compacted=is_compacted))
