"""Runs a whole domain on the local machine, for `totalorder dev` and for users' own tests."""

import os
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple, Self

from totalorder.common.extras import missing_extra
from totalorder.common.user_input import user_path
from totalorder.config import load_settings
from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.kafka_python.clients import admin, kafka_errors
from totalorder.kafka.kafka_python.topic_creation import NewTopic, create
from totalorder.kafka.topic_names import check_topic_name
from totalorder.local.broker import HOST, LocalBroker, free_port
from totalorder.local.jars import jar_paths
from totalorder.local.processes import Processes
from totalorder.local.sites import HEARTBEAT_FLAG, SiteEntry, check_names, write_federation

_READY = {"sequence": "sequencer ready", "lineage": "lineage ready", "relay": "Serving ", "export": "exporting to"}
"""The text that each command logs when it is ready."""
_STOP_TIMEOUT_S = 30.0


class _Site(NamedTuple):
    """A broker and its domain. Without a federation, there is one, and its name is empty."""

    name: str
    domain: str
    broker: LocalBroker

    def named(self, text: str) -> str:
        """Returns the name of this site's file or process."""
        return f"{text}-{self.name}" if self.name else text


class LocalDomain:
    """A local Kafka broker, its topics and a sequencer. It needs Java and the extra `spark`.

        with LocalDomain(["orders"], domain="shop") as local:
            options = {"bootstrap_servers": local.bootstrap_servers, "live": True, "initial": "earliest"}
            with Subscriber(["orders"], id="billing", domain="shop", **options) as subscriber:
                subscriber.run(handle)

    As a context manager, it starts them on entry, waits until they are ready, and stops them on exit. They also stop if
    this process is killed. The jobs read further settings from `TOTALORDER_` environment variables.

    With `sites=["eu", "us"]` and `domain="shop"`, it runs two regions (docs/guides/sites.md). Each has a broker, a
    domain such as "shop-eu", and an export with that id, which writes the order of all sites to "shop.ordered".

    Args:
        topics: The Kafka topics to order. Missing ones are created.
        domain: The domain's name. With `sites`, it is the federation's name.
        sites: The names of a federation's sites, in order of rank. They exclude `relay`.
        partitions: The number of partitions of each topic that is created.
        port: Kafka's port. Further sites use the next ports. None picks free ones.
        data_dir: Where to keep the events, checkpoint and tables for the next run. None removes them on exit.
        relay: Whether to run a live relay, with its page. It needs the extra `relay`.
        relay_port: The relay's port. None picks a free one.
        lineage: Whether to run the lineage job.
        start_timeout_s: How long to wait for each process to become ready.
        on_progress: Called with a line of text before each step of the start.

    Attributes:
        domain: The domain's name.
        topics: The Kafka topics that it orders.
        sites: The names of the sites, if there are any.

    Raises:
        SettingsError: A name or the number of partitions is invalid.
    """

    domain: str
    topics: tuple[str, ...]
    sites: tuple[str, ...]

    def __init__(
        self,
        topics: Iterable[str],
        *,
        domain: str = "totalorder",
        sites: Iterable[str] = (),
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
            check_topic_name(topic)
        if partitions < 1:
            raise SettingsError(f"partitions must be at least 1: {partitions}")
        if isinstance(sites, str):
            raise SettingsError(f"sites must be a list of names: {sites!r}", remedy='Write it like ["eu", "us"]')
        self.sites = tuple(sites)
        if self.sites:
            self._check_sites(relay=relay)

        self._partitions = partitions
        self._data_dir = None if data_dir is None else user_path(Path(data_dir)).absolute()
        self._relay_port = (relay_port or free_port(besides=port)) if relay else None
        self._lineage = lineage
        self._start_timeout_s = start_timeout_s
        self._progress = on_progress or (lambda _text: None)
        self._sites = [self._new_site(name, port and port + at) for at, name in enumerate(self.sites or [""])]
        self._processes: Processes | None = None
        self._stack = ExitStack()

    def _check_sites(self, *, relay: bool) -> None:
        check_names(self.domain, self.sites)
        if relay:
            raise SettingsError("A relay cannot read several sites", remedy="Run it without sites")
        if self.ordered_topic in self.topics:
            raise SettingsError(
                f"Invalid topic name: the exports write to {self.ordered_topic!r}", remedy="Remove it from the topics"
            )

    def _new_site(self, name: str, port: int | None) -> _Site:
        suffix = f"-{name}" if name else ""
        domain = self.domain + suffix
        # Report what the sequencer would refuse, before the wait for a broker.
        load_settings(None, {"domain": domain, "topics": ",".join(self.topics), "checkpoint_dir": "checkpoint"})
        broker_dir = self._data_dir / f"broker{suffix}" if self._data_dir else None
        return _Site(name, domain, LocalBroker(port=port, data_dir=broker_dir, start_timeout_s=self._start_timeout_s))

    @property
    def bootstrap_servers(self) -> str:
        """The address to give to clients. With sites, it is that of the first one."""
        self._running()
        return self._sites[0].broker.bootstrap_servers

    @property
    def federation(self) -> Path | None:
        """The federation file, or None without sites. `Federation.load` gives each site's domain and address."""
        return self._path("sites.toml") if self.sites else None

    @property
    def ordered_topic(self) -> str | None:
        """The topic that has the order of all sites at each of them, or None without sites."""
        return f"{self.domain}.ordered" if self.sites else None

    @property
    def relay_url(self) -> str | None:
        """The address of the relay and its page, or None without a relay."""
        return f"http://{HOST}:{self._relay_port}/" if self._relay_port else None

    @property
    def tables(self) -> Path | None:
        """The root of the lineage tables, or None without the lineage job. Each site has a directory in it."""
        return self._path("lineage") if self._lineage else None

    @property
    def log_dir(self) -> Path:
        """The directory with a log for each process, such as `sequence.log`. It is removed on exit."""
        return self._running().folder

    def check(self) -> None:
        """Raises Error, with the end of its log, if one of the processes has exited."""
        processes = self._running()
        for broker in (site.broker for site in self._sites):
            if not broker.running:
                raise BrokerUnavailable(f"The broker exited unexpectedly; the end of its log:\n{broker.log_tail()}")
        processes.check()

    def __enter__(self) -> Self:
        if self._processes is not None:
            raise Error("The local domain is already running", remedy="Use it in one `with` block at a time")
        if find_spec("pyspark") is None:
            raise missing_extra("spark", "A local domain")
        jar_paths("spark")  # The job would show the download's progress only in its log.
        with ExitStack() as stack:
            self._progress("Starting Kafka")
            for site in self._sites:
                stack.enter_context(site.broker)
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
        for site in self._sites:
            self._create_topics(site.broker.bootstrap_servers)
        if self.federation is not None:
            write_federation(self.federation, self.domain, [self._entry(site) for site in self._sites])

        self._start("Starting the sequencer on Spark", "sequence", self._sequencer_flags)
        if self.sites:
            self._join()
            self._start("Starting the exports", "export", self._export_flags)
        if self._relay_port:
            flags = [f"--listen={HOST}:{self._relay_port}", "--live", "--drain-s=0"]
            self._start("Starting the relay", "relay", lambda site: [*_where(site), *flags])
        if self._lineage:
            self._start("Starting the lineage job on Spark", "lineage", self._lineage_flags)

    def _create_topics(self, servers: str) -> None:
        partitions = dict.fromkeys(self.topics, self._partitions)
        if self.ordered_topic is not None:
            partitions[self.ordered_topic] = 1
        with kafka_errors(servers), admin(servers) as client:
            create(client, (NewTopic(name=name, partitions=count) for name, count in partitions.items()))

    def _entry(self, site: _Site) -> SiteEntry:
        tables = None if self.tables is None else self.tables / site.name
        return SiteEntry(site.name, self.sites.index(site.name) + 1, site.domain, site.broker.bootstrap_servers, tables)

    def _sequencer_flags(self, site: _Site) -> list[str]:
        topics, flags = list(self.topics), [f"--checkpoint-dir={self._path(site.named('checkpoint'))}"]
        if self.ordered_topic is not None:
            topics.append(self.ordered_topic)
            flags.append(f"--federation={self.federation}")
            if "TOTALORDER_HEARTBEAT_MS" not in os.environ:
                flags.append(HEARTBEAT_FLAG)
        return [*_where(site), f"--topics={','.join(topics)}", *flags]

    def _export_flags(self, site: _Site) -> list[str]:
        source = [*self.topics, f"--federation={self.federation}", f"--home={site.name}", "--start=earliest"]
        target = [
            f"--id={site.domain}",
            f"--to={self.ordered_topic}",
            f"--bootstrap-servers={site.broker.bootstrap_servers}",
        ]
        return [*source, *target, "--standby", f"--start-timeout={self._start_timeout_s}"]

    def _lineage_flags(self, site: _Site) -> list[str]:
        return [*_where(site), f"--tables={self._path('lineage') / site.name}", "--keys"]

    def _join(self) -> None:
        self._progress("Joining the sites")
        processes = self._running()
        join = processes.start_command("join", "sites", "join", f"--federation={self.federation}")
        processes.dismiss([join], timeout_s=self._start_timeout_s)

    def _start(self, step: str, command: str, flags_of: Callable[[_Site], list[str]]) -> None:
        """Starts a command at each site, and waits until all are ready."""
        self._progress(step)
        processes = self._running()
        started = [processes.start_command(site.named(command), command, *flags_of(site)) for site in self._sites]
        processes.until(
            lambda: all(_READY[command] in process.log_text() for process in started),
            what=step,
            timeout_s=self._start_timeout_s,
            tick=self.check,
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


def _where(site: _Site) -> list[str]:
    return [f"--domain={site.domain}", f"--bootstrap-servers={site.broker.bootstrap_servers}"]
