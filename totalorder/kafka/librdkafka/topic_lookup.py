"""Looks up topic ids and partition counts for the librdkafka transport, in the background if it wishes."""

import time
from collections.abc import Collection, Mapping
from concurrent.futures import Future
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Thread

from kafka.errors import KafkaConnectionError

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.base_transport import TopicDescription
from totalorder.kafka.connection.membership import membership_of
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.errors import ABSENT_CODES, ANSWER_S, raise_for_code
from totalorder.kafka.kafka_python.connections import SILENT_S

Descriptions = dict[str, TopicDescription]
"""The topics that exist, by name."""


class TopicLookup:
    """Sends one request at a time, from its own thread, to any broker that responds. Errors are kafka-python's.

    Between requests it keeps the cluster's `Membership` current, because a frozen leader looks like an idle one.
    """

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str]) -> None:
        self._client = MetadataClient(bootstrap_servers, kafka, timeout_s=ANSWER_S)
        self._membership = membership_of(bootstrap_servers)
        self._requests: SimpleQueue[tuple[frozenset[str], Future[Descriptions]] | None] = SimpleQueue()
        self.round_trip_s = 0.0
        """The duration of the fastest request so far, or 0 before the first."""
        self._thread = Thread(target=self._run, name="totalorder-topic-lookup", daemon=True)
        self._thread.start()

    def request(self, topics: Collection[str]) -> "Future[Descriptions]":
        """Starts a request."""
        answer: Future[Descriptions] = Future()
        self._requests.put((frozenset(topics), answer))
        return answer

    def describe(self, topics: Collection[str]) -> Descriptions:
        """Waits for a request. A signal handler that raises meanwhile cannot interrupt a response halfway."""
        if not topics:
            return {}
        if not self._thread.is_alive():
            raise KafkaConnectionError("the transport is closed")
        return self.request(topics).result()

    def close(self) -> None:
        """Ends the thread, which closes the connections. Waits briefly for a request in flight."""
        self._requests.put(None)
        self._thread.join(ANSWER_S)

    def _next_request(self) -> "tuple[frozenset[str], Future[Descriptions]] | None":
        while True:
            with suppress(Empty):
                return self._requests.get(timeout=SILENT_S)
            if self._membership.has_alternative:
                with suppress(Error):  # The transport's own requests report an outage.
                    self._client.describe(())

    def _run(self) -> None:
        while (request := self._next_request()) is not None:
            topics, answer = request
            began = time.monotonic()
            try:
                described, took_s = self._described(topics), time.monotonic() - began
                self.round_trip_s = min(self.round_trip_s or took_s, took_s)
                answer.set_result(described)
            except Exception as error:
                answer.set_exception(error)
        self._client.close()

    def _described(self, topics: Collection[str]) -> Descriptions:
        try:
            cluster = self._client.describe(topics)
        except (BrokerUnavailable, SettingsError) as error:
            # The transport has logged in before, and a broker that is starting refuses valid logins.
            raise KafkaConnectionError(error.what) from error
        for name, code in cluster.errors.items():
            if code not in ABSENT_CODES:
                raise_for_code(code, f"describing topic {name}")
        return {name: TopicDescription(topic.topic_id, len(topic.leaders)) for name, topic in cluster.topics.items()}
