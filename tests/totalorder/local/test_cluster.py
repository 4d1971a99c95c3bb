"""The local cluster, with real brokers."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from kafka import TopicPartition
from waiting import is_alive, wait_until

from totalorder.errors import EnvironmentProblem, Error, SettingsError
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import LocalBroker
from totalorder.local.cluster import LocalCluster

pytestmark = pytest.mark.broker


@pytest.mark.parametrize("nodes", [0, 10, True, "3"])
def test_the_number_of_nodes_is_validated(nodes):
    with pytest.raises(SettingsError, match="Invalid number of nodes"):
        LocalCluster(nodes)


def test_there_are_no_addresses_before_the_start():
    with pytest.raises(Error, match="not started"):
        _ = LocalCluster().bootstrap_servers


def test_a_data_directory_of_another_cluster_is_refused(tmp_path):
    (tmp_path / "cluster.json").write_text('{"format": 1, "cluster_id": "x", "nodes": 5}')
    with pytest.raises(SettingsError, match="a cluster of 5 nodes"):
        LocalCluster(data_dir=tmp_path).start()
    with pytest.raises(SettingsError, match="belongs to a cluster"):
        LocalBroker(data_dir=tmp_path).start()
    (tmp_path / "cluster.json").write_text("[")
    with pytest.raises(EnvironmentProblem, match="Damaged file"):
        LocalCluster(data_dir=tmp_path).start()


def publish(cluster, value):
    with clients.producer(cluster.bootstrap_servers, cluster.kafka) as producer:
        producer.send("orders", value).get(timeout=120)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_secure_cluster_keeps_records_through_a_crash_and_a_restart(tmp_path):
    with LocalCluster(secure=True, data_dir=tmp_path) as cluster:
        with pytest.raises(SettingsError, match="Protocol mismatch"):
            clients.admin(cluster.bootstrap_servers, connect_timeout_s=60)
        with clients.admin(cluster.bootstrap_servers, cluster.kafka) as admin:
            admin.create_topics(["orders"])
            admin.wait_for_topics(["orders"], timeout_ms=60_000)
            assert sorted(admin.describe_topics(["orders"])[0]["partitions"][0]["replica_nodes"]) == [1, 2, 3]
        publish(cluster, b"1")
        first = cluster.leader("orders")
        cluster.node(first).kill()
        assert cluster.leader("orders") != first
        publish(cluster, b"2")
        cluster.node(first).start()
        cluster.wait_until_in_sync()
        pids = [node.pid for node in cluster.nodes]
    assert not any(map(is_alive, pids))
    with LocalCluster(secure=True, data_dir=tmp_path) as cluster:
        cluster.leader("orders")
        with clients.consumer(cluster.bootstrap_servers, cluster.kafka) as consumer:
            orders = TopicPartition("orders", 0)
            wait_until(lambda: consumer.end_offsets([orders])[orders] == 2, "both records are there")


@pytest.mark.long
def test_the_command_survives_one_node_and_cleans_up():
    command = [sys.executable, "-m", "totalorder.cli", "broker", "--nodes", "3", "--port", "0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            started = json.loads(process.stdout.readline())
            assert len(started["bootstrap_servers"].split(",")) == 3
            os.kill(started["nodes"][0]["pid"], signal.SIGKILL)
            assert process.stderr.readline() == "Node 1 exited. The other 2 continue.\n"
        finally:
            process.terminate()
    assert process.returncode == 0
    assert not any(is_alive(node["pid"]) for node in started["nodes"])
    assert not Path(started["data_dir"]).exists()
