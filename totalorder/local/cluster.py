"""Runs several real Kafka brokers in KRaft mode on this machine, to try replication and failover."""

import contextlib
import json
import os
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any, Self

from totalorder.errors import BrokerUnavailable, EnvironmentProblem, Error, SettingsError
from totalorder.kafka.kafka_python.clients import admin, kafka_errors
from totalorder.local.broker import CLUSTER_FILE, HOST, LocalBroker, _check_free, _new_cluster_id, _writing, free_port
from totalorder.local.jars import jar_paths
from totalorder.local.java import SHORT_RUN, find_java

MAX_NODES = 9
_MAX_REPLICAS = 3
_FORMAT = 1
_POLL_S = 0.2
_USER = "local"
_PLAIN_MODULE = "org.apache.kafka.common.security.plain.PlainLoginModule"


class _Node(LocalBroker):
    """A broker of a cluster. It is also a voter in the controller quorum."""

    def __init__(self, cluster_id: str, placement: Mapping[str, str], **arguments: Any) -> None:
        super().__init__(**arguments)
        self._shared_cluster_id, self._placement = cluster_id, placement

    def _cluster_id(self) -> str:
        return self._shared_cluster_id

    def _own_settings(self) -> dict[str, str]:
        return {**super()._own_settings(), **self._placement}


class LocalCluster:
    """Several Kafka brokers on this machine that never outlive the process that started them.

    By default, topics have up to three replicas, and `min.insync.replicas` is 2 from three nodes on. Each node is also
    a controller, so a majority of the nodes must run. As a context manager, the cluster starts on entry and closes on
    exit. It is not thread-safe.

    Example:
        with LocalCluster() as cluster:
            leader = cluster.node(cluster.leader("orders"))
            leader.kill()
            leader.start()
            cluster.wait_until_in_sync()
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        port: int | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        settings: Mapping[str, str] | None = None,
        secure: bool = False,
        heap_mb: int = 384,
        start_timeout_s: float = 240.0,
    ) -> None:
        """Configures the cluster without starting it.

        Args:
            nodes: The number of brokers, from 1 to 9. Their ids start at 1.
            port: The first node's port for clients. The others use the following ports. None picks free ones.
            data_dir: The data directory. None uses a temporary one, which `close()` removes.
            settings: Broker settings for all nodes, as in server.properties. They override the defaults.
            secure: Whether `bootstrap_servers` requires SASL/PLAIN over TLS, with the settings in `kafka`. This is
                for testing clients and protects nothing, because `plaintext_servers` stays open on this machine.
            heap_mb: The maximum heap size of each JVM.
            start_timeout_s: How long to wait for a node to become ready.

        Raises:
            SettingsError: `nodes` is out of range, or `settings` includes one that this class controls.
        """
        if isinstance(nodes, bool) or not isinstance(nodes, int) or not 1 <= nodes <= MAX_NODES:
            raise SettingsError(f"Invalid number of nodes: {nodes!r}", remedy=f"Use 1 to {MAX_NODES}.")
        self._count, self._first_port, self._secure = nodes, port, secure
        self._settings = {**_replication(nodes), **(settings or {})}
        LocalBroker(settings=self._settings)  # Validates the settings.
        self._given_data_dir = Path(data_dir).absolute() if data_dir is not None else None
        self._data_dir: Path | None = None
        self._heap_mb, self._start_timeout_s = heap_mb, start_timeout_s
        self._password = secrets.token_hex(16)
        self._nodes: list[LocalBroker] = []
        self._client_ports: list[int] = []

    @property
    def nodes(self) -> Sequence[LocalBroker]:
        """The brokers in the order of their ids. Each has `stop()`, `kill()` and `start()`."""
        if not self._nodes:
            raise Error("The cluster is not started", remedy="Call start() first.")
        return tuple(self._nodes)

    @property
    def bootstrap_servers(self) -> str:
        """The addresses to give to clients."""
        return ",".join(f"{HOST}:{port}" for _, port in zip(self.nodes, self._client_ports, strict=True))

    @property
    def plaintext_servers(self) -> str:
        """The addresses that need no login. They equal `bootstrap_servers` unless the cluster is `secure`."""
        return ",".join(node.bootstrap_servers for node in self.nodes)

    @property
    def kafka(self) -> dict[str, str]:
        """The client settings that `bootstrap_servers` needs, by their Java names. Empty unless it is `secure`."""
        if not self._secure:
            return {}
        return {
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": "PLAIN",
            "sasl.jaas.config": f'{_PLAIN_MODULE} required username="{_USER}" password="{self._password}";',
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": str(self.data_dir / "cluster.pem"),
        }

    @property
    def data_dir(self) -> Path:
        """The directory with a subdirectory for each node."""
        if self._data_dir is None:
            raise Error("The cluster is not started", remedy="Call start() first.")
        return self._data_dir

    def node(self, node_id: int) -> LocalBroker:
        """Returns the broker with this id, or raises SettingsError."""
        if not 1 <= node_id <= self._count:
            raise SettingsError(f"Unknown node: {node_id}", remedy=f"Use 1 to {self._count}.")
        return self.nodes[node_id - 1]

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> None:
        """Starts all nodes that are not running, and waits until they know each other.

        Raises:
            EnvironmentProblem: Java is missing, or a port or the data directory is in use.
            SettingsError: The data directory belongs to a cluster of another size.
            BrokerUnavailable: A node did not start. The message includes the end of its log.
        """
        fresh = not self._nodes
        try:
            if fresh:
                self._configure()
            self._start_nodes()
            self._wait("its nodes to register", self._start_timeout_s, self._all_registered)
        except BaseException:
            if fresh:
                self.kill()
                self._discard()
            raise

    def stop(self) -> None:
        """Stops all nodes and keeps the data."""
        # A graceful shutdown needs the controller quorum, so the last majority would wait for it without success.
        # Killing them loses nothing, because the system keeps what they wrote.
        running = [node for node in self._nodes if node.running]
        for node in running[self._count // 2 + 1 :] if self._count > 1 else running:
            node.stop()
        self.kill()

    def kill(self) -> None:
        """Kills all nodes, as in a crash, and keeps the data."""
        for node in self._nodes:
            node.kill()

    def close(self) -> None:
        """Stops all nodes and removes the data directory if it is temporary."""
        if self._given_data_dir is not None:
            self.stop()
        self.kill()
        self._discard()

    def leader(self, topic: str, partition: int = 0, *, timeout_s: float = 60.0) -> int:
        """Returns the id of the running node that leads a partition.

        Raises:
            BrokerUnavailable: No running node led the partition within `timeout_s`.
        """

        def find() -> int | None:
            leaders = [p["leader_id"] for p in self._partitions([topic]) if p["partition_index"] == partition]
            return next((leader for leader in leaders if leader > 0 and self.node(leader).running), None)

        return self._wait(f"a leader of {topic}/{partition}", timeout_s, find)

    def wait_until_in_sync(self, *, timeout_s: float = 120.0) -> None:
        """Waits until each partition's in-sync replicas are exactly its replicas on running nodes.

        Raises:
            BrokerUnavailable: That did not happen within `timeout_s`.
        """

        def in_sync() -> bool:
            running = {number for number, node in enumerate(self.nodes, 1) if node.running}
            return all(set(p["isr_nodes"]) == set(p["replica_nodes"]) & running for p in self._partitions(None))

        self._wait("its replicas to be in sync", timeout_s, in_sync)

    def _configure(self) -> None:
        find_java()
        jar_paths("broker")  # Download them once, before the nodes start in parallel.
        self._data_dir = self._given_data_dir or Path(tempfile.mkdtemp(prefix="totalorder-cluster-"))
        cluster_id = self._read_or_create_id()
        taken: list[int] = []
        if self._first_port is not None:
            taken += range(self._first_port, self._first_port + self._count)
            for port in taken:
                _check_free(port)
        while len(taken) < self._count * 3:
            if (port := free_port()) not in taken:
                taken.append(port)
        clients, controllers, others = (taken[n * self._count : (n + 1) * self._count] for n in range(3))
        voters = ",".join(f"{number}@{HOST}:{port}" for number, port in enumerate(controllers, 1))
        security = self._security_settings() if self._secure else {}
        for index, (client, controller) in enumerate(zip(clients, controllers, strict=True)):
            plaintext = others[index] if self._secure else client
            listeners = f"PLAINTEXT://{HOST}:{plaintext}" + (f",SASL_SSL://{HOST}:{client}" if self._secure else "")
            placement = {
                "node.id": str(index + 1),
                "controller.quorum.voters": voters,
                "listeners": f"{listeners},CONTROLLER://{HOST}:{controller}",
                "advertised.listeners": listeners,
            }
            node = _Node(
                cluster_id,
                placement,
                port=plaintext,
                controller_port=controller,
                data_dir=self.data_dir / f"node-{index + 1}",
                settings={**security, **self._settings},
                heap_mb=self._heap_mb,
                start_timeout_s=self._start_timeout_s,
            )
            node._orphan_dir = self.data_dir if self._given_data_dir is None else None
            node._reserve(client)  # In a secure cluster, this is not the node's own `port`.
            self._nodes.append(node)
        self._client_ports = clients

    def _read_or_create_id(self) -> str:
        path = self.data_dir / CLUSTER_FILE
        if (self.data_dir / "formatted").exists():
            raise SettingsError(
                f"The data folder belongs to a single broker: {self.data_dir}", remedy="Choose another folder."
            )
        with _writing(self.data_dir):
            self.data_dir.mkdir(parents=True, exist_ok=True)
            if not path.exists():
                record = {"format": _FORMAT, "cluster_id": _new_cluster_id(), "nodes": self._count}
                path.write_text(json.dumps(record), encoding="utf-8")
            content = path.read_bytes()
        try:
            stored = json.loads(content)
            cluster_id, nodes = str(stored["cluster_id"]), stored["nodes"]
        except (ValueError, KeyError, TypeError) as error:
            raise EnvironmentProblem(f"Damaged file: {path}", remedy="Choose another folder.") from error
        if nodes != self._count:
            raise SettingsError(
                f"The data folder belongs to a cluster of {nodes} nodes: {self.data_dir}",
                remedy=f"Start {nodes} nodes, or choose another folder.",
            )
        return cluster_id

    def _security_settings(self) -> dict[str, str]:
        """Creates a self-signed certificate unless there is one, and returns the settings of the secure listener."""
        store, certificate, store_password = self.data_dir / "cluster.p12", self.data_dir / "cluster.pem", "changeit"
        tool = [str(find_java().executable.with_name("keytool")), *(f"-J{option}" for option in SHORT_RUN.split())]
        tool += ["-keystore", str(store), "-storepass", store_password, "-alias", "broker"]
        create = ["-genkeypair", "-dname", "CN=localhost", "-ext", f"san=ip:{HOST},dns:localhost", "-keyalg", "EC"]
        steps = {store: [*create, "-validity", "3650"], certificate: ["-exportcert", "-rfc", "-file", str(certificate)]}
        for made, words in steps.items():
            try:
                if not made.exists():
                    subprocess.run([*tool, *words], check=True, capture_output=True, timeout=self._start_timeout_s)
            except (OSError, subprocess.SubprocessError) as error:
                raise EnvironmentProblem(
                    f"Cannot create {made}: {error}", remedy="Check that the Java installation includes keytool."
                ) from error
        return {
            "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL",
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.sasl_ssl.plain.sasl.jaas.config": (
                f'{_PLAIN_MODULE} required user_{_USER}="{self._password}";'
            ),
            "ssl.keystore.type": "PKCS12",
            "ssl.keystore.location": str(store),
            "ssl.keystore.password": store_password,
        }

    def _start_nodes(self) -> None:
        """Starts the nodes in parallel, because none becomes ready without a majority."""
        stopped = [node for node in self._nodes if not node.running]
        with ThreadPoolExecutor(self._count) as pool:
            try:
                for started in as_completed([pool.submit(node.start) for node in stopped]):
                    started.result()
            except BaseException:
                for node in stopped:
                    node._cancelled.set()
                pool.shutdown()
                for node in stopped:
                    node._cancelled.clear()
                raise

    def _all_registered(self) -> bool:
        for node in self._nodes:
            with kafka_errors(node.bootstrap_servers), admin(node.bootstrap_servers) as client:
                if len(client.describe_cluster()["brokers"]) < self._count:
                    return False
        return True

    def _partitions(self, topics: list[str] | None) -> list[dict[str, Any]]:
        servers = ",".join(node.bootstrap_servers for node in self.nodes if node.running) or self.plaintext_servers
        with kafka_errors(servers), admin(servers, request_timeout_ms=5000) as client:
            return [partition for topic in client.describe_topics(topics) for partition in topic["partitions"]]

    def _wait(self, what: str, timeout_s: float, find: Callable[[], int | None]) -> int:
        deadline = time.monotonic() + timeout_s
        while True:
            with contextlib.suppress(BrokerUnavailable):
                if found := find():
                    return found
            if time.monotonic() > deadline:
                raise BrokerUnavailable(
                    f"The local cluster waited {timeout_s:g} s for {what}", remedy=f"See the logs in {self.data_dir}."
                )
            time.sleep(_POLL_S)

    def _discard(self) -> None:
        for node in self._nodes:
            node._discard()
        if self._given_data_dir is None and self._data_dir is not None:
            shutil.rmtree(self._data_dir, ignore_errors=True)
        self._data_dir, self._nodes = None, []


def _replication(nodes: int) -> dict[str, str]:
    replicas = min(nodes, _MAX_REPLICAS)
    in_sync = max(1, replicas - 1)
    factors = ("default", "offsets.topic", "transaction.state.log", "share.coordinator.state.topic")
    minimums = ("min.insync.replicas", "transaction.state.log.min.isr", "share.coordinator.state.topic.min.isr")
    return {f"{name}.replication.factor": str(replicas) for name in factors} | dict.fromkeys(minimums, str(in_sync))
