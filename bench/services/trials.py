"""Runs the trials of each part on one broker, job and database server."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import groupby, islice
from operator import itemgetter
from typing import Any

import numpy as np

import totalorder as to
from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.outcome import progress
from totalorder.bench.harness.topics import records_in
from totalorder.bench.services.plan import RESTART_RATE, Figures, Measured, Row, ServicesPlan
from totalorder.bench.services.process import Report, ServiceProcess, check_no_gap, reports_by_turns
from totalorder.bench.services.stores import Stores
from totalorder.bench.services.task import HEAD, Service, Task
from totalorder.bench.services.transfers import leading_to
from totalorder.bench.workload import Ints
from totalorder.errors import Error
from totalorder.kafka.kafka_python.clients import admin

_BACKLOG_RATE = 50_000
_CAUGHT_UP_S = 0.25
_SPARE_S = 2.0
"""A live trial that falls behind gets this much longer."""
_SHORT_WARM_UP = 1 / 6
"""A trial with a store needs this share of the warm-up, to connect and to prepare its statements."""
_SUBSCRIBING_AT_ONCE = 12
_ENDLESS = 10**9


class Trials:
    """Each method measures the rows of one part, and yields each as soon as its trials are done."""

    def __init__(self, stack: ExitStack, deployment: Deployment, plan: ServicesPlan) -> None:
        self._deployment, self._plan = deployment, plan
        self._check = deployment.processes.check
        self._producer = stack.enter_context(JavaProducer(deployment.servers))
        self._published = 0
        """The number of the producer's next event."""
        self.stores = Stores(stack, deployment)

    def backlog(self, rows: Sequence[Row]) -> Iterator[Measured]:
        """Every trial reads the same stamped backlog from its start, for a fixed time."""
        plan, deployment = self._plan, self._deployment
        services = {service for row in rows for service in self._roles(row).values() if not service.is_baseline}
        # Events from before a subscription would cost no receipts.
        self._subscribe([f"backlog-{service.name}-{trial}" for service in services for trial in range(plan.trials)])

        progress(f"Publishing a backlog of {plan.events:,} events")
        offsets, first = self._ends(), self._published
        where: dict[str, Any] = {"domain": deployment.domain, "bootstrap_servers": deployment.servers}
        with to.Reader(deployment.topics, start="now", **where) as reader:
            self._publish(plan.events, _BACKLOG_RATE)
            deployment.wait_until_stamped()
            order = np.array([HEAD.unpack_from(event.value or b"")[1] for event in islice(reader, plan.events)])
        check_no_gap("the replay", order, len(deployment.topics), first)

        for row in rows:
            found = defaultdict(list)
            for trial, pairs in groupby(self._alternating([row]), itemgetter(0)):
                own = [service for _, service in pairs]
                # A broker would go on with a stopped process's transaction, and a database waits.
                for together in [[service] for service in own] if row.service.store == "kafka" else [own]:
                    for service, figures in self._backlog_trial(together, trial, offsets, order):
                        found[service].append(figures)
            yield row, {role: found[service] for role, service in self._roles(row).items()}

    def _backlog_trial(
        self, services: Sequence[Service], trial: int, offsets: Mapping[str, int], order: Ints
    ) -> Iterator[tuple[Service, Figures]]:
        """The services take turns. Each gets the plan's seconds in all."""
        plan, ids = self._plan, [f"backlog-{service.name}-{trial}" for service in services]
        addresses = [self.stores.create(service) for service in services]
        # A service makes its first saves within two seconds. With Kafka as the output, the backlog would run out.
        warm_up_s = plan.warm_up_s * (_SHORT_WARM_UP if services[0].store == "kafka" else 2 / 3)
        task: dict[str, Any] = {"events": plan.events, "offsets": offsets, "takes_turns": len(services) > 1}
        task |= {"warm_up_s": warm_up_s, "seconds": plan.seconds * len(services)}
        with ExitStack() as stack:
            processes = [
                self._start(stack, service, id=id_, address=address, **task)
                for service, id_, address in zip(services, ids, addresses, strict=True)
            ]
            reports = reports_by_turns(processes, self._check) if len(services) > 1 else [processes[0].report()]

        for service, id_, address, report in zip(services, ids, addresses, reports, strict=True):
            applied = self._applied(service, address, report.numbers, order)
            self.stores.check(service, address, applied)
            yield service, _shown(id_, report.figures(applied))

    def _applied(self, service: Service, address: str, handled: Ints, order: Ints) -> list[int]:
        """Returns the events that must have taken effect, in order. Raises Error if a service handled the wrong ones.

        A service applies the first events of the total order. One with concurrency stops at different places in it
        for different accounts, so it must have every event up to the last one of each account.
        """
        if service.is_baseline:
            applied = handled.tolist()
        elif service.concurrency is None:
            applied = order[: len(handled)].tolist()
        else:
            applied = leading_to(self.stores.accounts(service, address), order.tolist())
        if not np.isin(applied, handled).all():
            raise Error(f"Events missing: {service.name} skipped some", remedy="Please report this as a bug")
        return list(applied)

    def live(self, rows: Sequence[Row]) -> Iterator[Measured]:
        """Each trial has a new subscription, and its own events at a steady rate."""
        for rate, grouped in groupby(rows, lambda row: row.rate):
            group, found = list(grouped), defaultdict(list)
            if not self._published:
                progress("Warming up the producer, the broker and the job")
                self._publish(round(rate * self._plan.warm_up_s), rate)
            for trial, service in self._alternating(group):
                id_ = f"live{rate}-{service.name}-{trial}"
                found[service].append(_shown(id_, self._live_trial(service, id_, rate)))
            for row in group:
                yield row, {role: found[service] for role, service in self._roles(row).items()}

    def _live_trial(self, service: Service, id_: str, rate: int) -> Figures:
        plan = self._plan
        first = self._published
        warm_up_s = plan.warm_up_s * (1 if service.store is None else _SHORT_WARM_UP)
        events, address = round(rate * (warm_up_s + plan.seconds)), self.stores.create(service)
        sizes = {"events": events, "seconds": plan.seconds + _SPARE_S, "warm_up_s": warm_up_s}
        with ExitStack() as stack:
            process = self._start(stack, service, id=id_, offsets=self._ends(), address=address, **sizes)
            self._publish(events, rate)
            report = process.report()

        check_no_gap(id_, report.rows[:, 0].astype(np.int64), len(self._deployment.topics), first)
        self.stores.check(service, address, report.numbers.tolist())
        figures = report.figures() | {"unread": events - len(report.rows)}
        if service.store is not None:
            commits = self.stores.commit_times(address)
            delays = [commits[number] - sent_s for number, sent_s, _ in report.timed.tolist() if number in commits]
            figures["commit_p50_ms"] = float(np.median(delays)) * 1_000
        return figures

    def restart(self, rows: Sequence[Row]) -> Iterator[Measured]:
        """The events never pause. Each service keeps its id, and is down while the others take their trials."""
        deployment, plan = self._deployment, self._plan
        services = [service for row in rows for service in self._roles(row).values()]
        self._subscribe([f"restart-{service.name}" for service in services])

        found, handled = defaultdict(list), defaultdict[Service, list[int]](list)
        with JavaProducer(deployment.servers) as producer:
            producer.start(deployment.topics, 1, len(deployment.topics), len(deployment.topics))
            producer.finish(self._check)
            producer.start(deployment.topics, 1, RESTART_RATE, _ENDLESS)
            stopped_at = dict.fromkeys(services, time.monotonic())
            for service in services * plan.trials:
                time.sleep(max(0.0, stopped_at[service] + plan.stopped_s - time.monotonic()))
                id_ = f"restart-{service.name}"
                report = self._run(service, id=id_, events=_ENDLESS, caught_up_s=_CAUGHT_UP_S)
                stopped_at[service] = time.monotonic()

                handled[service] += report.numbers.tolist()
                check_no_gap(id_, np.array(list(dict.fromkeys(handled[service]))), len(deployment.topics), 0)
                found[service].append(_shown(id_, report.figures()))

        arriving: list[Figures] = [{"events_per_s": RESTART_RATE}] * plan.trials
        for row in rows:
            yield row, {role: found[service] for role, service in self._roles(row).items()} | {"baseline": arriving}

    def _roles(self, row: Row) -> dict[str, Service]:
        return {"this": row.service} | ({} if row.baseline is None else {"baseline": row.baseline})

    def _alternating(self, rows: Sequence[Row]) -> Iterator[tuple[int, Service]]:
        """Reverses the order in every other trial, so that a change in the machine's speed affects all alike."""
        services = list(dict.fromkeys(service for row in rows for service in self._roles(row).values()))
        for trial in range(self._plan.trials):
            for service in services[:: -1 if trial % 2 else 1]:
                yield trial, service

    def _start(self, stack: ExitStack, service: Service, **fields: Any) -> ServiceProcess:
        deployment, plan = self._deployment, self._plan
        fields = {"seconds": plan.seconds, **fields}
        where: dict[str, Any] = {"servers": deployment.servers, "domain": deployment.domain}
        task = Task(service=service, topics=deployment.topics, **where, **fields)
        return ServiceProcess(stack, task, self._check)

    def _run(self, service: Service, **fields: Any) -> Report:
        with ExitStack() as stack:
            return self._start(stack, service, **fields).report()

    def _subscribe(self, ids: Sequence[str]) -> None:
        with ThreadPoolExecutor(_SUBSCRIBING_AT_ONCE) as pool:
            list(pool.map(self._deployment.subscribe, ids))

    def _publish(self, events: int, rate: int) -> None:
        self._producer.start(self._deployment.topics, 1, rate, events)
        self._producer.finish(self._check)
        self._published += events

    def _ends(self) -> dict[str, int]:
        with admin(self._deployment.servers) as client:
            return {topic: records_in(client, [topic]) for topic in self._deployment.topics}


def _shown(id_: str, figures: Figures) -> Figures:
    rates = "{events_per_s:,.0f} events/s, {cpu_us_per_event:,.1f} µs each, {cores:.2f} cores".format(**figures)
    latency = f", p50 {figures.get('commit_p50_ms', figures['p50_ms']):,.1f} ms" if "unread" in figures else ""
    progress(f"  {id_}: {rates}{latency}")
    return figures
