"""The base class of Session and ReaderSession."""

from abc import abstractmethod
from collections.abc import Iterable
from typing import Any, Generic, TypeVar

from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.delivery.effects import Deliveries, DeliverLost, Effect
from totalorder.subscriber.delivery.event_partition import MissingEvent
from totalorder.subscriber.delivery.machine import DeliveryMachine
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.fetch.fetcher import DomainFetcher, FetchListener
from totalorder.subscriber.fetch.ready_queue import ReadyQueue
from totalorder.subscriber.fetch.shared import FetchedEvents
from totalorder.subscriber.monitoring.reporter import Reporter
from totalorder.subscriber.monitoring.topic_checks import UnstampedPartitions
from totalorder.subscriber.options import Options
from totalorder.subscriber.reading.machine import ReaderMachine
from totalorder.subscriber.session.observer import Observer

M = TypeVar("M", DeliveryMachine, ReaderMachine)


class StampedSession(FetchListener, Generic[M]):
    """Feeds a machine with stamps and events, and queues what it orders. `loss_remedy` is the remedy for a loss."""

    _machine: M

    def __init__(self, transport: Transport, options: Options, *, loss_remedy: str) -> None:
        self._transport, self._options = transport, options
        self._clock, self._wall_clock = options.clock, options.wall_clock
        self._names = DomainTopics(domain=options.domain)
        self._grants = Partition(self._names.grants, 0)
        self._fetcher = DomainFetcher(transport, options.domain, self, options.reads)
        self._unread = UnstampedPartitions(transport)
        self.ready = ReadyQueue(skips_lost=options.on_lost == "skip", loss_remedy=loss_remedy)
        self.observer = self.watcher = Observer()
        """Live delivery, and the tracker of a wait for the end. The latter gets only responses and stamps."""
        self.reporter = Reporter(
            options.id or None, options.domain, options.stalled_after_s, options.clock, lambda: transport.silent_s
        )
        self.delivered_g = 0
        """The greatest g delivered to the application. A Reader's starts at its start position."""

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
    def at_once(self) -> Event | None: ...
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

    def attach(self, observer: Observer, fetched: FetchedEvents) -> None:
        """Report to live delivery, and use the records that it has fetched. Call it before the start."""
        self.observer = observer
        self._fetcher.share_events(fetched)

    def _skip_live(self) -> bool:
        """Spare the machine the records of live deliveries. Returns whether that has made stamps ready."""
        ready = len(self.ready)
        if ends := self.observer.newly_delivered():
            self._fetcher.skip(ends)
            self._apply(self._machine.delivered_live(ends))
        return len(self.ready) > ready

    def missing_event(self) -> MissingEvent | None:
        """See FetchListener."""
        return self._machine.missing

    def take_removed(self, source: Source, end: int, /, *, is_compacted: bool) -> None:
        """See FetchListener."""
        self._apply(self._machine.removed(source, end, is_compacted=is_compacted))
