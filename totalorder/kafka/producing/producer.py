"""`BatchProducer`: Kafka's transaction protocol. It encodes and sends many records at a time."""

import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import Any

import numpy as np
from kafka.errors import InvalidProducerEpochError, InvalidProducerIdMappingError

from totalorder.errors import BrokerUnavailable, EnvironmentProblem
from totalorder.kafka.block import Ints
from totalorder.kafka.connection.broker import BrokerConnection
from totalorder.kafka.connection.protocol import RENEW_EPOCH, UNKNOWN_TOPIC, Api
from totalorder.kafka.producing.brokers import (
    ADD_PARTITIONS,
    END_TRANSACTION,
    INIT_PRODUCER_ID,
    PRODUCE,
    REQUEST_MS,
    TOO_LARGE,
    Brokers,
    Refused,
    check,
)
from totalorder.kafka.producing.encoding import Author, Framed, frame
from totalorder.kafka.producing.queue import PartitionQueue
from totalorder.kafka.producing.rows import ANY_PARTITION, Row, frame_rows
from totalorder.kafka.producing.spans import Spans, concatenated
from totalorder.kafka.topic_ids import NamedPartition

ALL_REPLICAS = -1
_NEW_TOPIC_S, _NEW_PARTITION_S = 30.0, 1.0
"""How long a record waits for its topic or its partition to appear."""
_REQUEST_BYTES = 4 << 20
"""A request takes no further batch at this size. A broker disconnects a client whose request is too large."""


class BatchProducer:
    """One holder of a transactional id. It runs in the caller's thread, and after an error it must abort or close.

    It renews only an epoch that it still holds, so a producer that was replaced, or whose transaction expired, stays
    fenced. Each call waits out an outage of up to `timeout_s`, and raises Refused or BrokerUnavailable.
    """

    def __init__(
        self,
        brokers: Brokers,
        *,
        transaction_ms: int,
        batch_bytes: int,
        compression: str,
        waits_for: Callable[[str], bool],
    ) -> None:
        self._waits_for = waits_for
        """Returns whether records wait for this topic, or a partition of it, to appear."""
        self._brokers, self._transaction_ms = brokers, transaction_ms
        self._batch_bytes, self._compression = batch_bytes, compression
        self._topic_bytes: dict[str, int] = {}
        """The lower batch size of each topic that has refused a batch."""
        self._author = Author()
        self._has_stray_end = False
        """Whether a copy of an EndTxn may still reach the coordinator."""
        self._has_committed = False
        """Whether the last transaction ended with a commit."""
        self._produced: dict[str, list[Row]] = defaultdict(list)
        """The single records of each topic that are not encoded yet."""
        self._appended: dict[str, list[tuple[Ints, Spans, Ints]]] = defaultdict(list)
        """The records of each topic that are not divided into batches yet."""
        self._queues: dict[NamedPartition, PartitionQueue] = defaultdict(PartitionQueue)
        self._added: set[NamedPartition] = set()
        """The partitions that the coordinator has added to the open transaction."""
        self._flights: list[BrokerConnection] = []
        self._unanswered: set[NamedPartition] = set()
        """The partitions with a batch that may still reach their leader."""
        self.first_offsets: dict[NamedPartition, int] = {}
        """The offset of the open transaction's first record in each partition, once that is acknowledged."""

    def init_transactions(self, timeout_s: float) -> None:
        """Fences every earlier producer of the id, and ends its transaction."""
        found = self._coordinate(timeout_s, INIT_PRODUCER_ID, self._transaction_ms)
        self._author = Author(found.producer_id, found.producer_epoch)

    def begin_transaction(self) -> None:
        """Starts a transaction, which takes no request."""
        self.first_offsets = {}

    def append(self, topic: str, partitions: Ints, bodies: Spans, times: Ints) -> None:
        """Queues records."""
        if len(bodies):
            self._appended[topic].append((partitions, bodies, times))

    def produce(self, topic: str, row: Row) -> None:
        """Queues one record."""
        self._produced[topic].append(row)

    def _leaders(self, topic: str, wanted: set[int], timeout_s: float) -> tuple[int, ...]:
        """Returns the leader of each partition, once the topic has the wanted ones."""
        started = time.monotonic()

        def attempt() -> tuple[int, ...]:
            found = self._brokers.described({topic}).topics.get(topic)
            leaders = found.leaders if found else ()
            absent = [number for number in wanted if not ANY_PARTITION <= number < len(leaders)]
            if leaders and not absent:
                return leaders
            reason = f"{topic} has no partition {min(absent)}" if leaders else f"{topic} does not exist"
            wait_s = _NEW_PARTITION_S if leaders else _NEW_TOPIC_S
            if not self._waits_for(topic) or time.monotonic() - started >= wait_s:
                raise Refused(UNKNOWN_TOPIC, reason, topic)
            raise BrokerUnavailable(reason)

        return self._brokers.retrying(attempt, timeout_s)

    def _frame(self, timeout_s: float) -> None:
        for topic, parts in self._appended.items():
            numbers, bodies, times = zip(*parts, strict=True)
            columns = np.concatenate(numbers), concatenated(bodies), np.concatenate(times)
            self._enqueue(topic, frame(*columns, self._max_bytes(topic)))
        self._appended.clear()

        for topic, rows in self._produced.items():
            leaders = self._leaders(topic, set(map(itemgetter(0), rows)), timeout_s)
            # The records without a key share a random partition that has a leader.
            keyless = random.choice([number for number, leader in enumerate(leaders) if leader >= 0] or [0])
            self._enqueue(topic, frame_rows(rows, len(leaders), keyless, self._max_bytes(topic)))
        self._produced.clear()

    def _max_bytes(self, topic: str) -> int:
        return self._topic_bytes.get(topic, self._batch_bytes)

    def _enqueue(self, topic: str, batches: list[Framed]) -> None:
        for each in batches:
            self._queues[NamedPartition(topic, each.partition)].unsent.append(each)

    def send(self, timeout_s: float) -> None:
        """Sends all queued records. The requests usually stay in flight while the caller prepares more."""
        self._renew_epoch_if_due(timeout_s)
        self._frame(timeout_s)
        self._brokers.retrying(self._exchange, timeout_s)
        if any(queue.unsent for queue in self._queues.values()):  # A batch was full, or had to be repeated.
            self.flush(timeout_s)

    def flush(self, timeout_s: float) -> None:
        """Waits until all in-sync replicas have every record."""

        def attempt() -> None:
            self._exchange()
            self._collect()

        self._renew_epoch_if_due(timeout_s)
        self._frame(timeout_s)
        while any(self._queues.values()):
            self._brokers.retrying(attempt, timeout_s)

    def commit_transaction(self, timeout_s: float) -> None:
        """Flushes and commits."""
        self.flush(timeout_s)
        self._end(timeout_s, commits=True)

    def abort_transaction(self, timeout_s: float) -> bool:
        """Aborts, unless a batch could arrive afterwards and block consumers. Then Kafka aborts later.

        Returns whether another transaction may follow. It may not after a batch without an acknowledgement, because the
        broker could take the next batch for a repeat of that one.
        """
        self._produced.clear()
        self._appended.clear()
        while self._flights:
            with suppress(Refused):
                self._brokers.retrying(self._collect, timeout_s)
        if self._added and self._brokers.throttled_s > timeout_s:
            raise BrokerUnavailable("a quota would delay the abort")
        if not self._unanswered:
            self._end(timeout_s, commits=False)
        for queue in self._queues.values():
            queue.unsent.clear()
        return not any(self._queues.values())

    def close(self) -> None:
        """Disconnects."""
        self._brokers.close()

    # --- requests -----------------------------------------------------------------------------------------------------

    def _coordinate(self, timeout_s: float, api: Api, *fields: object) -> Any:
        def attempt() -> Any:
            found = self._brokers.request_coordinator(api, *fields)
            check(found.error_code)
            return found

        return self._brokers.retrying(attempt, timeout_s)

    def _end(self, timeout_s: float, *, commits: bool) -> None:
        def attempt() -> None:
            try:
                check(self._brokers.request_coordinator(END_TRANSACTION, *self._author, commits).error_code)
            except BrokerUnavailable:
                self._has_stray_end = True
                raise

        if self._added:
            self._brokers.retrying(attempt, timeout_s)
            self._has_committed = commits
            self._added.clear()

    def _renew_epoch_if_due(self, timeout_s: float) -> None:
        """Makes the coordinator refuse a stray EndTxn, which would end any open transaction of its epoch (KIP-890)."""
        if not self._has_stray_end:
            return

        # InitProducerId aborts a successor's open transaction before it compares the epochs. A repeat of the last
        # EndTxn changes nothing, and fails if there is a successor.
        self._coordinate(timeout_s, END_TRANSACTION, *self._author, self._has_committed)
        try:
            found = self._coordinate(timeout_s, RENEW_EPOCH, self._transaction_ms, *self._author)
        except EnvironmentProblem as error:
            raise Refused(InvalidProducerEpochError.errno, error.what) from None
        if found.producer_id != self._author.id:  # The id may have expired, after another producer has used it.
            raise Refused(InvalidProducerIdMappingError.errno)

        self._author = Author(found.producer_id, found.producer_epoch)
        self._queues.clear()  # Sequence numbers start again.
        self._has_stray_end = False

    def _exchange(self) -> None:
        """Takes the responses in flight, and sends each partition's next batch."""
        self._collect()
        waiting = {at for at, queue in self._queues.items() if queue}
        leaders = self._brokers.leaders(waiting)
        if new := waiting - self._added:
            self._add_partitions(new)
        for address, places in leaders.items():
            batches = self._batches(places)
            data = by_topic(batches, batches.get)
            self._unanswered.update(batches)
            self._flights.append(self._brokers.send(address, PRODUCE, ALL_REPLICAS, REQUEST_MS, data))

    def _add_partitions(self, new: set[NamedPartition]) -> None:
        response = self._brokers.request_coordinator(
            ADD_PARTITIONS, *self._author, by_topic(new, attrgetter("partition"))
        )
        failed = {
            each.partition_error_code: topic.name
            for topic in response.results_by_topic_v3_and_below
            for each in topic.results_by_partition
            if each.partition_error_code
        }
        try:
            check(*failed)
        except Refused as error:
            error.topic = failed[error.code]
            raise
        self._added |= new

    def _batches(self, places: Iterable[NamedPartition]) -> dict[NamedPartition, tuple[int, bytes]]:
        found, size = {}, 0
        for at in places:
            batch = self._queues[at].batch(self._author, self._compression)
            found[at], size = (at.partition, batch), size + len(batch)
            if size >= _REQUEST_BYTES:
                break
        return found

    def _collect(self) -> None:
        """Takes the responses in flight. A batch without an acknowledgement stays in its queue."""
        while self._flights:
            try:
                response = self._brokers.receive(self._flights.pop(), PRODUCE)
            except BrokerUnavailable:
                self._flights.clear()  # Their connections may be dead too, and each would cost another timeout.
                raise
            results = {
                NamedPartition(topic.name, each.index): each
                for topic in response.responses
                for each in topic.partition_responses
            }
            if not results or not results.keys() <= self._unanswered:
                raise BrokerUnavailable("a broker's response does not name the partitions that were written")
            self._unanswered -= results.keys()
            for at, result in sorted(results.items(), key=lambda item: item[1].error_code != 0):
                if result.error_code in TOO_LARGE:
                    self._split(at, result.error_code)
                    continue
                check(result.error_code, detail=result.error_message, topic=at.topic)
                self._queues[at].acknowledge()
                self.first_offsets.setdefault(at, result.base_offset)

    def _split(self, at: NamedPartition, code: int) -> None:
        if (max_bytes := self._queues[at].shrink()) is None:
            raise Refused(code, f"a single record is too large for {at.topic}", at.topic)
        self._topic_bytes[at.topic] = min(max_bytes, self._topic_bytes.get(at.topic, max_bytes))


def by_topic(places: Iterable[NamedPartition], entry: Callable[[NamedPartition], Any]) -> list[tuple[str, list[Any]]]:
    """Groups an entry for each partition by topic."""
    return [(topic, list(map(entry, own))) for topic, own in groupby(sorted(places), attrgetter("topic"))]
