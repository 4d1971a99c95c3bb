"""The peers that use Kafka. All use kafka-python with the same settings as totalorder's clients."""

import time
from collections.abc import Iterator, Mapping
from typing import Any

from kafka import TopicPartition

from totalorder.bench.peers.clients import PeerSubscriber
from totalorder.bench.peers.load import TOPICS, topic_name
from totalorder.bench.peers.merge import Key, MergeBuffer
from totalorder.kafka.kafka_python import clients as kafka_clients

SINGLE = "everything"
_LINGER_MS = 5
_FLUSH_TIMEOUT_S = 60.0
_GRANT_TIMEOUT_S = 120.0
_MAX_POLL_RECORDS = 1_000


def domain_of(prefix: str) -> str:
    """Returns the domain of the peer whose topics have this prefix."""
    return f"{prefix}bench"


def kafka_topics(prefix: str, *, single: bool) -> list[str]:
    """Returns a peer's Kafka topics, which have one partition each. With `single`, all events share one topic."""
    return [prefix + (SINGLE if single else topic_name(topic)) for topic in range(1 if single else TOPICS)]


class KafkaPublisher:
    """A Kafka producer. With `single`, it writes all events to one topic, keyed by their pub/sub topic."""

    def __init__(self, servers: str, prefix: str, *, single: bool) -> None:
        self._client = kafka_clients.producer(servers, linger_ms=_LINGER_MS)
        self._prefix, self._single = prefix, single
        self._sent: list[Any] = []

    def send(self, topic: int, value: bytes, timestamp_ms: int) -> None:
        """Publishes one event that was created at `timestamp_ms` by its producer's clock."""
        where, key = (SINGLE, topic_name(topic).encode()) if self._single else (topic_name(topic), None)
        self._sent.append(self._client.send(self._prefix + where, value=value, key=key, timestamp_ms=timestamp_ms))

    def pause(self, seconds: float) -> None:
        """Waits until the next event is due."""
        time.sleep(seconds)

    def flush(self) -> None:
        """Waits for all acknowledgements. Raises SystemExit if any event was not acknowledged."""
        self._client.flush(timeout=_FLUSH_TIMEOUT_S)
        failed = [each.exception for each in self._sent if not each.succeeded()]
        if failed:
            raise SystemExit(f"Events not acknowledged: {len(failed)} of {len(self._sent)}; first error: {failed[0]}")
        self._sent.clear()

    def close(self) -> None:
        """Closes the connection."""
        self._client.close()


class PlainSubscriber(PeerSubscriber):
    """A plain consumer that does not reorder events. With `only`, it keeps only the records with those keys."""

    def __init__(self, servers: str, kafka_topics: list[str], *, only: frozenset[str] | None = None) -> None:
        self._servers = servers
        self._partitions = [TopicPartition(name, 0) for name in kafka_topics]
        self._only = None if only is None else {name.encode() for name in only}

    def open(self) -> None:
        """Starts reading at the first event."""
        self._consumer = kafka_clients.consumer(
            self._servers, auto_offset_reset="earliest", max_poll_records=_MAX_POLL_RECORDS
        )
        self._consumer.assign(self._partitions)

    def poll(self, timeout_s: float) -> Iterator[bytes]:
        """Yields the events that have arrived."""
        for record in self._records(timeout_s):
            if self._only is None or record.key in self._only:
                yield record.value

    def close(self) -> None:
        """Closes the connection."""
        self._consumer.close()

    def _records(self, timeout_s: float) -> Iterator[Any]:
        for records in self._consumer.poll(timeout_ms=round(timeout_s * 1000)).values():
            yield from records


class MergeSubscriber(PlainSubscriber):
    """A plain consumer whose records go through a MergeBuffer."""

    def __init__(self, servers: str, kafka_topics: list[str], *, wait_ms: int) -> None:
        super().__init__(servers, kafka_topics)
        self._buffer = MergeBuffer(wait_ms)
        self._seen: dict[TopicPartition, tuple[int, int]] = {}
        """The next offset and the highest timestamp received, by partition."""

    def poll(self, timeout_s: float) -> Iterator[bytes]:
        """Yields the events whose wait is over."""
        now_ms = time.monotonic() * 1000
        for record in self._records(self._buffer.wait_s(now_ms, timeout_s)):
            at = TopicPartition(record.topic, record.partition)
            greatest_ms = max(record.timestamp, self._seen.get(at, (0, 0))[1])
            self._seen[at] = record.offset + 1, greatest_ms
            key = Key(record.timestamp, record.topic, record.partition, record.offset)
            self._buffer.add(key, record.value, time.monotonic() * 1000)
        self.dropped = self._buffer.dropped
        yield from self._buffer.release(time.monotonic() * 1000, lagging_ms=self._lagging_ms())

    def _lagging_ms(self) -> float:
        """Returns `lagging_ms` for `MergeBuffer.release`. A partition not yet fetched holds back all events."""
        found = float("inf")
        for at in self._partitions:
            offset, greatest_ms = self._seen.get(at, (0, 0))
            end = self._consumer.highwater(at)
            if end is None or offset < end:
                found = min(found, greatest_ms)
        return found


class OrderedSubscriber(PeerSubscriber):
    """A Subscriber with default settings, except that it saves only once per second, as no other peer saves."""

    def __init__(self, servers: str, topics: list[str], *, id: str, domain: str, live: bool) -> None:  # noqa: A002
        self._topics = topics
        self._settings: Mapping[str, Any] = {
            "id": id,
            "domain": domain,
            "live": live,
            "bootstrap_servers": servers,
            "start_timeout_s": _GRANT_TIMEOUT_S,
            "save_interval_s": 1.0,
        }

    def prepare(self) -> None:
        """Subscribes and disconnects, because events published before a subscription are not delivered."""
        from totalorder import Subscriber

        Subscriber(self._topics, **self._settings).close()

    def open(self) -> None:
        """Starts reading at the first event after the subscription."""
        from totalorder import Subscriber

        self._subscriber = Subscriber(self._topics, **self._settings)

    def poll(self, timeout_s: float) -> Iterator[bytes]:
        """Yields the events that are ready, in order."""
        for _ in range(_MAX_POLL_RECORDS):
            event = self._subscriber.poll(timeout_s)
            if event is None:
                return
            yield event.value or b""
            self._subscriber.ack(event)
            timeout_s = 0.0

    def close(self) -> None:
        """Closes the subscriber gracefully."""
        self._subscriber.close()
