"""Runs a federation on this machine: brokers, one sequencer job for each site, and delayed links between the sites."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple

from totalorder.demo.sequencer import SEQUENCER_READY, create_topics, launch_sequencer, start_sampler
from totalorder.demo.sites.proxy import FAR, NEAR, Delay, DelayingProxy
from totalorder.local.broker import LocalBroker
from totalorder.local.processes import Process, Processes
from totalorder.local.sites import SiteEntry, write_federation
from totalorder.sites.admin import FederationAdmin, create_membership_topic
from totalorder.sites.federation import Federation
from totalorder.sites.session.threads import KafkaLinks

TIMEOUT_S = 600.0
_HEAP_MB = 384
_SMALL_JOB = ("--stamps-partitions=1", "--master=local[1]")


def topic_of(site: str) -> str:
    """Returns the event topic of a site. The names differ, because two sites may share a broker."""
    return f"events-{site}"


class View(NamedTuple):
    """A federation file whose addresses are proxies, as seen from one site."""

    path: str
    links: Mapping[str, DelayingProxy]


class Deployment:
    """The sites and processes of one run. `deployed` creates it.

    Attributes:
        direct: The federation file without any delay.
        jobs: The running job of each site.
    """

    def __init__(
        self, stack: ExitStack, brokers: Mapping[str, LocalBroker], topics: Sequence[str], job_flags: Sequence[str]
    ) -> None:
        self._stack, self.brokers, self._numbers = stack, brokers, count()
        self._topics, self._job_flags = topics, job_flags
        self.processes = stack.enter_context(Processes("totalorder.demo.sites.worker"))
        stack.callback(self.processes.adopt_children)
        self.direct = self.write_file(list(brokers))
        self.jobs: dict[str, Process] = {}
        self._samplers: dict[str, Process] = {}
        self._clock_files: dict[str, str] = {}

    def write_file(self, sites: Sequence[str], links: Mapping[str, DelayingProxy] = {}) -> str:
        """Writes a federation file of these sites, and returns its path. It reaches those in `links` through them."""
        folder = self.processes.folder
        entries = [
            SiteEntry(site, rank, site, (links.get(site) or broker).bootstrap_servers, folder / f"lineage-{site}")
            for rank, (site, broker) in enumerate(self.brokers.items(), 1)
            if site in sites
        ]
        write_federation(path := folder / f"sites-{next(self._numbers)}.toml", "local", entries)
        return str(path)

    def _link(self, site: str, delay: Delay) -> DelayingProxy:
        return self._stack.enter_context(closing(DelayingProxy(self.brokers[site].port, delay)))

    def far_links(self, home: str) -> dict[str, DelayingProxy]:
        """Creates far links from a site to the others."""
        return {site: self._link(site, FAR) for site in self.brokers if site != home}

    def view(self, home: str) -> View:
        """Creates links from a site: a near one to itself, and far ones to the others."""
        links = {home: self._link(home, NEAR), **self.far_links(home)}
        return View(self.write_file(list(self.brokers), links), links)

    def _clock_flag(self, site: str) -> str:
        """The job and the sampler of a site follow the other sites' clocks through links of their own."""
        if site not in self._clock_files:
            self._clock_files[site] = self.write_file(list(self.brokers), self.far_links(site))
        return f"--federation={self._clock_files[site]}"

    def start_jobs(self, *sites: str) -> None:
        """Starts or restarts the jobs of these sites, and waits until they are ready."""
        for site in sites:
            servers, topics = self.brokers[site].bootstrap_servers, [topic_of(site), *self._topics]
            flags, name = (*_SMALL_JOB, *self._job_flags, self._clock_flag(site)), f"job-{site}-{next(self._numbers)}"
            create_topics(servers, dict.fromkeys(topics, 1))
            self.jobs[site] = launch_sequencer(self.processes, servers, site, topics, *flags, name=name)
        for site in sites:
            what = f"Starting the sequencer of {site}"
            self.processes.until_logged(self.jobs[site], SEQUENCER_READY, what=what, timeout_s=TIMEOUT_S)

    def replace_jobs_with_samplers(self) -> None:
        """Starts a standby sampler at each site and kills its job. Only live readers continue."""
        for site, job in self.jobs.items():
            servers = self.brokers[site].bootstrap_servers
            self._samplers[site] = start_sampler(self.processes, servers, site, self._clock_flag(site))
            self.processes.crash(job)
        self.jobs = {}

    def destroy(self, site: str) -> None:
        """Kills a site's job, sampler and broker, and deletes the broker's data."""
        self.brokers[site].kill()
        for running in (self.jobs, self._samplers):
            if site in running:
                self.processes.crash(running.pop(site))
        self.brokers[site].close()

    def join(self) -> None:
        """Makes all sites members of the federation."""
        federation = Federation.load(self.direct)
        with closing(KafkaLinks(federation)) as links:
            FederationAdmin(federation, links, TIMEOUT_S).join(create_membership_topic)

    def start_readers(self, specs: Mapping[str, Mapping[str, object]]) -> dict[str, Process]:
        """Starts the role "read" with each of these settings, and waits until all are ready."""
        readers = {name: self.processes.start(name, "read", id=name, **spec) for name, spec in specs.items()}
        self.wait(list(readers.values()), lambda status: "count" in status, "Starting the readers")
        return readers

    def publish(self, events: Sequence[tuple[float, str, str]], first: int = 0) -> Process:
        """Starts publishing events, each given by its time in seconds from the start, its site and its value.

        They are numbered from `first`.
        """
        path = Path(self.processes.folder / f"events-{(number := next(self._numbers))}.json")
        path.write_text(json.dumps(events), encoding="utf-8")
        return self.processes.start(
            f"producer-{number}", "publish", events=str(path), federation=self.direct, first=first
        )

    def collect(self, readers: Mapping[str, Process], counts: Mapping[str, int]) -> dict[str, list[tuple[int, float]]]:
        """Waits until each reader has its count. Returns the numbers and latencies in ms since the previous call."""
        found = {}
        for name, reader in readers.items():
            self.wait([reader], lambda status, name=name: status["count"] >= counts[name], "Delivery")  # type: ignore[misc]
        for name, reader in readers.items():
            reader.status.pop("received", None)
            reader.send(report=True)
            self.wait([reader], lambda status: "received" in status, "Reporting")
            found[name] = [(number, latency_ms) for number, latency_ms in reader.status["received"]]
        return found

    def wait(self, processes: Sequence[Process], holds: Callable[[dict[str, int]], bool], what: str) -> None:
        """Waits until a condition holds for the status of each process."""
        self.processes.until(lambda: all(holds(one.status) for one in processes), what=what, timeout_s=TIMEOUT_S)


class _LongRunBroker(LocalBroker):
    _tuning = "-XX:+UseSerialGC"


@contextmanager
def deployed(
    clusters: Sequence[Sequence[str]],
    on_progress: Callable[[str], object],
    *,
    topics: Sequence[str] = (),
    job_flags: Sequence[str] = ("--trigger-ms=1000",),
    joins: bool = True,
    is_long: bool = False,
) -> Iterator[Deployment]:
    """Starts one broker for each list of site names and one job for each site.

    Each job reads its site's event topic and `topics`. With `joins`, the sites then become members. With
    `is_long`, the brokers compile fully, as in production, which pays after a few minutes.
    """
    with ExitStack() as stack:
        on_progress(f"starting {len(clusters)} Kafka brokers")
        kind = _LongRunBroker if is_long else LocalBroker
        brokers = [stack.enter_context(closing(kind(heap_mb=_HEAP_MB))) for _ in clusters]
        for broker in brokers:
            stack.callback(broker.kill)  # Its data is not needed again, and a graceful stop takes seconds.
        with ThreadPoolExecutor() as pool:
            list(pool.map(LocalBroker.start, brokers))
        by_site = {site: broker for broker, sites in zip(brokers, clusters, strict=True) for site in sites}
        deployment = Deployment(stack, by_site, topics, job_flags)

        on_progress(f"starting the Spark jobs of {', '.join(by_site)}")
        deployment.start_jobs(*by_site)
        if joins:
            deployment.join()
        yield deployment
