"""The source of a Subscriber with `export=`, which reads that export's ordered topic (docs/adr/0083).

It changes the topic of each event, and turns a loss marker into a loss, before the filter sees either. Everything else
about an event stays that of the ordered topic's record. A marker is never part of a block or follows an event in a
batch, so no event is taken from the session and then held back.
"""

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from itertools import takewhile
from typing import Any

from totalorder.errors import EventsLost, SettingsError
from totalorder.subscriber.api.domain_subscription import DomainSubscriptionSource
from totalorder.subscriber.api.ordered_guard import OrderedGuard
from totalorder.subscriber.api.ordered_records import SERVICE_MARK, is_copy, loss_of, reports_loss, with_source_topic
from totalorder.subscriber.api.selection import Selection
from totalorder.subscriber.api.source import Delivered
from totalorder.subscriber.batch import EventBatch, RowBatch, bytes_of
from totalorder.subscriber.delivery.budget import BATCH_BYTES
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.fetch.cursor import Block
from totalorder.subscriber.live.events import LiveBatch
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.options import Options
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.refusals import check_features
from totalorder.subscriber.standby.exported import ExportTracker, export_options

_IS_SERVICE = ContextVar("totalorder_is_service", default=False)


def receiving_service_records() -> AbstractContextManager[object]:
    """Make a Subscriber that this thread creates in the block deliver the services' records, if it has `replica_of`."""
    return _IS_SERVICE.set(True)


class OrderedTopicSource(DomainSubscriptionSource):
    """A subscription at a domain that reads an ordered topic. Records of its other topics pass unchanged."""

    def _check(self, options: Options) -> None:
        super()._check(options)
        export_options(options)
        self._order = OrderedGuard(options)

    def _start_session(self, choice: TopicFilter) -> None:
        self._order.check_start(self.transport, choice.topics)
        super()._start_session(choice)
        self._order.started()

    def _use_cursor(self) -> None:
        if self.options.replica_of is None or not _IS_SERVICE.get():
            self.selection = self.selection or Selection(None)
            self.selection.overrule = lambda _, headers: False if SERVICE_MARK in headers else None
        super()._use_cursor()

    def _drops_many(self) -> bool:
        """The services' ticks continue while the application's topics are idle."""
        return True

    def _new_tracker(self) -> ExportTracker:
        return ExportTracker(self.session, self._live, self.options, self._last_returned)

    def choose(self, topics: Iterable[str] | None, pattern: str | None) -> TopicFilter:
        """See SubscriptionSource."""
        if pattern is not None:
            check_features({"export": "export", "pattern": "pattern"})
        return super().choose(topics, pattern)

    # --- single items -------------------------------------------------------------------------------------------------

    def _deliver_next(self) -> Event | Lost | None:
        item = super()._deliver_next()
        if not isinstance(item, Event):
            return item
        if self._is_plain(item):
            return with_source_topic(item)

        selection = self.selection or Selection(None)
        returned = selection.returned
        selection.returned = item.sequence  # otherwise an error below would acknowledge it as filtered
        if reports_loss(item):
            return self._loss(item)
        if item.partition:
            raise SettingsError(
                f"Not available with export=: {item.kafka_topic} has several partitions, which share no order",
                remedy="Export to a topic with one partition",
            )
        self._order.check(item)
        selection.returned = returned  # the filter may still drop it
        return with_source_topic(item)

    def _is_plain(self, event: Event) -> bool:
        """Return whether an event is delivered without a further check."""
        is_ordered = event.partition == 0 or not is_copy(event.headers)
        return is_ordered and not reports_loss(event) and self._order.is_usual(event)

    def _plain_prefix(self, block: Block) -> list[Event]:
        return list(map(with_source_topic, takewhile(self._is_plain, block.batch(range(block.size)))))

    def _loss(self, marker: Event) -> Lost:
        lost, description = loss_of(marker)
        what = f"{marker.kafka_topic}[{marker.partition}]@{marker.offset} marks the loss of {description}"
        if self.options.on_lost == "fail":
            raise EventsLost(
                f"The export has skipped events: {what}",
                remedy='To continue without them, pass on_lost="skip". The application then receives a Lost',
            )

        self.session.reporter.losses += 1
        LOG.warning("subscriber %r continues after events that its export has skipped: %s", self.options.id, what)
        return lost

    # --- several events -----------------------------------------------------------------------------------------------

    def next_block(self, max_events: int) -> Block | None:
        """See Blocks."""
        if (block := super().next_block(max_events)) is None or not (events := self._plain_prefix(block)):
            return None
        return Block(len(events), lambda rows: self._batch((), events[rows.start : rows.stop]), block.record)

    def _deliver_batch(self, max_events: int) -> EventBatch[Any]:
        first = self._delivery.last_delivered + 1
        try:
            item = self._deliver_next() if self._delivery.available else None
            if isinstance(item, Event):
                return self._batch((), [item, *self._deliver_plain(max_events - 1)])
            return self._batch(() if item is None else (item,), [])
        finally:
            self.note_time(first)

    def _deliver_plain(self, max_events: int) -> list[Event]:
        """Deliver the next events that need no checked delivery."""
        events: list[Event] = []
        room = BATCH_BYTES
        while len(events) < max_events and room > 0:
            block = self._delivery.next_block(max_events - len(events))
            if block is None or not (some := self._plain_prefix(block)):
                break
            block.record(range(len(some)))
            events += some
            room -= sum(map(bytes_of, some))
        return events

    def _batch(self, lost: tuple[Lost, ...], events: Sequence[Event]) -> EventBatch[Any]:
        return (LiveBatch if self.options.live else RowBatch)(lost, events, self.session.ready.origin)

    # --- acknowledgements ---------------------------------------------------------------------------------------------

    def has_delivered(self, item: Delivered) -> bool:
        """See SubscriptionSource. The g of a live marker's notice is not that of a delivery."""
        return super().has_delivered(item._replace(g=0) if self.options.live and isinstance(item, Lost) else item)

    def park(self, event: Event, error: Exception, attempts: int) -> str:
        """See SubscriptionSource. The parked record names the ordered topic, as receipts do."""
        stored = event._replace(topic=event.kafka_topic) if is_copy(event.headers) else event
        return super().park(stored, error, attempts)
