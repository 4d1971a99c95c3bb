"""What a start or a request waits for, each thing for `start_timeout_s` at most, and the errors behind that."""

from collections.abc import Callable

from totalorder.errors import (
    BrokerUnavailable,
    SequencerUnavailable,
)
from totalorder.kafka.compacted import read_compacted_to_end, unread_yet
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.names import DomainTopics, stamps_partition
from totalorder.subscriber.delivery.waits import Kind, Wait
from totalorder.subscriber.fetch.fetcher import Fetcher
from totalorder.subscriber.monitoring.reporter import Reporter
from totalorder.subscriber.session.settings import SessionSettings

WAIT_S = 0.2
TIMED_SEND_S = 2.0
"""What is sent because it is time waits no longer for the broker than this, and is sent again at the next time."""
_IDLE_S = 1.0
"""Where nothing has come for so long, there is nothing that could be read."""


class RequestDeadline:
    """One deadline at a time. Behind it calls raise SequencerUnavailable, or BrokerUnavailable for what is in a log."""

    def __init__(
        self,
        transport: Transport,
        settings: SessionSettings,
        feed: Fetcher,
        reporter: Reporter,
        clock: Callable[[], float],
    ) -> None:
        self._transport, self._settings, self._feed, self._reporter = transport, settings, feed, reporter
        self._clock, self._names = clock, DomainTopics(domain=settings.domain)
        self._deadline = self._idle_s = 0.0

    def anew(self) -> None:
        """What is waited for from here on has its own time."""
        self._deadline = self._clock() + self._settings.start_timeout_s

    def check(self, why: str, wait: Wait) -> None:
        """Raises when the time is over; `why` says what the sequencer has not done, where that is waited for."""
        if self._clock() >= self._deadline:
            raise self._unread_yet(str(wait.topic)) if wait.kind == "log" else self._no_sequencer(why)

    def meanwhile(self, others: list[Record], came: bool) -> None:
        """While stamps are looked into."""
        self._idle_s = 0.0 if came else self._idle_s + WAIT_S
        if self._idle_s >= self._settings.start_timeout_s:
            raise self._no_sequencer("stamps do not go as far as its answer")
        kind: Kind = "log" if self._idle_s >= _IDLE_S else "history"
        self._reporter.look(lambda: [Wait(kind=kind, topic=self._names.stamps)])
        self._feed.give(others)

    def partition_of_id(self, topic: str, remedy: str = "") -> Partition:
        """Where a topic of the domain's holds what this id writes."""
        return Partition(topic, stamps_partition(self._settings.id, self.partitions(topic, remedy)))

    def partitions(self, topic: str, remedy: str = "") -> int:
        """Partitions of one of the domain's topics, which the sequencer makes when it first runs."""
        while not (count := self._transport.partitions(topic)):
            if self._clock() >= self._deadline:
                raise self._no_sequencer(f"there is no topic {topic}", remedy)
            self._reporter.look(lambda: [Wait(kind="topic", topic=topic)])
            self._transport.poll(WAIT_S)
        return count

    def read_through(self, partition: Partition) -> list[Record]:
        """All records of a partition up to its present end, if it is that of positions: others go where they belong.

        It stays read, and others that are read go on.
        """
        self._transport.read(partition, self._transport.beginning_offsets([partition])[partition])
        records: list[Record] = []
        for _ in read_compacted_to_end(self._transport, partition, lambda: len(records) + self._feed.given[partition]):
            if self._clock() >= self._deadline:
                raise self._unread_yet(partition.topic)
            self._reporter.look(lambda: [Wait(kind="log", topic=partition.topic)])
            found = self._feed.poll(WAIT_S)
            if any(record.topic == partition.topic for record in found):
                self.anew()  # a long log takes its time
            for record in found:
                if record.topic == self._names.positions:
                    records.append(record)
                else:
                    self._feed.give([record])
        return records

    def _unread_yet(self, topic: str) -> BrokerUnavailable:
        return unread_yet(topic, self._settings.start_timeout_s, "start_timeout_s (--start-timeout)")

    def _no_sequencer(self, why: str, remedy: str = "") -> SequencerUnavailable:
        return SequencerUnavailable(
            f"no answer from the sequencer of domain {self._settings.domain!r} within "
            f"{self._settings.start_timeout_s:g} s: {why}",
            remedy=remedy
            or "Check that `totalorder sequence` runs for this domain, on this broker; its first batch takes Spark a "
            "while, and start_timeout_s (--start-timeout) waits longer. The request is taken back: an id that is new "
            "is owed nothing until it is asked for again; start (--start) can begin earlier than that",
        )
