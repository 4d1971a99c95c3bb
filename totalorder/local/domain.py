"""Runs a whole domain on the local machine, for `totalorder dev` and for users' own tests."""

import os
import re
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import Self

from totalorder.config import load_settings
from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.extras import missing_extra
from totalorder.kafka.kafka_python.clients import admin, kafka_errors
from totalorder.kafka.kafka_python.topic_creation import NewTopic, create
from totalorder.local.broker import HOST, LocalBroker, free_port
from totalorder.local.jars import jar_paths
from totalorder.local.processes import Processes
from totalorder.user_input import user_path

_READY = {"sequence": "sequencer ready", "lineage": "lineage ready", "relay": "Serving "}
"""The text that each command logs when it is ready."""
_STOP_TIMEOUT_S = 30.0
_TOPIC = re.compile(r"[A-Za-z0-9._-]{1,249}")


class LocalDomain:
    """A local Kafka broker, its topics and a sequencer. It needs Java and the extra `spark`.

        with LocalDomain(["orders"], domain="shop") as local:
            options = {"bootstrap_servers": local.bootstrap_servers, "live": True, "initial": "earliest"}
            with Subscriber(["orders"], id="billing", domain="shop", **options) as subscriber:
                subscriber.run(handle)

    As a context manager, it starts them on entry, waits until they are ready, and stops them on exit. They also stop if
    this process is killed. The jobs read further settings from `TOTALORDER_` environment variables.

    Args:
        topics: The Kafka topics to order. Missing ones are created.
        domain: The domain's name.
        partitions: The number of partitions of each topic that is created.
        port: Kafka's port. None picks a free one.
        data_dir: Where to keep the events, checkpoint and tables for the next run. None removes them on exit.
        relay: Whether to run a live relay, with its page. It needs the extra `relay`.
        relay_port: The relay's port. None picks a free one.
        lineage: Whether to run the lineage job.
        start_timeout_s: How long to wait for each process to become ready.
        on_progress: Called with a line of text before each step of the start.

    Attributes:
        domain: The domain's name.
        topics: The Kafka topics that it orders.

    Raises:
        SettingsError: A name or the number of partitions is invalid.
    """

    domain: str
    topics: tuple[str, ...]

    def __init__(
        self,
        topics: Iterable[str],
        *,
        domain: str = "totalorder",
        partitions: int = 1,
        port: int | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        relay: bool = False,
        relay_port: int | None = None,
        lineage: bool = False,
        start_timeout_s: float = 300.0,
        on_progress: Callable[[str], None] | None = None,
    ) -> None:
        self.domain, self.topics = domain, tuple(dict.fromkeys(topics))
        if isinstance(topics, str) or not self.topics:
            raise SettingsError(f"topics must be a list of names: {topics!r}", remedy='Write it like ["orders"]')
        for topic in self.topics:
            if not _TOPIC.fullmatch(topic):
                raise SettingsError(
                    f"Invalid topic name: {topic!r}", remedy="Use at most 249 letters, digits, '.', '_' and '-'"
                )
        if partitions < 1:
            raise SettingsError(f"partitions must be at least 1: {partitions}")
        # Report what the sequencer would refuse, before the wait for a broker.
        load_settings(None, {"domain": domain, "topics": ",".join(self.topics), "checkpoint_dir": "checkpoint"})
        self._partitions = partitions
        self._data_dir = None if data_dir is None else user_path(Path(data_dir)).absolute()
        self._relay_port = (relay_port or free_port(besides=port)) if relay else None
        self._lineage = lineage
        self._start_timeout_s = start_timeout_s
        self._progress = on_progress or (lambda _text: None)
        broker_dir = self._data_dir / "broker" if self._data_dir else None
        self._broker = LocalBroker(port=port, data_dir=broker_dir, start_timeout_s=start_timeout_s)
        self._processes: Processes | None = None
        self._stack = ExitStack()

    @property
    def bootstrap_servers(self) -> str:
        """The address to give to clients."""
        self._running()
        return self._broker.bootstrap_servers

    @property
    def relay_url(self) -> str | None:
        """The address of the relay and its page, or None without a relay."""
        return f"http://{HOST}:{self._relay_port}/" if self._relay_port else None

    @property
    def tables(self) -> Path | None:
        """The root of the lineage tables, or None without the lineage job."""
        return self._path("lineage") if self._lineage else None

    @property
    def log_dir(self) -> Path:
        """The directory with `sequence.log`, `relay.log` and `lineage.log`. It is removed on exit."""
        return self._running().folder

    def check(self) -> None:
        """Raises Error, with the end of its log, if one of the processes has exited."""
        processes = self._running()
        if not self._broker.running:
            raise BrokerUnavailable(f"The broker exited unexpectedly; the end of its log:\n{self._broker.log_tail()}")
        processes.check()

    def __enter__(self) -> Self:
        if self._processes is not None:
            raise Error("The local domain is already running", remedy="Use it in one `with` block at a time")
        if find_spec("pyspark") is None:
            raise missing_extra("spark", "A local domain")
        jar_paths("spark")  # The job would show the download's progress only in its log.
        with ExitStack() as stack:
            self._progress("Starting Kafka")
            stack.enter_context(self._broker)
            self._processes = stack.enter_context(Processes())
            stack.callback(self._stop_jobs)
            self._start_jobs()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _running(self) -> Processes:
        if self._processes is None:
            raise Error("The local domain is not running", remedy="Use it in a `with` block")
        return self._processes

    def _path(self, name: str) -> Path:
        return (self._data_dir or self._running().folder) / name

    def _start_jobs(self) -> None:
        with kafka_errors(self.bootstrap_servers), admin(self.bootstrap_servers) as client:
            create(client, (NewTopic(name=name, partitions=self._partitions) for name in self.topics))
        flags = (f"--topics={','.join(self.topics)}", f"--checkpoint-dir={self._path('checkpoint')}")
        self._start("Starting the sequencer on Spark", "sequence", *flags)
        if self._relay_port:
            self._start("Starting the relay", "relay", f"--listen={HOST}:{self._relay_port}", "--live", "--drain-s=0")
        if self._lineage:
            self._start("Starting the lineage job on Spark", "lineage", f"--tables={self.tables}", "--keys")

    def _start(self, step: str, command: str, *flags: str) -> None:
        self._progress(step)
        processes = self._running()
        arguments = [f"--domain={self.domain}", f"--bootstrap-servers={self.bootstrap_servers}", *flags]
        process = processes.start_command(command, command, *arguments)
        processes.until(
            lambda: _READY[command] in process.log_text(), what=step, timeout_s=self._start_timeout_s, tick=self.check
        )

    def _stop_jobs(self) -> None:
        """Gives the jobs time to stop gracefully. `Processes` then kills whatever is left."""
        self._running().adopt_children()
        jobs, self._processes = self._running().running, None
        for job in jobs:
            job.terminate()
        deadline = time.monotonic() + _STOP_TIMEOUT_S
        for job in jobs:
            job.wait(max(0, deadline - time.monotonic()))
            job.disconnect()
