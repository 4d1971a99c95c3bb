"""The few Kafka requests that monitoring makes. It writes nothing and joins no consumer group."""

import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from kafka import KafkaAdminClient, TopicPartition
from kafka.errors import KafkaError, TopicAuthorizationFailedError

from totalorder.errors import BrokerUnavailable, Error, EventsLost, SettingsError
from totalorder.kafka.decoding.damage import CorruptBatch
from totalorder.kafka.errors import raise_for_code
from totalorder.kafka.kafka_python import admin, clients
from totalorder.kafka.log.errors import ReadDenied
from totalorder.kafka.log.reader import LogReader, Ranges
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.stamps import Source

Offsets = dict[NamedPartition, int]
Span = tuple[NamedPartition, int, int]
"""A partition, a first offset and an exclusive end offset."""
TIMEOUT_S = 10.0
_UNKNOWN_TOPIC, _NO_LEADER = 3, 5
_BRIEF_S = 2.0
_FETCH_BYTES = 128 << 10


@dataclass(frozen=True, kw_only=True)
class TopicInfo:
    """A topic's id, the leader of each partition (-1 for none), and the brokers that should hold its replicas."""

    topic_id: str
    leaders: Mapping[NamedPartition, int]
    replicas: frozenset[int]
    under_replicated: int

    @property
    def online(self) -> list[NamedPartition]:
        """The partitions that have a leader."""
        return [at for at, leader in self.leaders.items() if leader >= 0]


def by_partition(offsets: Mapping[Source, int], topics: Mapping[str, TopicInfo]) -> Offsets:
    """Returns offsets by partition, without those of deleted topics whose names are in use again."""
    return {
        NamedPartition(source.topic, source.partition): offset
        for source, offset in offsets.items()
        if source.topic not in topics or topics[source.topic].topic_id == source.topic_id
    }


class KafkaProbe:
    """Connects on first use, and again after a failure. It is not thread-safe.

    Make requests within `session`, which translates errors.
    """

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str], timeout_s: float = TIMEOUT_S) -> None:
        self._servers, self._kafka, self._timeout_s = bootstrap_servers, kafka, timeout_s
        self._timeout_ms = round(timeout_s * 1000)
        self._clients: dict[str, Any] = {}

    @contextmanager
    def session(self) -> Iterator[None]:
        """Raises BrokerUnavailable for an outage in the block, and SettingsError for a missing permission."""
        try:
            with clients.kafka_errors(self._servers):
                try:
                    yield
                except (TopicAuthorizationFailedError, ReadDenied) as error:
                    topics = error.topic if isinstance(error, ReadDenied) else next(iter(error.args), "a topic")
                    raise SettingsError(
                        f"Permission denied: Kafka does not let this client read "
                        f"{', '.join(sorted(topics)) if isinstance(topics, set) else topics}",
                        remedy="Use a principal with the ACLs that docs/operations/security.md lists for status",
                    ) from None
        except Exception:
            self.close()
            raise

    def close(self) -> None:
        """Closes the connections."""
        while self._clients:
            with suppress(KafkaError):
                self._clients.popitem()[1].close()

    @property
    def _admin(self) -> KafkaAdminClient:
        if "admin" not in self._clients:
            self._clients["admin"] = clients.admin(
                self._servers, self._kafka, connect_timeout_s=self._timeout_s, request_timeout_ms=self._timeout_ms
            )
        return self._clients["admin"]

    def _reader(self, *, committed: bool) -> LogReader:
        if (name := "committed" if committed else "uncommitted") not in self._clients:
            self._clients[name] = LogReader(
                self._servers,
                self._kafka,
                self._timeout_s,
                max_partition_fetch_bytes=_FETCH_BYTES,
                is_committed=committed,
            )
        reader: LogReader = self._clients[name]
        return reader

    def brokers(self) -> frozenset[int]:
        """Returns the ids of the brokers that the cluster considers alive."""
        brokers = self._admin.describe_cluster()["brokers"]
        return frozenset(broker["broker_id"] for broker in brokers if not broker.get("is_fenced"))

    def topic_names(self) -> list[str]:
        """Returns the names of all topics that the client may see."""
        return list(self._admin.list_topics())

    def topics(self, names: Iterable[str]) -> dict[str, TopicInfo]:
        """Describes those of the topics that exist."""
        found, wanted = {}, sorted(set(names))
        for topic in self._admin.describe_topics(wanted) if wanted else ():
            if topic["error_code"] == _UNKNOWN_TOPIC:
                continue
            if topic["error_code"] != _NO_LEADER:
                raise_for_code(topic["error_code"], topic["name"])
            parts = sorted(topic["partitions"], key=lambda part: part["partition_index"])
            found[topic["name"]] = TopicInfo(
                topic_id=str(topic["topic_id"]),
                leaders={NamedPartition(topic["name"], part["partition_index"]): part["leader_id"] for part in parts},
                replicas=frozenset(broker for part in parts for broker in part["replica_nodes"]),
                under_replicated=sum(len(part["isr_nodes"]) < len(part["replica_nodes"]) for part in parts),
            )
        return found

    def configs(self, names: Collection[str], keys: list[str]) -> dict[str, dict[str, str]]:
        """Returns these configs of each topic. They are empty if ACLs hide them."""
        return admin.topic_configs(self._admin, names, keys)

    def starts(self, partitions: Collection[NamedPartition]) -> Offsets:
        """Returns the oldest offsets that Kafka still has."""
        return admin.offsets(self._admin, partitions, admin.EARLIEST)

    def ends(self, partitions: Collection[NamedPartition], *, committed: bool = True) -> Offsets:
        """Returns the last stable offsets, which an open transaction holds back, or else the high watermarks."""
        return admin.offsets(self._admin, partitions, admin.LATEST, committed=committed)

    def offset_at(self, at: NamedPartition, time_ms: int) -> int:
        """Returns the offset of the first record with at least this timestamp, or -1 if there is none."""
        return admin.offsets(self._admin, [at], time_ms)[at]

    def records(self, spans: Ranges) -> Iterator[Record]:
        """Yields the committed records of the ranges. Those that Kafka deletes in the meantime are left out."""
        yield from self._reader(committed=True).records(spans, trimmed=True)

    def first_times(self, spans: Iterable[Span], *, committed: bool = True) -> dict[Span, int | None]:
        """Returns the timestamp of the first record in each span, or None if it has only markers and aborted records.

        Spans that are corrupt or unread at the timeout are left out. Earlier spans of a partition are read first.
        """
        queues: defaultdict[NamedPartition, list[Span]] = defaultdict(list)
        for span in dict.fromkeys(spans):
            queues[span[0]].append(span)
        found: dict[Span, int | None] = {}
        deadline = time.monotonic() + self._timeout_s
        while (turn := [queue.pop(0) for queue in queues.values() if queue]) and time.monotonic() < deadline:
            times = self._first_times({span[0]: span[1:] for span in turn}, deadline, committed=committed)
            found |= {span: times[span[0]] for span in turn if span[0] in times}
        return found

    def _first_times(self, ranges: Ranges, deadline: float, *, committed: bool) -> dict[NamedPartition, int | None]:
        while True:
            try:
                return self._reader(committed=committed).first_times(ranges, deadline)
            except Error as error:
                if not isinstance(batch := error.__cause__, CorruptBatch):
                    raise
                ranges = {at: bounds for at, bounds in ranges.items() if at != (batch.topic, batch.partition)}

    def first_corrupt(self, span: Span) -> range:
        """Returns the offsets of the first corrupt batch that a brief read of the span finds, or an empty range."""
        deadline = time.monotonic() + _BRIEF_S
        reader = self._reader(committed=True)
        try:
            with suppress(EventsLost, BrokerUnavailable):
                deque(reader.records({span[0]: span[1:]}, is_ahead=lambda _: time.monotonic() >= deadline), maxlen=0)
        except Error as error:
            if not isinstance(error.__cause__, CorruptBatch):
                raise
            return error.__cause__.offsets
        return range(0)

    def transaction(self, at: NamedPartition, offset: int) -> tuple[int | None, str | None, int | None]:
        """Returns the producer id, transactional id and start time of the transaction that starts at an offset.

        Each is None if the client may not see it, or if no coordinator knows the transaction.
        """
        producer_id = name = started_ms = None
        with suppress(KafkaError, BrokerUnavailable, StopIteration):
            producers = self._admin.describe_producers([TopicPartition(*at)])[at].active_producers
            producer_id = next(
                each.producer_id for each in producers if each.current_transaction_start_offset == offset
            )
            listings = self._admin.list_transactions(producer_id_filters=[producer_id])
            name = next(listing.transactional_id for listed in listings.values() for listing in listed)
            started_ms = self._admin.describe_transactions([name])[name].transaction_start_time_ms
        return producer_id, name, started_ms if started_ms is not None and started_ms > 0 else None
