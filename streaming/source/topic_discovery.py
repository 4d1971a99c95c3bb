"""Finds the Kafka topics that the domain is about to admit, so that offset samples can wait for them (ADR 69).

The driver decides on admission. This module only predicts that decision, and a wrong prediction costs one bounded wait.
"""

import time
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, suppress
from threading import Event, Thread

from totalorder.errors import Error
from totalorder.kafka.connection.ends import Selection
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.connection.protocol import ALL_TOPICS, TOPIC_DENIED, Cluster, TopicMetadata
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.service_topics import admission_problem
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.streaming.checkpoint.domain_record import DomainRecord

_TIMEOUT_S = 2.0
_CHECK_S, _PER_PARTITION_S = 0.2, 0.0002
"""The time between checks. A pattern needs the whole cluster's metadata, so its interval grows with the cluster."""
_DENIED_S = 60.0
"""The time between requests for `<domain>.services` while ACLs hide it, because a broker logs each denial."""
_INTERNAL = {name.removeprefix("d.") for name in DomainTopics(domain="d").own()} | {"sites", "services", "history"}


class TopicDiscovery:
    """A thread that passes the expected topics to `on_change`, whenever they change.

    These are the admitted topics, the named ones, and a pattern's new matches, except those that will not be admitted.
    The topic `services` counts as a match of any selection.
    """

    def __init__(
        self,
        bootstrap_servers: str,
        kafka: Mapping[str, str],
        selection: Selection,
        services: str,
        on_change: Callable[[Collection[str]], None],
    ) -> None:
        self._selection, self._on_change = selection, on_change
        self._servers, self._kafka, self._services = bootstrap_servers, kafka, services
        self._wake = Event()
        self._thread: Thread | None = None

        # The caller's thread writes these.
        self._record: DomainRecord | None = None
        self._is_closed = False

        # Once it runs, only the own thread uses these.
        self._metadata = MetadataClient(bootstrap_servers, kafka, timeout_s=_TIMEOUT_S)
        self._expected: frozenset[str] = frozenset()
        self._is_whole: dict[str, bool] = {}
        """By topic id, whether a new topic still had its first records."""
        self._is_suitable: dict[str, bool] = {}
        """By topic id, whether the driver would admit a new topic of services."""
        self._denied_until_s = 0.0

    def follow(self, record: DomainRecord) -> None:
        """Takes the current domain record. The first call reports the expected topics and starts the thread."""
        if record is self._record:
            return
        self._record = record
        self._wake.set()
        if self._thread is None:
            self._expected = self._selection.names | record.event_topics
            self._on_change(self._expected)
            self._thread = Thread(target=self._run, name="totalorder-topics", daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Makes the thread end, without waiting for it."""
        self._is_closed = True
        self._wake.set()

    def _run(self) -> None:
        interval_s = _CHECK_S
        checked: tuple[DomainRecord, Cluster] | None = None
        with closing(self._metadata):
            while not self._is_closed and (record := self._record) is not None:
                with suppress(Error):  # The sampler and the driver report an outage.
                    cluster = self._describe(record)
                    if checked is None or checked[0] is not record or checked[1] is not cluster:
                        self._check(record, cluster)
                        checked = record, cluster
                        interval_s = self._interval_s(cluster)
                self._wake.wait(interval_s)
                self._wake.clear()

    def _describe(self, record: DomainRecord) -> Cluster:
        if self._selection.pattern is not None:
            return self._metadata.describe(ALL_TOPICS)
        optional = {self._services} if time.monotonic() >= self._denied_until_s else set()
        if not (names := (self._selection.names | optional) - record.event_topics):
            return Cluster(brokers={}, topics={}, errors={})

        cluster = self._metadata.describe(names)
        if cluster.errors.get(self._services) == TOPIC_DENIED:
            self._denied_until_s = time.monotonic() + _DENIED_S
        return cluster

    def _interval_s(self, cluster: Cluster) -> float:
        return max(_CHECK_S, _PER_PARTITION_S * sum(len(topic.leaders) for topic in cluster.topics.values()))

    def _check(self, record: DomainRecord, cluster: Cluster) -> None:
        read, known_ids = record.event_topics, record.known_ids
        new = {name for name in cluster.topics.keys() - read if name == self._services or self._selection.selects(name)}
        ignored = {
            name
            for name in new
            if cluster.topics[name].topic_id in known_ids
            or (not self._admits_services(cluster) if name == self._services else self._is_internal(name, cluster))
            or not self._starts_at_zero(name, cluster.topics[name])
        }

        expected = (self._selection.names | read | new) - ignored - (cluster.errors.keys() - read)
        if expected != self._expected:
            self._expected = expected
            self._on_change(expected)

    def _is_internal(self, name: str, cluster: Cluster) -> bool:
        """Returns whether a pattern has matched what seems to be an internal topic of some domain."""
        domain, _, suffix = name.rpartition(".")
        return self._selection.pattern is not None and suffix in _INTERNAL and f"{domain}.control" in cluster.topics

    def _admits_services(self, cluster: Cluster) -> bool:
        topic_id = cluster.topics[self._services].topic_id
        if topic_id not in self._is_suitable:
            with (
                clients.kafka_errors(self._servers),
                clients.admin(self._servers, self._kafka, connect_timeout_s=_TIMEOUT_S) as admin,
            ):
                self._is_suitable[topic_id] = admission_problem(admin, self._services) is None
        return self._is_suitable[topic_id]

    def _starts_at_zero(self, name: str, topic: TopicMetadata) -> bool:
        """The driver refuses any other topic. One whose leaders do not respond yet is most likely new."""
        if topic.topic_id not in self._is_whole:
            self._is_whole[topic.topic_id] = True
            with suppress(Error):
                starts = self._metadata.earliest([(name, partition) for partition in range(len(topic.leaders))])
                self._is_whole[topic.topic_id] = not starts.any()
        return self._is_whole[topic.topic_id]
