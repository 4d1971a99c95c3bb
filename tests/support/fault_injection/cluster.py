"""Operations that move the partition leaders of a local cluster, and the settings that its clients need."""

import contextlib
import json
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from kafka import KafkaAdminClient, TopicPartition
from waiting import LONG_PAUSE_S, wait_until

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.kafka_python import clients
from totalorder.local.cluster import LocalCluster

BOUND_S = 600.0
_PREFERRED = 0


def librdkafka_settings(cluster: LocalCluster) -> dict[str, str]:
    """Return the settings of a plain confluent-kafka client, without using the product's translation."""
    settings = {"bootstrap.servers": cluster.bootstrap_servers, "log_level": "0"}
    if kafka := cluster.kafka:
        user, password = re.findall(r'"(.*?)"', kafka["sasl.jaas.config"])
        settings |= {name: kafka[name] for name in ("security.protocol", "sasl.mechanism")}
        settings |= {"sasl.username": user, "sasl.password": password}
        settings["ssl.ca.location"] = kafka["ssl.truststore.location"]
    return settings


def settings_file(path: Path, kafka: Mapping[str, str]) -> Path:
    """Write a job's settings file that has only the Kafka client settings."""
    path.write_text("".join(["[kafka]\n", *(f'"{name}" = {json.dumps(value)}\n' for name, value in kafka.items())]))
    return path


@contextlib.contextmanager
def _admin(cluster: LocalCluster) -> Iterator[KafkaAdminClient]:
    with clients.kafka_errors(cluster.plaintext_servers), clients.admin(cluster.plaintext_servers) as admin:
        yield admin


def _until(cluster: LocalCluster, what: str, step: Callable[[KafkaAdminClient], bool]) -> None:
    def is_done() -> bool:
        with contextlib.suppress(BrokerUnavailable), _admin(cluster) as admin:
            return step(admin)
        return False

    wait_until(is_done, what, bound_s=BOUND_S)


def _partitions(admin: KafkaAdminClient) -> dict[TopicPartition, dict]:
    return {
        TopicPartition(topic["name"], partition["partition_index"]): partition
        for topic in admin.describe_topics()
        for partition in topic["partitions"]
    }


def leader_of(cluster: LocalCluster, topic: str, partition: int = 0) -> int:
    """Return the number of the node that leads a partition."""
    with _admin(cluster) as admin:
        return _partitions(admin)[TopicPartition(topic, partition)]["leader_id"]


def add_partitions(cluster: LocalCluster, topic: str, total: int) -> None:
    """Raise a topic's number of partitions."""
    with _admin(cluster) as admin:
        admin.create_partitions({topic: total})


def until_replaced(cluster: LocalCluster, number: int) -> None:
    """Wait until a node that is down or frozen leads no partition."""
    other = cluster.node(number % len(cluster.nodes) + 1).bootstrap_servers

    def is_replaced() -> bool:
        with contextlib.suppress(BrokerUnavailable), clients.kafka_errors(other), clients.admin(other) as admin:
            return all(found["leader_id"] not in (number, -1) for found in _partitions(admin).values())
        return False

    wait_until(is_replaced, f"the leaders have left node {number}", bound_s=BOUND_S, pause_s=LONG_PAUSE_S)


def elect_preferred(cluster: LocalCluster) -> None:
    """Make the first replica of every partition its leader."""

    def elect(admin: KafkaAdminClient) -> bool:
        admin.elect_leaders(_PREFERRED, raise_errors=False)
        return all(found["leader_id"] == found["replica_nodes"][0] for found in _partitions(admin).values())

    _until(cluster, "the preferred replicas lead", elect)


def reassign(cluster: LocalCluster) -> None:
    """Remove every partition from its leader, then copy it back there as the last replica."""
    with _admin(cluster) as admin:
        before = _partitions(admin)
    others = {at: [n for n in found["replica_nodes"] if n != found["leader_id"]] for at, found in before.items()}
    restored = {at: [*nodes, *(set(before[at]["replica_nodes"]) - set(nodes))] for at, nodes in others.items()}
    for wanted in (others, restored):

        def move(admin: KafkaAdminClient, wanted: Mapping[TopicPartition, list[int]] = wanted) -> bool:
            now = _partitions(admin)
            if left := {at: nodes for at, nodes in wanted.items() if nodes and now[at]["replica_nodes"] != nodes}:
                admin.alter_partition_reassignments(left)
            return not left

        _until(cluster, "the replicas have moved", move)
        cluster.wait_until_in_sync(timeout_s=BOUND_S)


def restart_in_turn(cluster: LocalCluster, pause: Callable[[], None] = lambda: None) -> None:
    """Stop and start each node gracefully, as in an upgrade. `pause` runs while a node is down."""
    for node in cluster.nodes:
        node.stop()
        pause()
        node.start()
        cluster.wait_until_in_sync(timeout_s=BOUND_S)
