"""Limits each wait during start-up or a request to `start_timeout_s`, and builds the timeout errors."""

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import closing

from totalorder.common.text import few
from totalorder.errors import (
    BrokerUnavailable,
    Error,
    SequencerUnavailable,
)
from totalorder.kafka.compacted import read_compacted_to_end, unread_yet
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.control import Answer
from totalorder.sequencer.wire.names import DomainTopics, stamps_partition
from totalorder.subscriber.delivery.waits import Kind, Wait
from totalorder.subscriber.fetch.fetcher import DomainFetcher
from totalorder.subscriber.fetch.resolve import PositionResolver
from totalorder.subscriber.monitoring.reporter import Reporter
from totalorder.subscriber.options import Options

_LOG = logging.getLogger("totalorder.subscriber")
WAIT_S = 0.2
WARN_S = 5.0
"""A call that needs the job logs the reason after this long."""
TIMED_SEND_S = 2.0
"""The timeout for periodic writes. A write that times out is repeated when it is next due."""
_IDLE_S = 1.0
"""If no record arrives for this long, assume that there is nothing to read."""
_PROGRESS_S = 2.0
"""How often a start that waits for the job checks whether it writes stamps."""
_METADATA_S = 5.0
_NAMED = 5
_CHECK_JOB = (
    "Check that `totalorder sequence` is running for this domain on this broker. Spark's first batch can be slow; "
    "increase start_timeout_s (--start-timeout) to wait longer"
)
_WITHDRAWN = (
    "The request is withdrawn, so a new id receives only events from its next attempt on; use start (--start) to "
    "begin earlier"
)


class RequestDeadline:
    """One deadline at a time.

    Once it has passed, calls raise SequencerUnavailable, or BrokerUnavailable if the records are already in Kafka.
    While a process starts, each batch that the job stamps before its response restarts the deadline.
    """

    def __init__(self, transport: Transport, options: Options, fetcher: DomainFetcher, reporter: Reporter) -> None:
        self._transport = transport
        self._options = options
        self._fetcher = fetcher
        self._reporter = reporter
        self._clock = options.clock
        self._names = DomainTopics(domain=options.domain)
        self._deadline = self._idle_s = 0.0
        self._need = ""
        self._warn_at = math.inf
        self._warns: Callable[[], bool] = lambda: True
        self._progress_at = math.inf
        self._stamps_end: int | None = None
        """The end offset of the first stamps partition at this wait's last check. Every batch writes there."""

    def needs_job(self, need: str, warn_after_s: float = WARN_S, warns: Callable[[], bool] = lambda: True) -> None:
        """Set what the next waits for the job are for, in a warning and in the error. An empty text ends that."""
        self._need, self._warn_at = need, self._clock() + warn_after_s if need else math.inf
        self._warns = warns

    def restart(self) -> None:
        """Restart the deadline for the next wait."""
        self._deadline = self._clock() + self._options.start_timeout_s
        self._progress_at = self._clock() + _PROGRESS_S
        self._stamps_end = None

    def check(self, why: str, wait: Wait) -> None:
        """Raise if the deadline has passed. `why` describes what the sequencer has not done, for the error."""
        is_starting = wait.kind == "grant" and not self._fetcher.stamps
        if is_starting and self._clock() >= self._progress_at:
            self._check_progress()
        if self._clock() >= self._warn_at:
            self._warn_at = math.inf
            if self._warns():
                _LOG.warning("%s. The limit is %g s (start_timeout_s)", self._need, self._options.start_timeout_s)
        if self._clock() >= self._deadline:
            raise self._unread_yet(str(wait.topic)) if wait.kind == "log" else self._no_sequencer(why)

    def _check_progress(self) -> None:
        """Extend the wait if the job has stamped a batch. It works in order, so it has come closer to the request."""
        self._progress_at = self._clock() + _PROGRESS_S
        stamps = Partition(self._names.stamps, 0)
        try:
            end = self._transport.end_offsets([stamps], once=True)[stamps]
        except BrokerUnavailable:
            return  # poll enforces the outage timeout

        if self._stamps_end is not None and end > self._stamps_end:
            self._deadline = self._clock() + self._options.start_timeout_s
            self._reporter.note_job_advanced()
        self._stamps_end = end

    def meanwhile(self, others: list[Record], received: bool) -> None:
        """Handle other topics' records during a scan of the stamps, and raise if the scan makes no progress."""
        self._idle_s = 0.0 if received else self._idle_s + WAIT_S
        if self._idle_s >= self._options.start_timeout_s:
            raise self._no_sequencer("it has not written the stamps up to its response")
        kind: Kind = "log" if self._idle_s >= _IDLE_S else "history"
        self._reporter.check(lambda: [Wait(kind=kind, topic=self._names.stamps)])
        self._fetcher.give(others)

    def resolver(self, answers: Sequence[Answer]) -> PositionResolver:
        """Return a resolver of live positions with the same time limit. `answers` must grow as grants are read."""

        def read_grants() -> None:
            self.restart()
            self.read_through(Partition(self._names.grants, 0))

        return PositionResolver(
            self._transport,
            answers,
            others=self.meanwhile,
            read_grants=read_grants,
            clock=self._clock,
            timeout_s=self._options.start_timeout_s,
        )

    def partition_of_id(self, topic: str, remedy: str = "") -> Partition:
        """Return the partition of a domain topic that holds this id's records."""
        return Partition(topic, stamps_partition(self._options.id, self.partitions(topic, remedy)))

    def partitions(self, topic: str, remedy: str = "") -> int:
        """Return the partition count of a domain topic, waiting until the sequencer has created the topic."""
        while not (count := self._transport.partitions(topic)):
            if self._clock() >= self._deadline:
                raise self._no_sequencer(f"there is no topic {topic}", remedy)
            self._reporter.check(lambda: [Wait(kind="topic", topic=topic)])
            self._fetcher.give(self._fetcher.poll(WAIT_S))
        return count

    def read_through(self, partition: Partition) -> None:
        """Read an assigned partition to its current end. All records that arrive meanwhile go to the fetcher."""
        for _ in read_compacted_to_end(self._transport, partition, lambda: self._fetcher.given[partition]):
            if self._clock() >= self._deadline:
                raise self._unread_yet(partition.topic)
            self._reporter.check(lambda: [Wait(kind="log", topic=partition.topic)])
            found = self._fetcher.poll(WAIT_S)
            if any(record.topic == partition.topic for record in found):
                self.restart()  # a long log is not a timeout while it makes progress
            self._fetcher.give(found)

    def _unread_yet(self, topic: str) -> BrokerUnavailable:
        return unread_yet(topic, self._options.start_timeout_s, "start_timeout_s (--start-timeout)")

    def _no_sequencer(self, why: str, remedy: str = "") -> SequencerUnavailable:
        if self._need:
            why = f"{why}, and {self._need}"
        return no_response(self._options, why, remedy or _CHECK_JOB, also="" if remedy else _WITHDRAWN)


def no_response(options: Options, why: str, remedy: str, *, also: str = "") -> SequencerUnavailable:
    """Return the error for a wait for the job that has timed out.

    `remedy` applies if no partition is offline, and `also` follows it in either case.
    """
    what = f"No response from the sequencer of domain {options.domain!r} within {options.start_timeout_s:g} s: {why}"
    if offline := _offline_partitions(options):
        what += f". The job needs every partition of the domain, and Kafka has no leader for {few(offline, _NAMED)}"
        remedy = (
            "Restart the broker that has the partition; `totalorder status` names it. Then check that "
            "`totalorder sequence` is running, and try again"
        )
    return SequencerUnavailable(what, remedy=f"{remedy}. {also}" if also else remedy)


def _offline_partitions(options: Options) -> list[str]:
    """Return the domain's offline partitions, as far as this client may list and describe its topics."""
    from totalorder.kafka.connection.metadata import MetadataClient  # importing the library must not import a client

    servers = options.bootstrap_servers
    kafka = options.kafka or {}
    if not options.clients.has_brokers:
        return []
    if not (listed := DomainTopicList(options.domain, servers, kafka).look_up(None)):
        return []

    try:
        with closing(MetadataClient(servers, kafka, timeout_s=_METADATA_S)) as metadata:
            cluster = metadata.describe(listed.names)
    except Error:  # the timeout remains the error to report
        return []

    return [
        f"{name}[{partition}]"
        for name, topic in sorted(cluster.topics.items())
        for partition, leader in enumerate(topic.leaders)
        if leader not in cluster.brokers
    ]
