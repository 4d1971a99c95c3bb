"""Subscribers and the job on three real brokers whose leaders change."""

import json
import random
from contextlib import ExitStack, suppress

import failover
import pytest
from fault_injection import cluster as operations
from fault_injection.participants import stopped
from harness.live_service import LiveService
from harness.spark_process import SequencerProcess
from harness.thread_sequencer import ThreadSequencer
from kafka.errors import KafkaConnectionError
from waiting import LONG_PAUSE_S, wait_until

from totalorder.bench.harness.usage import descendants
from totalorder.kafka.factory import CLIENTS
from totalorder.kafka.kafka_python import clients
from totalorder.local.cluster import LocalCluster
from totalorder.subscriber import Reader, Subscriber

pytestmark = [pytest.mark.broker, pytest.mark.timeout(2400)]
_UNCLEAN = 1
_LIBRDKAFKA_TIMEOUT_S = 60
"""A client that waits for a frozen broker until its request times out pauses for longer than this."""


class Causes:
    """Publishes causes and their effects. Node n leads partition n - 1 of `causes`, and lacks that of `effects`."""

    TOPICS = ("causes", "effects")

    def __init__(self, cluster):
        self._cluster, self.published = cluster, []
        replicas = {0: [1, 2, 3], 1: [2, 3, 1], 2: [3, 1, 2]}
        others = {partition: nodes[1:] for partition, nodes in replicas.items()}
        with clients.admin(cluster.bootstrap_servers) as admin:
            admin.create_topics({"causes": {"assignments": replicas}, "effects": {"assignments": others}})
            admin.wait_for_topics(list(self.TOPICS), timeout_ms=60_000)

    def publish_cause(self, partition):
        def is_published():
            with clients.producer(self._cluster.bootstrap_servers) as producer:
                if partition not in producer.partitions_for("causes"):
                    return False
                self._publish(producer, "causes", partition)
            return True

        wait_until(is_published, "a producer knows the partition")

    def publish_effect(self, *, without_node):
        """Empty events go first, because the guarantee does not cover a sample that is already in flight."""
        with clients.producer(self._cluster.node(without_node % 3 + 1).bootstrap_servers) as producer:
            for _ in range(20):
                producer.send("effects", b"", partition=without_node - 1).get(300)
            self._publish(producer, "effects", without_node - 1)

    def _publish(self, producer, topic, partition):
        self.published.append(f"{topic} {len(self.published) // 2}".encode())
        producer.send(topic, self.published[-1], partition=partition).get(300)

    def check(self, service):
        received = [value for value in service.receive(self.published) if value]
        assert received == self.published, "an effect precedes its cause"


@pytest.mark.slow
@pytest.mark.spark
def test_delivery_and_causal_order_survive_a_new_partition_a_frozen_leader_and_a_killed_one():
    with LocalCluster() as cluster, ExitStack() as stack:
        causes = Causes(cluster)
        job = failover.start_domain(cluster, stack, spark=True, other_topics=causes.TOPICS)
        where = {"domain": failover.DOMAIN, "bootstrap_servers": cluster.bootstrap_servers}
        service = stack.enter_context(LiveService(causes.TOPICS, id="service", **where))
        operations.add_partitions(cluster, "causes", 4)
        causes.publish_cause(3)
        causes.publish_effect(without_node=1)
        causes.check(service)

        run = failover.Run(cluster, stack, plain=False, live=True, warm_up_s=1)
        frozen = run.measure_frozen(cluster.leader(f"{failover.DOMAIN}.slices"))
        assert max(frozen.values()) < _LIBRDKAFKA_TIMEOUT_S
        cluster.wait_until_in_sync()

        def kill():
            number = cluster.leader(f"{failover.DOMAIN}.stamps")
            processes = [job.pid, *(child.pid for child in descendants(job.pid))]
            with stopped(processes):  # The leader dies before any sample has the cause.
                causes.publish_cause(number - 1)
                cluster.node(number).kill()
            causes.publish_effect(without_node=number)
            operations.until_replaced(cluster, number)

        run.measure(kill)  # It fails unless everyone receives every event.
        causes.check(service)


@pytest.mark.long
def test_subscribers_pause_little_longer_than_plain_consumers():
    assert failover.excesses(failover.measure(print)) == []


@pytest.mark.long
def test_with_max_wait_ms_live_subscribers_pass_a_partition_whose_only_broker_is_down():
    with LocalCluster() as cluster, ExitStack() as stack:
        servers, topics = cluster.bootstrap_servers, ["alone", "safe"]
        with clients.admin(servers) as admin:
            admin.create_topics({"alone": {"assignments": {0: [3]}}, "safe": {"assignments": {0: [1, 2]}}})
            admin.wait_for_topics(topics, timeout_ms=60_000)
        stack.enter_context(ThreadSequencer(servers, "shop", topics))
        producer = stack.enter_context(clients.producer(servers))
        where = {"domain": "shop", "bootstrap_servers": servers}
        settings = {"live": True, "max_wait_ms": 5_000, "max_buffered": 10, **where}
        subscribers = [stack.enter_context(Subscriber(topics, id=name, client=name, **settings)) for name in CLIENTS]

        def publish_to(topic, count, size=1):
            for sent in [producer.send(topic, random.randbytes(size)) for _ in range(count)]:
                sent.get(timeout=300)

        def receive(subscriber, is_last):
            events = []
            while not (events and is_last(events[-1])):
                events.append(subscriber.poll(120))
                assert events[-1] is not None
            return events

        publish_to("safe", 1)
        for subscriber in subscribers:
            receive(subscriber, lambda _: True)
            wait_until(lambda s=subscriber: s.poll(1) is None and not s.metrics().unconfirmed, "the stamp has arrived")
        publish_to("alone", 100, 200_000)  # more than a client fetches ahead
        with Reader(["alone"], **where) as reader:
            receive(reader, lambda event: event.offset == 99)
        cluster.node(3).stop()
        publish_to("safe", 3)
        during = [receive(one, lambda event: (event.topic, event.offset) == ("safe", 3)) for one in subscribers]
        cluster.node(3).start()
        for subscriber, first in zip(subscribers, during, strict=True):
            late = receive(subscriber, lambda event: event.offset == 99)
            assert {event.tag for event in first} == {None}
            assert {event.tag for event in late} == {"out_of_order"}
            assert [event.offset for event in first + late if event.topic == "alone"] == list(range(100))
            wait_until(lambda s=subscriber: s.poll(1) is None and not s.metrics().unconfirmed, "all are confirmed")


def publish(cluster, count):
    with clients.producer(cluster.bootstrap_servers) as producer:
        for sent in [producer.send("orders", b"event") for _ in range(count)]:
            sent.get(timeout=300)


@pytest.mark.long
@pytest.mark.spark
def test_the_job_refuses_a_log_that_an_unclean_election_truncated_and_producers_refilled(tmp_path):
    def saved_end():
        path = tmp_path / "log-ends.json"
        ends = json.loads(path.read_text())["ends"] if path.exists() else []
        return next((end for topic, _, _, end, _ in ends if topic == "orders"), None)

    with LocalCluster() as cluster:
        with clients.admin(cluster.bootstrap_servers) as admin:
            admin.create_topics({"orders": {"assignments": {0: [1, 2]}, "configs": {"min.insync.replicas": "1"}}})
            admin.wait_for_topics(["orders"], timeout_ms=60_000)
        settings = {"domain": "shop", "topics": "orders", "checkpoint_dir": tmp_path}
        settings["bootstrap_servers"] = cluster.bootstrap_servers
        with SequencerProcess(**settings) as job:
            job.until_ready()
            cluster.wait_until_in_sync()
            publish(cluster, 60)
            cluster.node(2).stop()
            publish(cluster, 40)
            job.until("the job has seen 100 events", lambda: saved_end() == 100)
        cluster.node(1).kill()
        cluster.node(2).start()

        def is_elected():
            # The metadata lists the killed broker until it is fenced, so a request may go there.
            with suppress(KafkaConnectionError), clients.admin(cluster.node(2).bootstrap_servers) as admin:
                admin.elect_leaders(_UNCLEAN, {"orders": [0]}, raise_errors=False)
                return admin.describe_topics(["orders"])[0]["partitions"][0]["leader_id"] == 2
            return False

        wait_until(is_elected, "the replica that has only 60 events leads", bound_s=300, pause_s=LONG_PAUSE_S)
        publish(cluster, 70)
        cluster.start()
        cluster.wait_until_in_sync()
        with SequencerProcess(**settings) as job:
            assert job.wait() == 1
        assert "Partition was truncated: orders[0] lost offsets 60 to 99" in "".join(job.lines)
