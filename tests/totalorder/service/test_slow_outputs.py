"""Replicas publish their outputs to a real broker through a slow link that they share."""

import random
import threading
import time
from contextlib import ExitStack, closing

import pytest
from kafka import KafkaConsumer, TopicPartition
from managed.gateway import Gateway
from services.running import service_of
from waiting import wait_until

from totalorder.service.settings import Place
from totalorder.service.worker.output_pace import Pace
from totalorder.service.worker.outputs import OutputPublisher


class SlowGateway(Gateway):
    def __init__(self, target, bytes_per_s):
        self._bytes_per_s = bytes_per_s
        self._link = threading.Lock()
        super().__init__(target)

    def _request(self, message, requests):
        if len(message) > 10_000:  # Small requests would share the link with a large one, and not wait for it.
            with self._link:
                time.sleep(len(message) / self._bytes_per_s)
        return super()._request(message, requests)


def filled_outbox(domain, url, replica, topic, values, monkeypatch):
    """Return a replica that has the values in its outbox."""

    def publish(_, state):
        for value in values:
            state.publish(topic, value)

    service = service_of(domain, url, publish, replica=replica, outputs=[topic])
    with monkeypatch.context() as patch:
        patch.setattr(OutputPublisher, "_step", lambda _: None)
        domain.run_until_idle(service.run)
    return service


def committed_values(servers, topic):
    partition = TopicPartition(topic, 0)
    values = []
    with closing(KafkaConsumer(bootstrap_servers=servers, isolation_level="read_committed")) as consumer:
        end = consumer.end_offsets([partition])[partition]
        consumer.assign([partition])
        consumer.seek(partition, 0)

        def has_read_all():
            values.extend(record.value for record in consumer.poll(100).get(partition, ()))
            return consumer.position(partition) >= end - 1  # The last offset is a commit marker.

        wait_until(has_read_all, "the topic is read")
    return values


@pytest.mark.broker
@pytest.mark.parametrize(
    ("count", "size", "bytes_per_s"),
    [(400, 10_000, 500_000), pytest.param(2, 900_000, 250_000, marks=pytest.mark.long)],
)
def test_three_replicas_publish_each_output_once(
    broker, new_topic, unique_name, domain, databases, monkeypatch, count, size, bytes_per_s
):
    topic = new_topic("out", partitions=1)
    values = [random.Random(number).randbytes(size) for number in range(count)]
    domain.publish("events", {}, timestamp_ms=1)
    services = [filled_outbox(domain, databases.new("sqlite"), name, topic, values, monkeypatch) for name in "abc"]

    with ExitStack() as stack:
        link = stack.enter_context(closing(SlowGateway(broker.bootstrap_servers, bytes_per_s)))
        settings = type(services[0]._settings)
        progress_topic = unique_name("outbox")
        monkeypatch.setattr(settings, "output_place", lambda _: Place("shop", link.bootstrap_servers, {}))
        monkeypatch.setattr(settings, "progress_topic", lambda _: progress_topic)

        publishers = [OutputPublisher(service._settings, service._database, lambda: False) for service in services]
        for publisher in publishers:
            stack.callback(publisher.close)
            publisher.note_outputs(count, 1)
            publisher.start()
        wait_until(lambda: any(each._published == count for each in publishers), "all are published", bound_s=120)

    assert committed_values(broker.bootstrap_servers, topic) == values


def test_a_transaction_grows_on_a_fast_link_and_shrinks_on_a_slow_one():
    outputs = [(0, "out", None, bytes(1_021), ())] * 5_000

    def settled(pace, bytes_per_s):
        for _ in range(20):
            count = len(pace.first_of(outputs))
            pace.note_committed(count * 1_024 / bytes_per_s, is_full=True)
        return len(pace.first_of(outputs))

    pace = Pace()
    assert [settled(pace, rate) for rate in (1e8, 500_000, 1_000, 1e8)] == [2_048, 256, 32, 2_048]
