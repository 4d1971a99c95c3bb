"""Real members, Kafka and Spark: the gateway is killed 100 times, and a subscriber gets every event once."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from random import Random
from statistics import median

import pytest
from harness.spark_process import START_BOUND_S, SequencerProcess
from harness.transactions import has_open_transaction
from kafka import TopicPartition
from waiting import wait_until

import totalorder as to
from totalorder.edge.demo.check import check, first_deliveries
from totalorder.edge.demo.cluster import MEMBER_PROGRAM, Cluster
from totalorder.edge.demo.history import Entry
from totalorder.kafka.kafka_python import clients
from totalorder.local.processes import Processes

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.long, pytest.mark.timeout(3600)]

KILLS = 100
CANDIDATES, PUBLISHERS = ["g1", "g2", "g3"], ["p1", "p2"]
TOPIC_HEADER = "totalorder.edge.topic"


def subscribe(subscriber, events, stop):
    while not stop.is_set():
        if (event := subscriber.poll(0.2)) is not None:
            events.append(event)
            subscriber.ack(event)


def publish(cluster, servers, topic, stop):
    """Publishes 20 events a second in the group, and as many on another Kafka topic. Returns their labels."""
    labels = []
    with clients.producer(servers) as producer:
        while not stop.wait(0.05):
            labels.append(str(len(labels)))
            cluster.publish(PUBLISHERS[len(labels) % 2], labels[-1])
            producer.send(topic, labels[-1].encode(), headers=[(TOPIC_HEADER, b"orders")]).get(START_BOUND_S)
    return labels


def kill_gateways(cluster, uplink, servers):
    """Returns the seconds from each kill until another member was the gateway, where the test waited for that."""
    random, takeovers = Random(0), []
    partition = TopicPartition(uplink["topic"], 0)

    def writers():
        return [name for name in cluster.gateways() if cluster.members[name].status["uplink"]["written"]]

    with clients.admin(servers) as admin:
        for number in range(KILLS):
            cluster.until(lambda: len(cluster.gateways()) == 1 and bool(writers()), "A gateway's first commit")
            victim = (writers() or CANDIDATES)[0]
            if number % 2:
                wait_until(lambda: has_open_transaction(admin, [partition]), "a transaction", bound_s=START_BOUND_S)
            else:
                time.sleep(random.uniform(0, 0.4))
            killed = time.monotonic()
            cluster.kill(victim)
            if number % 4 < 2:  # Otherwise the victim restarts at once, and competes with its successor.
                cluster.until(lambda: bool(cluster.gateways()), "The takeover")
                takeovers.append(time.monotonic() - killed)
            if number % 8 != 0:
                cluster.start([victim], uplink=uplink)
            else:  # The next victim is then the successor.
                cluster.until(lambda: bool(writers()), "The successor's first commit")
                dead = victim
            if number % 8 == 1:
                cluster.start([dead], uplink=uplink)
    return takeovers


def count_records(servers, topic):
    """Counts aborted records too."""
    partition, count = TopicPartition(topic, 0), 0
    with clients.consumer(servers, isolation_level="read_uncommitted") as consumer:
        consumer.assign([partition])
        consumer.seek_to_beginning(partition)
        end = consumer.end_offsets([partition])[partition]
        while consumer.position(partition) < end:
            count += len(consumer.poll(timeout_ms=500).get(partition, ()))
    return count


def entry_of(event):
    headers = dict(event.headers)
    return Entry(
        event.value.decode(), headers["totalorder.edge.place"].decode(), late="totalorder.edge.late" in headers
    )


def test_a_subscriber_gets_every_event_once_while_gateways_are_killed(broker, new_topic, unique_name, tmp_path):
    servers, domain, hall, orders = (
        broker.bootstrap_servers,
        unique_name("site"),
        new_topic("hall"),
        new_topic("orders"),
    )
    uplink, events = {"topic": hall, "bootstrap_servers": servers}, []
    stop_publishing, stop_reading = threading.Event(), threading.Event()
    flags = {"topics": f"{hall},{orders}", "topic_by": f"header:{TOPIC_HEADER}", "checkpoint_dir": tmp_path / "state"}
    with SequencerProcess(domain=domain, bootstrap_servers=servers, **flags) as job, Processes(MEMBER_PROGRAM) as owner:
        job.until_ready()
        cluster, subscribed = Cluster(owner), threading.Event()
        cluster.start(PUBLISHERS)
        cluster.start(CANDIDATES, uplink=uplink)
        cluster.set_faults(loss=0.1)

        def read():
            options = {"domain": domain, "bootstrap_servers": servers, "start_timeout_s": START_BOUND_S}
            with to.Subscriber(["demo", "orders"], id="office", save_interval_s=1, **options) as subscriber:
                subscribed.set()
                subscribe(subscriber, events, stop_reading)

        with ThreadPoolExecutor() as pool:
            try:
                reader = pool.submit(read)
                wait_until(lambda: subscribed.is_set() or reader.done(), "subscribed", bound_s=START_BOUND_S)
                publisher = pool.submit(publish, cluster, servers, orders, stop_publishing)
                takeovers = kill_gateways(cluster, uplink, servers)
                stop_publishing.set()
                labels = publisher.result()
                last = {(topic, label.encode()) for topic in ("demo", "orders") for label in labels[-2:]}
                cluster.until(
                    lambda: reader.done() or last <= {(event.topic, event.value) for event in list(events)},
                    "Delivering to the subscriber",
                )
                cluster.until(lambda: cluster.has_delivered(cluster.members, labels), "Delivering to the members")
            finally:
                stop_publishing.set()
                stop_reading.set()
        reader.result()
        streams = {name: cluster.history(name).delivered for name in cluster.members}
        published = cluster.published()

    received = [entry_of(event) for event in events if event.topic == "demo"]
    assert sorted(entry.label for entry in received) == sorted(labels)
    assert [event.value.decode() for event in events if event.topic == "orders"] == labels
    assert [event.g for event in events] == sorted({event.g for event in events})
    assert not any(check(published, streams | {"subscriber": received}).values())
    in_order = [entry.label for entry in received if not entry.late]
    for stream in streams.values():
        own = [entry.label for entry in first_deliveries(stream) if not entry.late]
        common = set(own) & set(in_order)
        assert len(common) > len(labels) / 2
        assert [label for label in own if label in common] == [label for label in in_order if label in common]
    aborted = count_records(servers, hall) - len(labels)
    assert aborted > 0, "some kills must interrupt a transaction"
    print(  # noqa: T201 (shown by pytest -s)
        f"{KILLS} kills, {len(labels)} events, {aborted} aborted records, {len(received) - len(in_order)} late; "
        f"takeover: median {median(takeovers):.1f} s, longest {max(takeovers):.1f} s"
    )
