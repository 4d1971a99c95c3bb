"""Runs a real single-node Kafka broker in KRaft mode on this machine, for tests, demos and first experiments."""

import contextlib
import fcntl
import os
import random
import re
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import uuid
import weakref
from base64 import urlsafe_b64encode
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Self

from totalorder.errors import BrokerUnavailable, EnvironmentProblem, Error, SettingsError
from totalorder.kafka.kafka_python.clients import admin
from totalorder.local.class_archives import archive_options
from totalorder.local.jars import jar_paths
from totalorder.local.java import SHORT_RUN, find_java

HOST = "127.0.0.1"
CLUSTER_FILE = "cluster.json"
"""Marks the data directory of a `LocalCluster`."""

_GUARD = Path(__file__).with_name("_reaper.py")
_LOGGING = Path(__file__).parents[1] / "data" / "broker-log4j2.properties"
_STOP_GRACE_S = 20.0
_TAIL_LINES = 25
# Kafka logs several hundred settings at start-up, one per line. They would crowd everything else out of the log tail.
_SETTING = re.compile(r"\t[\w.]+ = ")
_FULL_BYTES = 1 << 20
# These are below the system's ephemeral port range, so no outgoing connection takes one.
_FREE_PORTS = range(20_000, 30_000)
_PORT_TRIES = 200
_START_TRIES = 3
_BUSY = "the machine may be overloaded, so try again."

_DEFAULTS = {
    "process.roles": "broker,controller",
    "node.id": "1",
    "controller.listener.names": "CONTROLLER",
    "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT",
    "inter.broker.listener.name": "PLAINTEXT",
    "auto.create.topics.enable": "false",
    "num.partitions": "1",
    "default.replication.factor": "1",
    "min.insync.replicas": "1",
    "message.max.bytes": "1048588",
    # With one node, internal topics have one replica. They get one partition, because each partition costs files.
    "offsets.topic.replication.factor": "1",
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
    "transaction.state.log.num.partitions": "1",
    "share.coordinator.state.topic.replication.factor": "1",
    "share.coordinator.state.topic.min.isr": "1",
    "share.coordinator.state.topic.num.partitions": "1",
    "group.initial.rebalance.delay.ms": "0",
    # After a crash, the broker can register again only when its old session has expired (9 s by default).
    "broker.session.timeout.ms": "4000",
    "broker.heartbeat.interval.ms": "1000",
    # Limit memory and threads to suit a laptop. The cleaner's default buffer alone is 128 MB.
    "log.cleaner.dedupe.buffer.size": str(16 << 20),
    "num.network.threads": "2",
    # Use the system's buffer sizes. Kafka's 100 kB fill up when a client sends one small request for each of several
    # hundred partitions, and the kernel then drops segments.
    "socket.receive.buffer.bytes": "-1",
    "socket.send.buffer.bytes": "-1",
    "num.io.threads": "4",
}
_OWNED = ("listeners", "advertised.listeners", "controller.quorum.voters", "log.dirs", "process.roles", "node.id")


class LocalBroker:
    """A single-node Kafka broker that never outlives the process that started it.

    As a context manager, it starts on entry and closes on exit. After `stop()` or `kill()`, `start()` restarts it with
    the same ports and data. It is not thread-safe."""

    _tuning = SHORT_RUN

    def __init__(
        self,
        *,
        port: int | None = None,
        controller_port: int | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        settings: Mapping[str, str] | None = None,
        heap_mb: int = 512,
        start_timeout_s: float = 120.0,
    ) -> None:
        """Configures the broker without starting it.

        Args:
            port: The port for clients. None picks a free one.
            controller_port: The port of the KRaft controller. None picks a free one.
            data_dir: The data directory. None uses a temporary one, which `close()` removes.
            settings: Broker settings, as in server.properties. They override the defaults.
            heap_mb: The JVM's maximum heap size.
            start_timeout_s: How long to wait for the broker to become ready.

        Raises:
            SettingsError: `settings` includes one that this class controls, such as `listeners`.
        """
        self._settings = dict(settings or {})
        for name in _OWNED:
            if name in self._settings:
                raise SettingsError(f"The local broker sets {name} itself", remedy="Remove the setting.")
        self._wanted_port = port
        self._port: int | None = port
        self._controller_port: int | None = controller_port
        self._given_data_dir = Path(data_dir).absolute() if data_dir is not None else None
        self._data_dir: Path | None = None
        self._heap_mb = heap_mb
        self._start_timeout_s = start_timeout_s
        self._guard: subprocess.Popen[bytes] | None = None
        self._pid: int | None = None
        self._reserved: dict[int, socket.socket] = {}
        weakref.finalize(self, _release, self._reserved)
        # A cluster sets these: a directory to delete if the owner dies, and a signal to abandon `start`.
        self._orphan_dir: Path | None = None
        self._cancelled = threading.Event()

    # --- properties ---------------------------------------------------------------------------------------------------

    @property
    def port(self) -> int:
        """The port for clients. An automatically chosen port is available after the first start."""
        if self._port is None:
            raise Error("The broker has no port before it is started", remedy="Call start() first.")
        return self._port

    @property
    def bootstrap_servers(self) -> str:
        """The address to give to clients."""
        return f"{HOST}:{self.port}"

    @property
    def data_dir(self) -> Path:
        """The directory with the broker's data, settings and log."""
        if self._data_dir is None:
            raise Error("The broker has no data folder before it is started", remedy="Call start() first.")
        return self._data_dir

    @property
    def log_path(self) -> Path:
        """The broker's log file."""
        return self.data_dir / "broker.log"

    @property
    def pid(self) -> int | None:
        """The process id of the broker's JVM, or None if it is not running."""
        return self._pid if self.running else None

    @property
    def running(self) -> bool:
        """Whether the process is alive."""
        return self._guard is not None and self._guard.poll() is None

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> None:
        """Starts the broker and waits until it serves clients.

        Raises:
            EnvironmentProblem: Java is missing, or a port or the data directory is in use.
            BrokerUnavailable: The broker did not start. The message includes the end of its log.
        """
        if self.running:
            return None
        fresh = self._data_dir is None
        try:
            for attempt in range(1, _START_TRIES + 1):
                try:
                    return self._start_once()
                except BrokerUnavailable:
                    # Another process may have taken the port since we found it free. If so, try another.
                    chosen_by_us = fresh and self._wanted_port is None
                    if attempt == _START_TRIES or not chosen_by_us or "already in use" not in self.log_tail():
                        raise
                    self._end(b"k")
                    self._port = self._controller_port = None
        except BaseException:
            self._end(b"k")
            if fresh:
                self._discard()
            raise

    def stop(self) -> None:
        """Stops the broker gracefully, or kills it after 20 seconds, and waits for it to exit. Keeps the data."""
        self._end(b"s")

    def kill(self) -> None:
        """Kills the broker, as in a crash, and waits for it to exit. Keeps the data."""
        self._end(b"k")

    def close(self) -> None:
        """Stops the broker and removes the data directory if it is temporary."""
        self.stop()
        self._discard()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits up to `timeout_s` seconds for the broker to exit, and returns whether it has."""
        if self._guard is not None:
            try:
                self._guard.wait(timeout_s)
            except subprocess.TimeoutExpired:
                return False
        return True

    def log_tail(self, lines: int = _TAIL_LINES) -> str:
        """Returns the last lines of the broker's log, without its settings dump. Adds a note if the disk is full."""
        try:
            log = self.log_path.read_text(encoding="utf-8", errors="replace").splitlines()
            free = shutil.disk_usage(self.data_dir).free
        except OSError, Error:
            return ""
        full = [f"The disk under {self.data_dir} is full: {free / 1e6:,.1f} MB are free."] if free < _FULL_BYTES else []
        messages = [line for line in log if not _SETTING.match(line)]
        return "\n".join([*messages[-lines:], *full])

    # --- steps --------------------------------------------------------------------------------------------------------

    def _start_once(self) -> None:
        java, jars = find_java(), jar_paths("broker")
        self._take_data_dir()
        self._take_ports()
        with _locked(self.data_dir) as lock:
            self._write_settings()
            command = [
                *(
                    str(java.executable),
                    f"-Xmx{self._heap_mb}m",
                    "-Xms128m",
                    *self._tuning.split(),
                    *archive_options("broker"),
                    "-XX:+ExitOnOutOfMemoryError",
                ),
                *(f"-Dlog4j2.configurationFile={_LOGGING.as_uri()}", f"-Dtotalorder.log={self.log_path}"),
                *("-cp", os.pathsep.join(map(str, jars))),
            ]
            self._format(command)
            self._launch([*command, "kafka.Kafka", str(self.data_dir / "server.properties")], lock)
        self._await_ready()

    def _take_data_dir(self) -> None:
        if self._data_dir is None:
            self._data_dir = self._given_data_dir or Path(tempfile.mkdtemp(prefix="totalorder-broker-"))
        try:
            self._data_dir.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise EnvironmentProblem(
                f"Cannot create the data folder {self._data_dir}: {error.strerror}", remedy="Choose another folder."
            ) from error
        if (self._data_dir / CLUSTER_FILE).exists():
            raise SettingsError(
                f"The data folder belongs to a cluster: {self._data_dir}",
                remedy="Start the cluster with its number of nodes, or choose another folder.",
            )

    def _take_ports(self) -> None:
        for port in (self._port, self._controller_port):
            if port is not None:
                _check_free(port)
        if self._port is None:
            self._port = free_port(besides=self._controller_port)
        if self._controller_port is None:
            self._controller_port = free_port(besides=self._port)
        self._reserve(self._port)
        self._reserve(self._controller_port)

    def _reserve(self, port: int) -> int:
        """Keeps `free_port` from choosing a port, in any process, while the broker is starting or stopped. Returns it.

        Linux lets Kafka listen beside a socket that is only bound, if both set SO_REUSEADDR. Other systems do not.
        """
        if sys.platform == "linux" and port not in self._reserved:
            self._reserved[port] = holder = socket.socket()
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            with contextlib.suppress(OSError):  # Another server was faster, which the broker's start reports.
                holder.bind((HOST, port))
        return port

    def _own_settings(self) -> dict[str, str]:
        controller = f"{HOST}:{self._controller_port}"
        return {
            "listeners": f"PLAINTEXT://{self.bootstrap_servers},CONTROLLER://{controller}",
            "advertised.listeners": f"PLAINTEXT://{self.bootstrap_servers}",
            "controller.quorum.voters": f"1@{controller}",
            "log.dirs": str(self.data_dir / "kafka"),
        }

    def _cluster_id(self) -> str:
        return _new_cluster_id()

    def _write_settings(self) -> None:
        settings = {**_DEFAULTS, **self._settings, **self._own_settings()}
        lines = [f"{name}={value.replace(chr(92), chr(92) * 2)}\n" for name, value in settings.items()]
        with _writing(self.data_dir):
            (self.data_dir / "server.properties").write_text("".join(lines), encoding="utf-8")

    def _format(self, command: list[str]) -> None:
        """Formats the storage once. A marker file in the data directory records that formatting completed."""
        note = self.data_dir / "formatted"
        if note.exists():
            return
        cluster_id = self._cluster_id()
        tool = ["kafka.tools.StorageTool", "format", "--ignore-formatted", "-t", cluster_id, "-c"]
        try:
            done = subprocess.run(
                [*command, *tool, str(self.data_dir / "server.properties")],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                errors="replace",
                timeout=self._start_timeout_s,
            )
        except subprocess.TimeoutExpired as error:
            raise BrokerUnavailable(
                f"Formatting {self.data_dir} took more than {self._start_timeout_s:g} s", remedy=_BUSY.capitalize()
            ) from error
        if done.returncode != 0:
            raise BrokerUnavailable(
                f"The data folder {self.data_dir} could not be formatted:\n{done.stdout.strip()}",
                remedy="Use an empty folder, or check the settings named above.",
            )
        with _writing(self.data_dir):
            note.write_text(f"{cluster_id}\n", encoding="utf-8")

    def _launch(self, command: list[str], lock: int) -> None:
        """Starts the JVM under the reaper process, which holds the data directory's lock while it runs."""
        temporary = str(self.data_dir) if self._given_data_dir is None else str(self._orphan_dir or "")
        guard = [sys.executable, "-I", "-S", str(_GUARD), str(os.getpid()), str(_STOP_GRACE_S), temporary]
        self._guard = subprocess.Popen(
            [*guard, str(self.log_path), *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=(lock,),
            start_new_session=True,
        )
        assert self._guard.stdout is not None
        first_line = self._guard.stdout.readline()
        self._pid = int(first_line) if first_line else None

    def _await_ready(self) -> None:
        deadline = time.monotonic() + self._start_timeout_s
        while self.running and not self._cancelled.is_set() and (left_s := deadline - time.monotonic()) > 0:
            if self._guard is not None and self._guard.stdout is not None and not _accepts(self.port):
                select.select([self._guard.stdout], [], [], min(0.05, left_s))  # It becomes readable on exit.
                continue
            with contextlib.suppress(BrokerUnavailable):
                admin(self.bootstrap_servers, connect_timeout_s=min(2.0, left_s)).close()
                return
        if self.running:
            state, remedy = f"was not ready after {self._start_timeout_s:g} s", f"If the log shows no cause, {_BUSY}"
        else:
            state, remedy = "exited during start-up", "The log above shows the cause."
        raise BrokerUnavailable(
            f"The local broker {state}; the end of {self.log_path}:\n{self.log_tail()}", remedy=remedy
        )

    def _end(self, order: bytes) -> None:
        guard, self._guard, self._pid = self._guard, None, None
        if guard is None:
            return
        try:
            guard.communicate(order, timeout=_STOP_GRACE_S + 10)
        except subprocess.TimeoutExpired:
            guard.kill()  # The JVM dies with it.
            guard.communicate()

    def _discard(self) -> None:
        _release(self._reserved)
        if self._given_data_dir is None and self._data_dir is not None:
            shutil.rmtree(self._data_dir, ignore_errors=True)
            self._data_dir = None


def _release(reserved: dict[int, socket.socket]) -> None:
    while reserved:
        _, holder = reserved.popitem()
        holder.close()


def _new_cluster_id() -> str:
    """Returns a random id that does not start with '-', which the storage tool would parse as an option."""
    while (found := urlsafe_b64encode(uuid.uuid4().bytes).decode().rstrip("=")).startswith("-"):
        pass
    return found


@contextlib.contextmanager
def _writing(data_dir: Path) -> Iterator[None]:
    """Turns an OSError in the block into an error about the data directory."""
    try:
        yield
    except OSError as error:
        raise EnvironmentProblem(
            f"The data folder {data_dir} cannot be written: {error.strerror}",
            remedy="Free some disk space, or choose another folder.",
        ) from error


@contextlib.contextmanager
def _locked(data_dir: Path) -> Iterator[int]:
    """Locks the directory and yields the lock's file descriptor. Any process with a copy of it holds the lock."""
    with _writing(data_dir):
        opened = (data_dir / "in-use.lock").open("w")
    with opened as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise EnvironmentProblem(
                f"The data folder {data_dir} is in use by another local broker",
                remedy="Stop that broker, or choose another folder.",
            ) from None
        yield file.fileno()


def _check_free(port: int) -> None:
    if not 0 < port < 1 << 16:
        raise SettingsError(f"{port} is not a port number", remedy="Use 1 to 65535, or omit it to pick a free port.")
    if not is_port_free(port):
        raise EnvironmentProblem(
            f"Port {port} on {HOST} is in use", remedy="Choose another port, or omit it to pick a free one."
        )


def free_port(*, besides: int | None = None) -> int:
    """Returns a local port that is free now, and that no stopped `LocalBroker` needs for its restart."""
    for _ in range(_PORT_TRIES):
        port = random.choice(_FREE_PORTS)
        if port != besides and _can_bind(port, reuses=False):
            return port
    raise EnvironmentProblem(f"No free port found in {_FREE_PORTS}", remedy="Specify a port.")


def is_port_free(port: int) -> bool:
    """Returns whether a server could listen on this local port now."""
    return _can_bind(port, reuses=True)  # Kafka reuses addresses too, so a connection in TIME_WAIT does not block it.


def _can_bind(port: int, *, reuses: bool) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuses)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
        return True


def _accepts(port: int) -> bool:
    try:
        socket.create_connection((HOST, port), timeout=1).close()
    except OSError:
        return False
    return True
