"""Measures a region's export and services, with two far sites that share a second broker.

Restarts and the backlog are measured while the jobs run. Standby samplers then replace the jobs, because two cores
cannot carry three of them without adding to the latency.
"""

import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count, cycle
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import psutil

from totalorder.bench.federation.rows import Figures, Row, cells, result_of
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.outcome import Size, progress
from totalorder.bench.harness.usage import cpu_seconds
from totalorder.demo.sites.deployment import TIMEOUT_S, Deployment, deployed, topic_of
from totalorder.demo.sites.proxy import FAR
from totalorder.demo.sites.regions import EXPORTING, JOB_FLAGS, ORDERED, Regions, export_id
from totalorder.errors import Error
from totalorder.kafka.kafka_python import clients
from totalorder.local.processes import Process
from totalorder.subscriber import Reader

PARTS = ("service", "restart", "cpu", "payment", "bytes")
"""The names for `--only`, in the order of measurement."""

_NEAR, _FAR = "near", ("far1", "far2")
_TOPICS = [f"{site}/{topic_of(site)}" for site in (_NEAR, *_FAR)]
_BACKLOGS = ("backlog-1", "backlog-2")
_VALUE = "x" * 100
_BUSY_RATE, _BACKLOG_RATE = 50, 5_000
"""Events per second at each busy far site, and in each topic of the backlog."""
_TRAFFIC_RATE = 10
"""The same at each far site while the bytes are counted. Two cores cannot carry ten services at the higher rate."""
_SERVICE = str(Path(__file__).with_name("service.py"))
_WAIT_S, _POLL_S = 120.0, 0.005

Results = Iterator[dict[str, Any]]


class Plan(NamedTuple):
    """The size of a run. `seconds` is the length of a trial of payments or traffic."""

    trials: int
    seconds: float
    backlog: int
    services: int


PLANS = {
    Size.SMOKE: Plan(1, 1.0, 2_000, 2),
    Size.QUICK: Plan(1, 4.0, 100_000, 10),
    Size.FULL: Plan(3, 10.0, 150_000, 10),
}


def measure(parts: Collection[str], plan: Plan, against: Path | None) -> tuple[list[dict[str, Any]], list[str]]:
    """Returns the results of these parts' rows, and the failures of parts."""
    results, broken = [], []
    options: dict[str, Any] = {"topics": (ORDERED, *_BACKLOGS), "job_flags": JOB_FLAGS, "is_long": plan.trials > 1}
    with deployed([[_NEAR], _FAR], progress, **options) as deployment, ExitStack() as stack:
        trials = _Trials(stack, deployment, plan, against)
        trials.prepare(parts)
        methods = dict(
            zip(PARTS, (trials.service, trials.restart, trials.cpu, trials.payment, trials.traffic), strict=True)
        )
        for part in (part for part in PARTS if part in parts):
            progress(f"Measuring the part {part}")
            try:
                for result in methods[part]():
                    results.append(result)
                    progress("{}: {} against {}, ratio {} (must {}, goal {}) {} {}".format(*cells(result)))
            except Error as error:  # The other parts' figures are still worth printing.
                broken.append(f"the part {part} failed: {error}")
                progress(broken[-1])
                trials.clean_up()
    return results, broken


class _Trials:
    """Has one method for each part."""

    def __init__(self, stack: ExitStack, deployment: Deployment, plan: Plan, against: Path | None) -> None:
        self._deployment, self._processes, self._plan, self._against = deployment, deployment.processes, plan, against
        self._regions, self._numbers = Regions(deployment, _TOPICS), count()
        self._servers = self._regions.servers(_NEAR)
        self._producers = {
            site: stack.enter_context(clients.producer(self._regions.servers(site))) for site in (_NEAR, _FAR[0])
        }
        self._consumer = stack.enter_context(clients.consumer(self._servers, isolation_level="read_committed"))
        self._local: dict[str, Any] = {"domain": _NEAR, "bootstrap_servers": self._servers}
        self._regional = {**self._local, "export": export_id(_NEAR), "standby": True}
        self._lasting = list(self._processes.running)
        """The processes that outlive a part."""

    # --- processes ----------------------------------------------------------------------------------------------------

    def prepare(self, parts: Collection[str]) -> None:
        """Starts the region's export and each service once, because a new id needs the job."""
        progress("Starting the export and the services")
        self._regions.start_export(_NEAR)
        self._lasting.append(self._regions.active_export(_NEAR))
        number = self._plan.services if "bytes" in parts else 1
        self._stop(*self._start_services(number))

    def clean_up(self) -> None:
        """Kills the processes that a failed part has left."""
        for process in list(self._processes.running):
            if process not in self._lasting:
                self._processes.crash(process)

    def _launch(self, name: str, topics: Sequence[str], release: Path | None = None, **options: Any) -> Process:
        options |= {"id": name, "start_timeout_s": _WAIT_S}
        spec = {"topics": topics, "options": options, "database": str(self._processes.folder / f"{name}.db")}
        return self._processes.start_script(name, _SERVICE, spec, release)

    def _target(self, name: str) -> list[str]:
        return [f"--id={name}", f"--to={name}", f"--bootstrap-servers={self._servers}"]

    def _launch_service(self, number: int) -> Process:
        return self._launch(f"service-{number}", [ORDERED], **self._regional)

    def _start_services(self, end: int, first: int = 0) -> list[Process]:
        """Starts services of the region, and waits until they have caught up."""
        services = [self._launch_service(number) for number in range(first, end)]
        self._command(services, "sync")
        return services

    def _command(self, services: Sequence[Process], name: str, **arguments: object) -> list[Any]:
        for process in services:
            process.status.pop(name, None)
            process.send(**{name: arguments})
        self._processes.until_reported(services, name, what=f"The command {name}", timeout_s=_WAIT_S)
        return [process.status[name] for process in services]

    def _stop(self, *processes: Process) -> None:
        for process in processes:
            process.terminate()
        self._processes.dismiss(processes, timeout_s=_WAIT_S)

    def _wait(self, done: Callable[[], object], what: str) -> None:
        wait_until(done, what, _WAIT_S, check=self._processes.check, every_s=_POLL_S)

    def _use_samplers(self) -> None:
        if self._deployment.jobs:
            self._deployment.replace_jobs_with_samplers()
            self._lasting = list(self._processes.running)

    def _alternating(self, trials: Mapping[str, Callable[[], Figures]]) -> dict[str, list[Figures]]:
        """Reverses the order in every other round, so that a change in the machine's speed affects all alike."""
        found: dict[str, list[Figures]] = {name: [] for name in trials}
        for number in range(self._plan.trials):
            for name in list(trials)[:: -1 if number % 2 else 1]:
                found[name].append(trials[name]())
        return found

    # --- restarts -----------------------------------------------------------------------------------------------------

    def _mark(self, site: str) -> str:
        """Publishes an event that a restarted process has to deliver, and returns its key."""
        key = f"mark {next(self._numbers)}"
        self._producers[site].send(topic_of(site), key=key.encode(), value=_VALUE.encode()).get(_WAIT_S)
        return key

    def _await_mark(self, process: Process, key: str) -> None:
        self._processes.until(
            lambda: process.status.get("mark") == key, what=f"Restarting {process.name}", timeout_s=_WAIT_S
        )

    def service(self) -> Results:
        """Times a service from its launch until it has handled the event that it missed."""

        def trial(launch: Callable[[], Process]) -> Figures:
            key = self._mark(_NEAR)
            time.sleep(1)  # The export copies it meanwhile.
            began_s, process = time.monotonic(), launch()
            self._await_mark(process, key)
            handled_s = time.monotonic()
            self._command([process], "sync")
            figures = {"ms": (handled_s - began_s) * 1000, "synced_ms": (time.monotonic() - began_s) * 1000}
            self._stop(process)
            return figures

        alone = partial(self._launch, "alone", [topic_of(_NEAR)], **self._local, standby=True)
        self._command([first := alone()], "sync")
        self._stop(first)

        launches = {"region": partial(self._launch_service, 0), "alone": alone}
        found = self._alternating({name: partial(trial, launch) for name, launch in launches.items()})
        row = Row("service", "A service's restart : in one domain, ms", "ms", 1.3, 1)
        yield result_of(row, found["region"], found["alone"])

    def restart(self) -> Results:
        """Times a process from its launch until it has delivered the far event that it missed."""
        links = self._deployment.far_links(_NEAR)
        file = self._deployment.write_file(self._regions.members, links)

        def export(name: str, release: Path | None, *flags: str) -> Process:
            words = [*_TOPICS, f"--federation={file}", f"--home={_NEAR}", *self._target(name), "--start=now", *flags]
            return self._processes.start_command(name, "export", *words, release=release)

        def direct(name: str, release: Path | None, **options: Any) -> Process:
            return self._launch(name, _TOPICS, release, federation=file, home=_NEAR, **options)

        def trial(name: str) -> Figures:
            key, requests = self._mark(_FAR[0]), sum(link.requests for link in links.values())
            began_s, process = time.monotonic(), launches[name]()
            if name.startswith("export"):
                self._await_exported(name, key)
            else:
                self._await_mark(process, key)
            requests = sum(link.requests for link in links.values()) - requests
            figures = {"ms": (time.monotonic() - began_s) * 1000, "far_requests": requests}
            self._stop(process)
            return figures

        launches = {
            "export": partial(export, "export", None, "--standby"),
            "direct": partial(direct, "direct", None, standby=True),
            "moving": partial(direct, "moving", None),
        }
        if self._against is not None:
            launches["export-other"] = partial(export, "export-other", self._against)
            launches["direct-other"] = partial(direct, "direct-other", self._against)
        first = [launch() for launch in launches.values()]
        self._wait(lambda: all("is_ready" in one.status or EXPORTING in one.log_text() for one in first), "The start")
        self._stop(*first)

        found = self._alternating({name: partial(trial, name) for name in launches})
        for row, other in (
            (Row("export", "An export's restart : other release, ms", "ms", 0.5, 0.2), "export-other"),
            (Row("direct", "A direct subscriber's restart : other release, ms", "ms", 0.5, 0.2), "direct-other"),
            (Row("moving", "The same without standby=True, ms", "ms", 0.5, 0.2), "direct-other"),
        ):
            yield result_of(row, found[row.name], found.get(other, ()))

    def _await_exported(self, topic: str, key: str) -> None:
        """Waits until the topic has a committed record with this key."""
        with clients.consumer(
            self._servers, isolation_level="read_committed", auto_offset_reset="earliest"
        ) as consumer:
            clients.assign(consumer, [(topic, 0)])

            def has_key() -> bool:
                batches = consumer.poll(timeout_ms=200).values()
                return any(record.key == key.encode() for records in batches for record in records)

            self._wait(has_key, f"Restarting {topic}")

    # --- a backlog ----------------------------------------------------------------------------------------------------

    def cpu(self) -> Results:
        """Exports as many stamped events from two sites as from two topics of one domain."""
        places = [(_NEAR, _BACKLOGS[0]), (_NEAR, _BACKLOGS[1]), (_FAR[0], _BACKLOGS[1])]
        self._publish_backlog(places)
        sources = {
            "sites": [*(f"{site}/{topic}" for site, topic in places[::2]), f"--home={_NEAR}"],
            "domain": [*_BACKLOGS, f"--domain={_NEAR}"],
        }
        sources["sites"].append(f"--federation={self._regions.file(_NEAR)}")
        found = self._alternating({name: partial(self._export_backlog, words) for name, words in sources.items()})
        row = Row("cpu", "An export's CPU time per event, two sites : one domain, µs", "cpu_us", 2, 1.1)
        yield result_of(row, found["sites"], found["domain"])

    def _publish_backlog(self, places: Sequence[tuple[str, str]]) -> None:
        """Publishes at a steady rate, so that the sites' slices interleave, and waits for the stamps."""
        from confluent_kafka import Producer

        producers = {site: Producer({"bootstrap.servers": self._regions.servers(site)}) for site, _ in places}
        began_s, value = time.monotonic(), _VALUE.encode()
        for number in range(self._plan.backlog // 2):
            if number % 10 == 0:
                time.sleep(max(0.0, began_s + number / _BACKLOG_RATE - time.monotonic()))
                for producer in producers.values():
                    producer.poll(0)  # A delivered record stays in the queue until then.
            for site, topic in places:
                producers[site].produce(topic, value)
        for site, producer in producers.items():
            producer.flush(TIMEOUT_S)
            topics = [topic for at, topic in places if at == site]
            with Reader(topics, domain=site, bootstrap_servers=self._regions.servers(site), until="end") as reader:
                while not reader.finished:
                    reader.poll_batch(10_000, 1.0)

    def _export_backlog(self, source: Sequence[str]) -> Figures:
        name = f"copy-{next(self._numbers)}"
        process = self._processes.start_command(name, "export", *source, *self._target(name), "--start=earliest")
        self._wait(lambda: EXPORTING in process.log_text(), f"Starting {name}")
        usage, events = psutil.Process(process.pid), self._plan.backlog

        def await_committed(count: int) -> int:
            what, check = f"Exporting {name}", self._processes.check
            wait_until(lambda: self._committed_end(name) >= count, what, _WAIT_S, check=check, every_s=0.05)
            return self._committed_end(name)

        first = await_committed(1)
        began_s, began_cpu_s = time.monotonic(), cpu_seconds(usage)
        # After its last event, a site's stream also reads the heartbeats of the idle minutes since then.
        last = await_committed(events * 9 // 10)
        timed = max(1, last - first)  # At the size of --smoke, one transaction may have all events.
        cpu_s, seconds = cpu_seconds(usage) - began_cpu_s, time.monotonic() - began_s
        self._processes.crash(process)
        return {"cpu_us": max(cpu_s, 0.01) / timed * 1e6, "events_per_s": timed / seconds, "timed_events": timed}

    def _committed_end(self, topic: str) -> int:
        (partition,) = clients.assign(self._consumer, [(topic, 0)])
        return int(self._consumer.end_offsets([partition])[partition])

    # --- payments and traffic -----------------------------------------------------------------------------------------

    @contextmanager
    def _busy(self, site_rate: int) -> Iterator[None]:
        """Publishes at the far sites during the block. librdkafka leaves more of the two cores than kafka-python."""
        from confluent_kafka import Producer

        producer, ended = Producer({"bootstrap.servers": self._regions.servers(_FAR[0])}), threading.Event()

        def publish(began_s: float) -> None:
            for number, site in enumerate(cycle(_FAR)):
                if ended.wait(began_s + number / (site_rate * len(_FAR)) - time.monotonic()):
                    return
                producer.produce(topic_of(site), _VALUE.encode(), str(number).encode())
                producer.poll(0)

        before = self._committed_end(ORDERED)
        with ThreadPoolExecutor(1) as pool:
            publishing = pool.submit(publish, time.monotonic())
            try:
                self._wait(lambda: self._committed_end(ORDERED) > before + site_rate, "Publishing")
                yield
            finally:
                ended.set()
        publishing.result()
        producer.flush(TIMEOUT_S)

    def payment(self) -> Results:
        """Times a write at the near site and the `sync()` after it."""
        self._use_samplers()
        services = self._start_services(1)

        def trial() -> Figures:
            where = {"servers": self._servers, "topic": topic_of(_NEAR)}
            (payments,) = self._command(services, "pay", **where, seconds=self._plan.seconds)
            (syncs,) = self._command(services, "sync", seconds=self._plan.seconds / 4, pause_s=0.02)
            figures = {name: median(payment[name] for payment in payments) for name in payments[0]}
            return figures | {"sync_alone_ms": median(syncs)}

        def result(state: str) -> dict[str, Any]:
            row = Row(f"payment-{state}", f"A payment with {state} far sites : a round trip, ms", "synced_ms", 2.5, 1.2)
            trials = [trial() for _ in range(self._plan.trials)]
            return result_of(row, trials, [{"synced_ms": 2 * FAR.mean_ms}] * len(trials))

        yield result("idle")
        with self._busy(_BUSY_RATE):
            yield result("busy")
        self._stop(*services)

    def traffic(self) -> Results:
        """Counts the bytes on the region's far links, apart from those with which its sampler follows the clocks."""
        self._use_samplers()
        links, seconds = self._regions.links[_NEAR].values(), self._plan.seconds / 2

        def trial(services: Sequence[Process]) -> Figures:
            began_s, before = time.monotonic(), sum(link.bytes for link in links)
            if services:
                self._command(services, "sync", seconds=seconds, pause_s=0.25)
            else:
                time.sleep(seconds)
            return {"bytes_per_s": (sum(link.bytes for link in links) - before) / (time.monotonic() - began_s)}

        services: list[Process] = []
        reading, syncing = [], []
        with self._busy(_TRAFFIC_RATE):
            for number in (1, self._plan.services):
                services += self._start_services(number, len(services))
                reading.append([trial([]) for _ in range(self._plan.trials)])
                syncing.append([trial(services) for _ in range(self._plan.trials)])
        self._stop(*services)

        title = f"Far link with {self._plan.services} services : with one, bytes/s"
        yield result_of(Row("bytes", title, "bytes_per_s", 1.2, 1), reading[1], reading[0])
        title = "The same while each calls sync() twice a second"
        yield result_of(Row("bytes-sync", title, "bytes_per_s"), syncing[1], syncing[0])
