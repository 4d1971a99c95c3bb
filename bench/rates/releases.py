"""Measures a live Subscriber's CPU time and memory on a backlog and in an outage, beside those of another release.

The two releases run at the same time, so both see the same noise.
"""

import json
import os
import select
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from statistics import median
from subprocess import PIPE, Popen
from typing import Any

from totalorder.bench.harness.deployment import Deployment, deployed
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.outcome import progress
from totalorder.bench.rates import service
from totalorder.bench.rates.plan import RatesPlan
from totalorder.errors import Error
from totalorder.streaming.standby import READY as SAMPLER_READY

_OUTAGE_WAYS = ("batches", "run")
_OUTAGE_RATE = 5_000
_TIMEOUT_S, _CHECK_S = 600.0, 0.2
Figures = dict[str, float]


class _Service:
    """A process of `service`, which is killed with the stack."""

    def __init__(self, stack: ExitStack, deployment: Deployment, plan: RatesPlan, release: str, **task: Any) -> None:
        self._check, self._name = deployment.processes.check, task["id"]
        where = {"topics": deployment.topics, "domain": deployment.domain, "bootstrap_servers": deployment.servers}
        task |= where | {"start_timeout_s": _TIMEOUT_S} | ({"client": plan.client} if plan.client else {})
        path = {"PYTHONPATH": str(plan.against)} if release == "other" else {}
        command = [sys.executable, "-P", service.__file__, json.dumps(task)]
        self._process = stack.enter_context(Popen(command, bufsize=0, stdin=PIPE, stdout=PIPE, env=os.environ | path))
        stack.callback(self._process.kill)

    def report(self) -> Figures:
        """Waits for the process's next report."""
        output = self._process.stdout
        assert output is not None
        what = f"Waiting for {self._name}"
        wait_until(lambda: select.select([output], [], [], _CHECK_S)[0], what, _TIMEOUT_S, check=self._check, every_s=0)
        if not (line := output.readline()):
            raise Error(f"Worker process failed: {self._name}", remedy="See its output above")
        return dict(json.loads(line))

    def release(self) -> None:
        """Lets the process confirm its events and close."""
        assert self._process.stdin is not None
        self._process.stdin.close()


def measure(plan: RatesPlan, flags: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yields a row for each case and way, on a new broker and job."""
    releases = ("this",) if plan.against is None else ("this", "other")
    with deployed(plan.partitions[0]) as deployment:
        job = deployment.start_job(*flags)
        yield from measure_backlog(deployment, plan, releases, list(service.WAYS))

        deployment.start("sample", SAMPLER_READY)
        trials, events = [], round(_OUTAGE_RATE * plan.seconds)
        for trial in range(plan.trials):
            with ExitStack() as stack:
                services = {
                    (way, release): _Service(
                        stack, deployment, plan, release, id=f"outage-{way}-{release}-{trial}", way=way, events=events
                    )
                    for way in _OUTAGE_WAYS
                    for release in releases
                }
                opened = {key: one.report() for key, one in services.items()}

                progress(f"Publishing {events:,} events while the job is down")
                deployment.stop(job)
                deployment.publish(events, _OUTAGE_RATE)
                for one in services.values():
                    one.report()
                job = deployment.start_job(*flags)
                deployment.wait_until_stamped()
                trials.append(_finish(services, opened))
        for way in _OUTAGE_WAYS:
            yield _row("outage", way, events, [{one: trial[way, one] for one in releases} for trial in trials])


def measure_backlog(
    deployment: Deployment, plan: RatesPlan, releases: Sequence[str], ways: Sequence[str]
) -> Iterator[dict[str, Any]]:
    """Publishes a backlog, and yields a row for each of these ways of `service`."""
    events, rate = plan.backlog(plan.partitions[0])
    for way in ways:
        for name in (f"{way}-{release}-{trial}" for release in releases for trial in range(plan.trials)):
            if "initial" not in service.WAYS[way][1]:
                deployment.subscribe(name)
    progress(f"Publishing a backlog of {events:,} events")
    deployment.publish(events, rate, plan.compression[0])
    deployment.wait_until_stamped()

    for way in ways:
        trials = []
        for trial in range(plan.trials):
            with ExitStack() as stack:
                services = {
                    one: _Service(stack, deployment, plan, one, id=f"{way}-{one}-{trial}", way=way, events=events)
                    for one in releases[:: -1 if trial % 2 else 1]
                }
                opened = {release: one.report() for release, one in services.items()}
                for one in services.values():
                    one.report()
                trials.append(_finish(services, opened))
        yield _row("backlog", way, events, trials)


def _finish(services: Mapping[Any, _Service], opened: Mapping[Any, Figures]) -> dict[Any, Figures]:
    """Returns each process's peak memory, and its CPU time from its first poll until it has closed."""
    for one in services.values():
        one.release()
    ended = {key: one.report() for key, one in services.items()}
    return {key: last | {"cpu_s": last["cpu_s"] - opened[key]["cpu_s"]} for key, last in ended.items()}


def _row(case: str, way: str, events: int, trials: Sequence[Mapping[str, Figures]]) -> dict[str, Any]:
    """Returns the medians of each release, and those of the trials' ratios."""
    row: dict[str, Any] = {"case": case, "reading": way, "events": events, "trials": trials}
    has_other = "other" in trials[0]
    for figure, name, scale in (("cpu_s", "cpu_us_per_event", 1e6 / events), ("peak_mb", "peak_mb", 1.0)):
        row[name] = median(trial["this"][figure] for trial in trials) * scale
        row[f"other_{name}"] = median(trial["other"][figure] for trial in trials) * scale if has_other else None
        ratios = (trial["this"][figure] / trial["other"][figure] for trial in trials)
        row[f"{name}_ratio"] = median(ratios) if has_other else None
    progress(f"{case}, {way}: {row['cpu_us_per_event']:.2f} µs per event, {row['peak_mb']:.0f} MB")
    return row
