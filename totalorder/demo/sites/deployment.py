"""Runs a federation on this machine: brokers, one sequencer job for each site, and delayed links between the sites."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple

from totalorder.demo.sequencer import create_topics, start_sampler, start_sequencer
from totalorder.demo.sites.proxy import FAR, NEAR, DelayingProxy
from totalorder.local.broker import LocalBroker
from totalorder.local.processes import Process, Processes
from totalorder.sites.admin import FederationAdmin, create_membership_topic
from totalorder.sites.federation import Federation
from totalorder.sites.session.threads import KafkaLinks

TIMEOUT_S = 600.0
_HEAP_MB = 384
_SMALL_JOB = ("--stamps-partitions=1", "--trigger-ms=1000", "--master=local[1]")


def topic_of(site: str) -> str:
    """Returns the event topic of a site. The names differ, because two sites may share a broker."""
    return f"events-{site}"


class View(NamedTuple):
    """A federation file whose addresses are proxies, as seen from one site."""

    path: str
    links: Mapping[str, DelayingProxy]


class Deployment:
    """The sites and processes of one run. `deployed` creates it."""

    def __init__(self, stack: ExitStack, brokers: Mapping[str, LocalBroker]) -> None:
        self._stack, self.brokers, self._numbers = stack, brokers, count()
        self.processes = stack.enter_context(Processes("totalorder.demo.sites.worker"))
        self.direct = self._write({site: broker.bootstrap_servers for site, broker in brokers.items()})
        """The federation file without any delay."""
        self.jobs: dict[str, Process] = {}

    def _write(self, addresses: Mapping[str, str]) -> str:
        lines = ['name = "local"']
        for rank, (site, address) in enumerate(addresses.items(), 1):
            lines += [f"[sites.{site}]", f"rank = {rank}", f'domain = "{site}"', f'bootstrap_servers = "{address}"']
            lines.append(f"lineage = {json.dumps(str(self.processes.folder / f'lineage-{site}'))}")
        path = self.processes.folder / f"sites-{next(self._numbers)}.toml"
        path.write_text("\n".join(lines), encoding="utf-8")
        return str(path)

    def view(self, home: str) -> View:
        """Creates links from a site: a near one to itself, and far ones to the others."""
        links = {
            site: self._stack.enter_context(closing(DelayingProxy(broker.port, NEAR if site == home else FAR)))
            for site, broker in self.brokers.items()
        }
        return View(self._write({site: link.bootstrap_servers for site, link in links.items()}), links)

    def start_job(self, site: str) -> None:
        """Starts or restarts a site's job, and waits until it is ready."""
        servers, name = self.brokers[site].bootstrap_servers, f"job-{site}-{next(self._numbers)}"
        flags = (*_SMALL_JOB, f"--federation={self.view(site).path}")
        self.jobs[site] = start_sequencer(self.processes, servers, site, [topic_of(site)], *flags, name=name)

    def replace_jobs_with_samplers(self) -> None:
        """Starts a standby sampler at each site and kills its job. Only live readers continue."""
        for site, job in self.jobs.items():
            start_sampler(self.processes, self.brokers[site].bootstrap_servers, site)
            self.processes.crash(job)
        self.jobs = {}

    def start_readers(self, specs: Mapping[str, Mapping[str, object]]) -> dict[str, Process]:
        """Starts the role "read" with each of these settings, and waits until all are ready."""
        readers = {name: self.processes.start(name, "read", id=name, **spec) for name, spec in specs.items()}
        self.wait(list(readers.values()), lambda status: "count" in status, "Starting the readers")
        return readers

    def publish(self, events: Sequence[tuple[float, str, str]]) -> Process:
        """Starts publishing events, each given by its time in seconds from the start, its site and its value."""
        path = Path(self.processes.folder / f"events-{(number := next(self._numbers))}.json")
        path.write_text(json.dumps(events), encoding="utf-8")
        return self.processes.start(f"producer-{number}", "publish", events=str(path), federation=self.direct)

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


@contextmanager
def deployed(clusters: Sequence[Sequence[str]], on_progress: Callable[[str], object]) -> Iterator[Deployment]:
    """Starts one broker for each list of site names and one job for each site, and joins the sites."""
    with ExitStack() as stack:
        on_progress(f"starting {len(clusters)} Kafka brokers")
        brokers = [stack.enter_context(closing(LocalBroker(heap_mb=_HEAP_MB))) for _ in clusters]
        with ThreadPoolExecutor() as pool:
            list(pool.map(LocalBroker.start, brokers))
        by_site = {site: broker for broker, sites in zip(brokers, clusters, strict=True) for site in sites}
        deployment = Deployment(stack, by_site)
        for site, broker in by_site.items():
            on_progress(f"starting the Spark job of {site}")
            create_topics(broker.bootstrap_servers, {topic_of(site): 1})
            deployment.start_job(site)
        federation = Federation.load(deployment.direct)
        with closing(KafkaLinks(federation)) as links:
            FederationAdmin(federation, links, TIMEOUT_S).join(create_membership_topic)
        yield deployment
