"""What the sources of one domain share: their Kafka clients, and filtered delivery from a session."""

from abc import abstractmethod
from collections.abc import Callable
from typing import Any

from totalorder.errors import Error
from totalorder.kafka.factory import live_transport_of, transport_of
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList
from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.subscriber.api.selection import Selection
from totalorder.subscriber.api.source import StreamSource
from totalorder.subscriber.batch import EventBatch, sequences_of
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live.session import LiveSession
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.stamped import StampedSession


class DomainSource(StreamSource):
    """Delivers from `_delivery`, which is a stamped session or a live session above one."""

    session: StampedSession[Any]
    _delivery: StampedSession[Any] | LiveSession[Any]

    def __init__(self, options: Options) -> None:
        options.check_one_domain()
        super().__init__(options)
        self._limits = {"outage_timeout_s": options.outage_timeout_s, "max_poll_records": options.max_buffered}
        self._topic_list = (
            None if options.transport else DomainTopicList(self.name, options.bootstrap_servers, options.kafka or {})
        )

    def _connect(self) -> Transport:
        from totalorder.kafka.kafka_python.clients import CONNECT_TIMEOUT_S

        options, own = self.options, DomainTopics(domain=self.name).own()
        timeout_s = min(CONNECT_TIMEOUT_S, options.start_timeout_s)
        return options.transport or transport_of(options.client)(
            options.bootstrap_servers, options.kafka, prompt=own, connect_timeout_s=timeout_s, **self._limits
        )

    def _connect_live(self) -> Transport:
        """Return the second Kafka client that live delivery needs."""
        options, connect = self.options, live_transport_of(self.options.client)
        return options.live_transport or connect(options.bootstrap_servers, options.kafka, **self._limits)

    @abstractmethod
    def _is_ready(self) -> bool:
        """Do the work that is due, and return whether an item may be taken."""

    def _next_number(self) -> int:
        """Return the number of the next delivery, if the journal needs it."""
        return 0

    def _after_filter(self) -> None:
        """Handle the events that the filter may have dropped."""

    def explain(self, error: BaseException) -> Error | None:
        """See StreamSource."""
        return self.session.explain(error)

    def take(self) -> Event | Lost | None:
        """See StreamSource."""
        if not self._is_ready():
            return None
        first = self._next_number()
        try:
            deliver = self._delivery.deliver_next
            return deliver() if self.selection is None else self._next_passing(self.selection, deliver)
        finally:
            self._note_taken(first)

    def _next_passing(self, selection: Selection, deliver: Callable[[], Event | Lost | None]) -> Event | Lost | None:
        try:
            for _ in range(self._delivery.available):
                if (event := deliver()) is None:
                    break
                if selection.passes(event):
                    if self.journal is not None:
                        self.journal.note_passed(event.sequence)
                    return event
            return None
        finally:
            self._after_filter()

    def take_batch(self, max_events: int) -> EventBatch[Any] | None:
        """See StreamSource."""
        if not self._is_ready():
            return None
        if self.selection is None:
            return self._deliver_batch(max_events)
        while True:
            selected = self.selection.of_batch(batch := self._deliver_batch(max_events))
            if self.journal is not None:
                for number in sequences_of(selected):
                    self.journal.note_passed(number)
            self._after_filter()
            if selected or not batch or not self._delivery.available:
                return selected

    def _deliver_batch(self, max_events: int) -> EventBatch[Any]:
        first = self._next_number()
        try:
            return self._delivery.deliver_batch(max_events)
        finally:
            self._note_taken(first)

    def _note_taken(self, first: int) -> None:
        if self.journal is not None:
            self.journal.note_taken(first)
