"""Transport logic that both Kafka clients share: outages, topic ids, lost records and writes.

Both clients report failures as kafka-python exceptions, which follow Kafka's table of error codes. That way one place
decides which errors are transient and how the others are reported.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from kafka import KafkaAdminClient, TopicPartition
from kafka.admin import OffsetSpec, OffsetTimestamp
from kafka.errors import (
    BrokerResponseError,
    CorruptRecordError,
    KafkaError,
    KafkaTimeoutError,
    LogTruncationError,
    OffsetOutOfRangeError,
    UnsupportedCodecError,
)

from totalorder.errors import BrokerUnavailable, Error, EventsLost
from totalorder.kafka import losses
from totalorder.kafka.auth.history import history_of
from totalorder.kafka.decoding.damage import CorruptBatch
from totalorder.kafka.errors import ANSWER_S, TAKES, UNREACHABLE, OutageTimer, is_outage, with_offset
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.kafka_python.admin import topic_configs
from totalorder.kafka.kafka_python.connections import failure_of
from totalorder.kafka.log.partitions import PartitionWriters
from totalorder.kafka.topic_ids import AssignedConsumer, NamedPartition, TopicIdGuard
from totalorder.kafka.transport import Partition

SLICE_S = 0.05
"""The fetch interval for events that arrive slowly. One fetch per event would keep the client and broker busy, and
events must wait for their stamps anyway, which arrive later and are fetched immediately."""
_LIVELY_S = 1.0
POLL_RECORDS = 1_000
PROMPT_S = 0.1
"""How long the broker holds an empty fetch of the prompt (low-latency) topics."""
PROMPT_BYTES = 1 << 14
"""The most bytes of prompt topics that one poll returns, unless a single record is larger. Decoded stamps take twenty
times as much memory, or more if values repeat. The next poll returns none if enough stamps are already buffered.
"""
MANY_BYTES = 1 << 16
"""The broker responds to an event fetch immediately once this many bytes are available."""
IDENTIFY_S = 2.0
"""How often to check that the topics read by id still exist, while they return no records."""
_POLICY = "cleanup.policy"
_RETRY_S = 0.2
_ANSWER_MS = round(ANSWER_S * 1000)
UNREADABLE = (CorruptRecordError, UnsupportedCodecError)


class TopicDescription(NamedTuple):
    """The id and partition count of an existing topic."""

    topic_id: str
    partitions: int


class KafkaTransport(ABC):
    """Base class of both Transport implementations. A subclass adds `close`, and a `poll` that calls `_polled`.

    Raises BrokerUnavailable after `connect_timeout_s` at start-up, or after an outage of `outage_timeout_s`.

    The `first` consumer reads the `prompt` topics, which need low latency. The `others` consumer reads the rest,
    including all topics that are read by id.

    Both clients request offsets and settings through kafka-python's `admin` client, which looks up the leaders each
    time. librdkafka's keeps sending requests to a cached leader or controller that is down.
    """

    def __init__(
        self,
        bootstrap_servers: str,
        kafka: Mapping[str, str] | None = None,
        *,
        prompt: Collection[str] = (),
        connect_timeout_s: float = kafka_clients.CONNECT_TIMEOUT_S,
        outage_timeout_s: float = 60.0,
        max_poll_records: int = POLL_RECORDS,
    ) -> None:
        self._servers, self._prompt = bootstrap_servers, prompt
        self._kafka: Mapping[str, str] = kafka or {}
        self._connect_timeout_s = connect_timeout_s
        self._limit = max_poll_records
        self._admin, first, others = self._connect()

        self._outage = OutageTimer(bootstrap_servers, outage_timeout_s)
        self._write_outage = OutageTimer(bootstrap_servers, outage_timeout_s, TAKES)
        """Times write failures separately: a reachable broker rejects writes if the topic has too few replicas."""
        self._logins, self._outage_timeout_s = history_of(bootstrap_servers, self._kafka), outage_timeout_s
        self._readers = (first, others)
        self._writers = PartitionWriters(bootstrap_servers, self._kafka, outage_timeout_s)
        self._by_id = TopicIdGuard(others, time.monotonic)
        self._identify_at = -math.inf
        self._closed = False

    def _connect_admin(self) -> KafkaAdminClient:
        return kafka_clients.admin(
            self._servers, self._kafka, connect_timeout_s=self._connect_timeout_s, request_timeout_ms=_ANSWER_MS
        )

    # --- implemented by each client -----------------------------------------------------------------------------------

    @abstractmethod
    def _connect(self) -> tuple[KafkaAdminClient, AssignedConsumer, AssignedConsumer]:
        """Sets up the subclass during `__init__`. Returns the admin client, and the `first` and `others` consumers."""

    @abstractmethod
    def _described(self, topics: Collection[str]) -> dict[str, TopicDescription]:
        """Describes those of the topics that exist."""

    @abstractmethod
    def _check_answers(self) -> None:
        """Raises an error unless the leaders of the assigned partitions respond."""

    def _failure(self) -> Exception | str | None:
        """Returns the reason why there is no connection, if it is known."""
        return failure_of(self._admin)

    # --- requests -----------------------------------------------------------------------------------------------------

    def partitions(self, topic: str, *, once: bool = False) -> int:
        """See Transport."""
        ask = self._once if once else self._with_retries
        described = ask(lambda: self._described([topic]))
        return described[topic].partitions if topic in described else 0

    def topic_id(self, topic: str) -> str:
        """See Transport."""
        described = self._with_retries(lambda: self._described([topic]))
        return described[topic].topic_id if topic in described else ""

    def cleanup(self, topic: str) -> frozenset[str] | None:
        """See Transport."""
        policy = self._with_retries(lambda: topic_configs(self._admin, [topic], [_POLICY]))[topic].get(_POLICY)
        return None if policy is None else frozenset(policy.split(","))

    def beginning_offsets(self, partitions: Collection[Partition]) -> dict[Partition, int]:
        """See Transport."""
        return self._with_retries(lambda: self._offsets(partitions, begin=True))

    def end_offsets(self, partitions: Collection[Partition], *, once: bool = False) -> dict[Partition, int]:
        """See Transport."""
        ask = self._once if once else self._with_retries
        return ask(lambda: self._offsets(partitions, begin=False))

    def offsets_at(self, partitions: Collection[Partition], time_ms: int) -> dict[Partition, int]:
        """See Transport."""
        wanted = {NamedPartition.of(at): at for at in partitions}
        if not wanted:
            return {}
        found = self._with_retries(lambda: self._list_offsets(wanted, OffsetTimestamp(time_ms)))
        return {wanted[at]: place.offset for at, place in found.items() if place.offset >= 0}

    def _offsets(self, partitions: Collection[Partition], *, begin: bool) -> dict[Partition, int]:
        wanted = {NamedPartition.of(partition): partition for partition in partitions}
        found = self._ends(wanted, begin=begin) if wanted else {}
        return {wanted[at]: offset for at, offset in found.items()}

    def _ends(self, partitions: Collection[NamedPartition], *, begin: bool) -> dict[NamedPartition, int]:
        """Returns the last stable offsets, or the log start offsets."""
        found = self._list_offsets(partitions, OffsetSpec.EARLIEST if begin else OffsetSpec.LATEST)
        return {at: place.offset for at, place in found.items()}

    def _list_offsets(self, partitions: Collection[NamedPartition], spec: object) -> dict[NamedPartition, Any]:
        """Uses the admin client, because a consumer's request would queue after a long fetch."""
        found = self._admin.list_partition_offsets({TopicPartition(*at): spec for at in partitions}, "read_committed")
        return {NamedPartition(*at): place for at, place in found.items()}

    def _with_retries[T](self, ask: Callable[[], T]) -> T:
        """Sends a request, and retries until the outage timeout while the broker is unreachable."""
        while True:
            with suppress(BrokerUnavailable):
                return self._once(ask)
            self._outage.raise_if_over()
            time.sleep(_RETRY_S)

    def _once[T](self, ask: Callable[[], T]) -> T:
        """Sends a request once. Raises BrokerUnavailable if there is no response."""
        asked = time.monotonic()
        try:
            answer = ask()
        except KafkaError as error:
            self._record_failure(error, asked)
            raise kafka_clients.explained(self._servers, error) from error
        self._note_response()
        return answer

    def _note_response(self) -> None:
        """A response ends an outage only if nothing is being read. It may be from a broker that serves none of it."""
        if not any(reader.next for reader in self._readers):
            self._outage.heard()

    def _record_failure(self, error: KafkaError, asked: float) -> None:
        """Records a failed request. Raises if the error is not transient or the outage has lasted too long."""
        if not is_outage(error):
            raise kafka_clients.explained(self._servers, error) from error
        reason = None if isinstance(error, KafkaTimeoutError) else error
        responded = isinstance(error, BrokerResponseError)  # The broker responded, so the connection works.
        self._outage.missed(asked, reason if responded else self._failure() or reason)

    # --- reading ------------------------------------------------------------------------------------------------------

    def _reader(self, topic: str) -> AssignedConsumer:
        """Returns the consumer for a topic that is read by name only."""
        return self._readers[0 if topic in self._prompt else 1]

    def read(self, partition: Partition, offset: int) -> None:
        """See Transport."""
        if partition.topic_id:
            self._by_id.read(partition, offset)
        else:
            self._reader(partition.topic).read(NamedPartition.of(partition), offset)

    def stop(self, partition: Partition) -> None:
        """See Transport."""
        if partition.topic_id:
            self._by_id.stop(partition)
        else:
            self._reader(partition.topic).stop(NamedPartition.of(partition))

    def pause(self, partition: Partition) -> None:
        """See Transport."""
        if partition.topic_id:
            self._by_id.pause(partition)
        else:
            self._reader(partition.topic).pause(NamedPartition.of(partition))

    def resume(self, partition: Partition) -> None:
        """See Transport."""
        if partition.topic_id:
            self._by_id.resume(partition)
        else:
            self._reader(partition.topic).resume(NamedPartition.of(partition))

    def position(self, partition: Partition) -> int:
        """See Transport."""
        if (offset := self._by_id.waiting_at(partition)) is not None:
            return offset
        try:
            reader = self._readers[1] if partition.topic_id else self._reader(partition.topic)
            return reader.position(NamedPartition.of(partition))
        except KafkaError as error:
            raise kafka_clients.explained(self._servers, error) from error

    def _polled[T](self, poll: Callable[[float], list[T]], timeout_s: float) -> list[T]:
        """Repeats `poll` until it finds something or the time is up, and watches for an outage."""
        deadline = time.monotonic() + timeout_s
        self._writers.advance()
        self._check_write_outage()
        found = poll(timeout_s)
        while not found and (left_s := deadline - time.monotonic()) > 0:
            found = poll(left_s)
        if found:
            self._outage.heard()
            self._logins.succeeded()
            return found
        # Connections that logged in earlier still work, so a probe does not show that new ones are refused.
        self._logins.raise_if_refused_for(self._outage_timeout_s, self._servers)
        if self._outage.needs_probe or self._outage.left_s <= 0:
            self._probe()  # The failures so far may all have been writes.
        return found

    def _check_write_outage(self) -> None:
        """Raises BrokerUnavailable if writes have failed for too long. A complete outage is reported in preference."""
        try:
            self._write_outage.raise_if_over()
        except BrokerUnavailable:
            self._probe()
            raise

    @property
    def silent_s(self) -> float:
        """See Transport."""
        return max(self._outage.lasts_s, self._write_outage.lasts_s)

    def vanished(self) -> list[Partition]:
        """See Transport."""
        return self._by_id.vanished()

    def _identify(self, names: Collection[str]) -> bool:
        """Checks the ids of these topics against Kafka. Returns False if no broker responds."""
        if not names:
            return True
        if self._by_id.names <= set(names):  # A check of some topics must not postpone the check of all.
            self._identify_at = time.monotonic() + IDENTIFY_S
        with suppress(BrokerUnavailable):
            self._once(lambda: self._compare_ids(names))
            return True
        self._outage.raise_if_over()
        return False

    def _compare_ids(self, names: Collection[str]) -> None:
        self._by_id.compare(names, {name: topic.topic_id for name, topic in self._described(names).items()})

    def _probe(self) -> None:
        """Checks the assigned topics and their leaders after a period without records."""
        with suppress(BrokerUnavailable):
            self._once(self._check_all)
            self._outage.heard()
        self._outage.raise_if_over()

    def _check_all(self) -> None:
        self._check_topics()
        if by_id := self._by_id.names:
            self._identify_at = time.monotonic() + IDENTIFY_S
            self._compare_ids(by_id)
        try:
            self._check_answers()  # The broker that returned the metadata may not be the leader of the records.
        except KafkaError as error:
            if by_id and is_outage(error) and not isinstance(error, UNREACHABLE):
                self._outage.heard()  # The cluster reports a partition as offline, and its events wait for it.
            raise

    def _check_topics(self) -> None:
        """Raises EventsLost if a topic that is read by name was deleted or recreated."""
        for reader in self._readers:
            topics = {at.topic for at in reader.next} - self._by_id.names
            ids = {name: topic.topic_id for name, topic in self._described(topics).items()}
            others = {name for name, found in ids.items() if reader.ids.setdefault(name, found) != found}
            if others or topics - ids.keys():
                raise losses.topics_deleted(self._named(reader.next), topics - ids.keys(), others)

    # --- lost records -------------------------------------------------------------------------------------------------

    def _explained(self, error: KafkaError, met_at: Mapping[NamedPartition, int] | None = None) -> Error | None:
        """Translates a consumer error that is not transient. Returns None if it concerns only deleted topics.

        `met_at` holds the offsets at which the error occurred, if the client reports them.
        """
        if isinstance(error, LogTruncationError):
            read = self._reader(next(iter(error.divergent_offsets)).topic).next
            return self._lost({at: read[at] for at in error.divergent_offsets if at in read})
        if isinstance(error, OffsetOutOfRangeError):
            wanted = error.args[0] if error.args else {}
            still_read = {at for reader in self._readers for at in reader.next}
            return self._lost({at: offset for at, offset in wanted.items() if at in still_read})
        if isinstance(error, CorruptBatch) and not error.is_header_name:
            damaged = Partition(error.topic, error.partition, self._by_id.id_of(error.topic))
            return losses.corrupt(damaged, error.offsets, error.args[0])
        if isinstance(error, UNREADABLE):
            read = {at: offset for reader in self._readers for at, offset in reader.next.items()}
            return losses.unreadable(self._named(met_at or read), error)
        return kafka_clients.explained(self._servers, error)

    def _lost(self, wanted: Mapping[NamedPartition, int]) -> EventsLost | None:
        """Explains why Kafka lacks these offsets. If the cause is retention, the error covers all partitions."""
        self._with_retries(self._check_topics)
        if not wanted:
            return None
        positions = {at: next_ for reader in self._readers for at, next_ in reader.positions_to_check().items()}
        named = self._named(positions | dict(wanted))
        removed = losses.removed(named, self.beginning_offsets(named))
        if removed is not None:
            return removed
        ends = self.end_offsets(self._named(wanted))
        return losses.cut_short(self._named(wanted), ends)

    def _named(self, offsets: Mapping[NamedPartition, int]) -> dict[Partition, int]:
        """Adds to each partition the topic id by which it is read."""
        return {Partition(at.topic, at.partition, self._by_id.id_of(at.topic)): end for at, end in offsets.items()}

    # --- writing ------------------------------------------------------------------------------------------------------

    def send(
        self,
        partition: Partition,
        key: bytes | None,
        value: bytes | None,
        *,
        headers: Sequence[tuple[str, bytes | None]] = (),
        timeout_s: float | None = None,
    ) -> int:
        """See Transport."""
        asked = time.monotonic()
        left_s = min(self._outage.left_s, self._write_outage.left_s)
        deadline = asked + (max(ANSWER_S, left_s) if timeout_s is None else timeout_s)
        try:
            offset = with_offset(
                lambda: self._writers.write(partition, key, value, headers, self._waits(partition, asked, deadline))
            )
        except KafkaError as error:
            if timeout_s is None:
                self._refuse_deleted(partition.topic, error)
            try:
                self._record_failure(error, asked)
            except BrokerUnavailable:
                with suppress(BrokerUnavailable):
                    self._write_outage.missed(asked, f"{partition.topic}[{partition.number}]")
                raise
            self._write_outage.missed(asked, f"{partition.topic}[{partition.number}]")
            raise kafka_clients.explained(self._servers, error) from error
        self._outage.heard()
        self._write_outage.heard()
        return offset

    def _waits(self, partition: Partition, asked: float, deadline: float) -> Iterator[float]:
        """Splits the time until the deadline into waits, and records an outage each time ANSWER_S passes."""
        report_at = asked + ANSWER_S
        while (now := time.monotonic()) < deadline:
            if now >= report_at:
                self._write_outage.missed(asked, f"{partition.topic}[{partition.number}]")
                report_at = now + ANSWER_S
            yield min(deadline, report_at) - now

    def _refuse_deleted(self, topic: str, error: KafkaError) -> None:
        """Raises if the topic was deleted. A writer cannot distinguish that from metadata that is not loaded yet."""
        try:
            there = topic in self._described([topic])
        except KafkaError:
            return  # The caller reports the original error.
        if not there:
            raise Error(
                f"Cannot write to Kafka topic {topic}: the topic was deleted",
                remedy="`totalorder sequence` stops for the same reason, and its error explains how to recover",
            ) from error


def is_lively(received_at: float) -> bool:
    """Returns whether records arrived recently."""
    return time.monotonic() - received_at < _LIVELY_S
