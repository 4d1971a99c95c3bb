"""Ordinary input of the outage run that must not make any service wait for the job."""

import time
from contextlib import closing

from confluent_kafka import Producer
from fault_injection.services import BOUND_S, DOMAIN

from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.log.writer import LogWriter
from totalorder.sequencer.wire.control import Retire, encode_request
from totalorder.sequencer.wire.names import DomainTopics

_BULK_RATE, _CHAIN = 10_000, 20


class Inputs:
    """`batch` is the job's `max_events_per_batch`.

    Attributes:
        own: The number of events that the export and the relay must deliver.
        foreign: The number of events in other topics.
        chain: The places of events of which each was published after the previous one was acknowledged.
    """

    def __init__(self, servers, batch):
        self.own = self.foreign = 0
        self.chain = []
        self._servers, self._batch = servers, batch
        self._settings = {"bootstrap.servers": servers, "queue.buffering.max.messages": 0, "log_level": 0}

    def _commit(self, topic, count, size):
        producer = Producer(self._settings | {"transactional.id": "outage"})
        producer.init_transactions(BOUND_S)
        producer.begin_transaction()
        for number in range(count):
            producer.produce(topic, b"x" * size, key=str(number))
        producer.commit_transaction(BOUND_S)
        return count

    def commit_in_another_topic(self):
        self.foreign += self._commit("bulk", self._batch * 11 // 10, 10)

    def commit_in_a_compacted_topic(self):
        self.own += self._commit("profiles", 1, 10)

    def commit_30_mb(self):
        self.own += self._commit("visits", 3_000, 10_000)

    def retire_another_topic(self):
        """Write the request that `topics retire` of release 0.6.0 leaves when it times out."""
        with closing(MetadataClient(self._servers, {}, timeout_s=BOUND_S)) as metadata:
            topic_id = metadata.topics(["legacy"])["legacy"].topic_id
        request = Retire(id="totalorder-topics", nonce="outage", topic="legacy", topic_id=topic_id, seen={})
        with closing(LogWriter(self._servers, {}, DomainTopics(domain=DOMAIN).control)) as writer:
            writer.append([encode_request(request)], BOUND_S)

    def publish_more_than_a_batch(self):
        """Publish to another topic at 10,000 events a second, with the `chain` in between."""
        producer, step = Producer(self._settings), self._batch * 14 // 10 // _CHAIN

        def note(error, record):
            assert error is None, error
            self.chain.append((record.topic(), record.partition(), record.offset()))

        for number in range(_CHAIN):
            for _ in range(step):
                producer.produce("bulk", b"x")
            producer.produce(("visits", "profiles")[number % 2], b"{}", key=f"chain{number}", on_delivery=note)
            assert not producer.flush(BOUND_S)
            time.sleep(step / _BULK_RATE)
        self.own, self.foreign = self.own + _CHAIN, self.foreign + step * _CHAIN
