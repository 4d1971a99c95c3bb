"""Describes, creates and reads back the topics that a transactional writer owns."""

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import cached_property
from typing import Any, NamedTuple

from kafka.admin import ConfigResource, ConfigResourceType

from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.kafka_python import admin, clients, topic_creation
from totalorder.kafka.retry import OUTAGE_S
from totalorder.kafka.transport import Partition, Record

_REQUEST_S = 5.0
_POLL_S = 0.1
_RETRY_S = 0.5
_FIRST_WINDOW, _BACKWARDS_WINDOW = 64, 10_000
_MAX_BUFFERED = 500
"""A partition is paused while this many of its records wait for the caller."""


class TopicInfo(NamedTuple):
    """An existing topic. `configs` has its effective settings, and `own` names those that are set on it."""

    id: str
    partitions: int
    configs: Mapping[str, str]
    own: frozenset[str]


class TopicInspector:
    """Requests to one cluster. Each waits out an outage of up to `timeout_s`. Not thread-safe."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str], *, timeout_s: float | None = None) -> None:
        """`timeout_s` replaces the limits for an outage, for a connection and for one request."""
        self._servers, self._kafka, self._outage_s = bootstrap_servers, kafka, timeout_s or OUTAGE_S
        self._connect_s, request_ms = timeout_s or clients.CONNECT_TIMEOUT_S, round(1000 * (timeout_s or _REQUEST_S))
        self._clients = ExitStack()
        self._admin = self._clients.enter_context(
            clients.admin(bootstrap_servers, kafka, connect_timeout_s=self._connect_s, request_timeout_ms=request_ms)
        )
        self.close = self._clients.close

    @cached_property
    def _transport(self) -> BuiltinTransport:
        transport = BuiltinTransport(
            self._servers, self._kafka, connect_timeout_s=self._connect_s, outage_timeout_s=self._outage_s
        )
        return self._clients.enter_context(closing(transport))

    def _request[T](self, request: Callable[[], T]) -> T:
        deadline = time.monotonic() + self._outage_s
        while True:
            try:
                with clients.kafka_errors(self._servers):
                    return request()
            except BrokerUnavailable:
                if time.monotonic() >= deadline:
                    raise
            time.sleep(_RETRY_S)

    def cluster_id(self) -> str:
        """Returns the id of the cluster."""
        return str(self._request(self._admin.describe_cluster)["cluster_id"])

    def brokers(self) -> int:
        """Returns the number of running brokers."""
        return len(self._request(self._admin.describe_cluster)["brokers"])

    def broker_values(self, name: str) -> list[str]:
        """Returns each running broker's value of a setting. There are none if this user may not describe them."""
        ids = [str(broker["broker_id"]) for broker in self._request(self._admin.describe_cluster)["brokers"]]
        resources = [ConfigResource(ConfigResourceType.BROKER, broker, {name: None}) for broker in ids]
        found = self._request(lambda: self._admin.describe_configs(resources, config_filter="all"))["broker"]
        return [configs[name]["value"] for configs in found.values() if configs.get(name, {}).get("value")]

    def topics(self) -> list[str]:
        """Returns the names of all topics that this user may describe."""
        return sorted(self._request(self._admin.list_topics))

    def topic_id(self, topic: str) -> str:
        """Returns Kafka's id of a topic, or "" if it does not exist."""
        return self._transport.topic_id(topic) or ""

    def has_records(self, topic: str) -> bool:
        """Returns whether any partition of a topic spans an offset."""
        return any(self.ranges(topic, self._transport.partitions(topic)))

    def replicas(self, topic: str) -> int:
        """Returns the lowest number of replicas among a topic's partitions."""
        (found,) = self._request(lambda: self._admin.describe_topics([topic]))
        return min((len(partition["replica_nodes"]) for partition in found["partitions"]), default=0)

    def alter(self, topic: str, name: str, value: str) -> str | None:
        """Sets one config, and waits a moment for it to take effect. Returns the broker's reason if it refuses."""
        resources = [ConfigResource(ConfigResourceType.TOPIC, topic, {name: value})]
        result = self._request(lambda: self._admin.alter_configs(resources, raise_on_unknown=False))["topic"][topic]
        if result != "OK":
            return str(result)
        deadline = time.monotonic() + _REQUEST_S
        while (info := self.describe(topic)) and info.configs.get(name) != value and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        return None

    def configs(self, topic: str) -> dict[str, Any]:
        """Returns the "value" and "config_source" of each config. There are none if this user may not describe them."""
        resources = [ConfigResource(ConfigResourceType.TOPIC, topic)]
        for _ in range(10):  # A broker that has not learned of a new topic returns no configs either.
            found = self._request(lambda: self._admin.describe_configs(resources, config_filter="all"))["topic"][topic]
            if found:
                break
            time.sleep(_POLL_S)
        return dict(found)

    def describe(self, topic: str) -> TopicInfo | None:
        """Returns None if the topic does not exist."""
        partitions = self._transport.partitions(topic)
        if not partitions or not (topic_id := self._transport.topic_id(topic)):
            return None
        if found := self.configs(topic):
            own = frozenset(name for name in found if found[name]["config_source"] == "DYNAMIC_TOPIC_CONFIG")
            return TopicInfo(topic_id, partitions, {name: entry["value"] for name, entry in found.items()}, own)
        if not self._transport.partitions(topic):
            return None
        raise Error(
            f"Missing permission: DescribeConfigs on topic {topic}",
            remedy="Grant it. `totalorder check --acls` prints the ACLs",
        )

    def create_all(self, topics: Sequence[topic_creation.NewTopic]) -> list[topic_creation.Creation]:
        """Creates the topics that do not exist."""
        return self._request(lambda: topic_creation.create(self._admin, topics))

    def create(self, topic: topic_creation.NewTopic) -> TopicInfo:
        """Creates the topic unless it exists, and describes it."""
        self.create_all([topic])
        deadline = time.monotonic() + self._outage_s
        while (info := self.describe(topic.name)) is None:
            if time.monotonic() >= deadline:
                raise BrokerUnavailable(f"Topic {topic.name} was created, but {self._servers} does not list it")
            time.sleep(_POLL_S)
        return info

    def ranges(self, topic: str, partitions: int) -> list[range]:
        """Returns the offsets of each partition, up to the first record of an open transaction."""
        places = [Partition(topic, number) for number in range(partitions)]
        starts, ends = self._transport.beginning_offsets(places), self._transport.end_offsets(places)
        return [range(starts[at], ends[at]) for at in places]

    def settled_ranges(self, topic: str, partitions: int) -> list[range]:
        """Like `ranges`, but first waits until the transactions that are open now have ended."""
        wanted = [(topic, number) for number in range(partitions)]
        ends = self._request(lambda: admin.offsets(self._admin, wanted, admin.LATEST))
        open_s = 1.5 * self._outage_s  # Kafka takes less to abort a transaction with the default timeout.
        deadline = time.monotonic() + open_s
        while True:
            ranges = self.ranges(topic, partitions)
            if all(ranges[number].stop >= end for (_, number), end in ends.items()):
                return ranges
            if time.monotonic() >= deadline:
                raise BrokerUnavailable(
                    f"Cannot read {topic} to its end: a transaction has been open for {open_s:g} s",
                    remedy="Find its producer with kafka-transactions.sh. The topic must have only one writer",
                )
            time.sleep(_POLL_S)

    def last(self, topic: str, partition: int, offsets: range) -> Record | None:
        """Returns the last committed record within the offsets. It searches backwards in growing windows."""
        end, size = offsets.stop, _FIRST_WINDOW
        while end > offsets.start:
            begin = max(offsets.start, end - size)
            if found := deque(self.read(topic, {partition: range(begin, end)})[0], maxlen=1):
                return found[0]
            end, size = begin, size * 8
        return None

    def backwards(self, topic: str, partition: int, offsets: range) -> Iterator[Record]:
        """Yields the committed records within the offsets from the last to the first, without their values."""
        for end in range(offsets.stop, offsets.start, -_BACKWARDS_WINDOW):
            (found,) = self.read(topic, {partition: range(max(offsets.start, end - _BACKWARDS_WINDOW), end)})
            yield from reversed([record._replace(value=None) for record in found])

    def read(self, topic: str, ranges: Mapping[int, range]) -> list[Iterator[Record]]:
        """Returns an iterator over the committed records of each range. They may be read in any interleaving.

        Read all of them to the end before the next call, or close the inspector.
        """
        transport = self._transport
        buffers: dict[int, deque[Record]] = {number: deque() for number, offsets in ranges.items() if offsets}
        for number in buffers:
            transport.read(Partition(topic, number), ranges[number].start)

        def fetch() -> None:
            for record in transport.poll(_POLL_S):
                if (buffer := buffers.get(record.partition)) is not None:
                    buffer.append(record)
                    if len(buffer) == _MAX_BUFFERED:
                        transport.pause(record.at)

        def records(number: int) -> Iterator[Record]:
            if number not in buffers:
                return
            at, end, buffer = Partition(topic, number), ranges[number].stop, buffers[number]
            reached, deadline = -1, 0.0
            while (buffer[0].offset if buffer else transport.position(at)) < end:
                if buffer:
                    yield buffer.popleft()
                    continue
                if transport.position(at) != reached:
                    reached, deadline = transport.position(at), time.monotonic() + self._outage_s
                elif time.monotonic() >= deadline:
                    raise BrokerUnavailable(
                        f"Read timed out: {topic}[{number}] returned nothing after offset {reached}"
                    )
                transport.resume(at)
                fetch()
            del buffers[number]
            transport.stop(at)

        return [records(number) for number in ranges]
