"""Measures the CPU time of the job's sampler and of a standby, and the live latency that each gives.

With another release, each release has a domain of its own over the same topics. Both run at the same time, so they get
the same events and see the same noise.
"""

import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from statistics import median
from typing import Any

import psutil

from totalorder.bench.harness.deployment import Deployment, deployed
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.latency import Receiver, arrivals, delays_of, percentiles_ms
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.outcome import progress
from totalorder.bench.harness.readers import receive
from totalorder.bench.harness.usage import cpu_seconds, descendants
from totalorder.bench.rates.plan import RatesPlan
from totalorder.bench.rates.steady import children_importing_from
from totalorder.demo.sequencer import SEQUENCER_READY
from totalorder.local.processes import Process
from totalorder.streaming.standby import READY as SAMPLER_READY

_RATE = 200
_START_S = 600.0
_MAIN = "from totalorder.cli.app import main; main()"
_SOURCE = "python_streaming_source_runner"
"""The job samples in the process of this module, which also plans its batches."""
_FIGURES = ("cores", "p50_ms", "p99_ms")


class _Comparison:
    """A domain and a live Subscriber for each release."""

    def __init__(self, shared: Deployment, producer: JavaProducer, plan: RatesPlan) -> None:
        self._shared, self._producer, self._plan = shared, producer, plan
        self._releases = ("this",) if plan.against is None else ("this", "other")
        self._receivers: dict[str, Receiver] = {}
        self._published = 0

    def start(self, command: str, ready: str, *flags: str) -> dict[str, Process]:
        """Starts a command of each release. "{}" in a flag stands for the release."""
        shared, started = self._shared, {}
        for release in self._releases:
            path = {"PYTHONPATH": str(self._plan.against)} if release == "other" else {}
            words = [command, "--domain", release, "--bootstrap-servers", shared.servers]
            words += [flag.replace("{}", release) for flag in flags]
            started[release] = shared.processes.start_program(
                f"{command}-{release}", sys.executable, "-c", _MAIN, *words, environment=path | {"PYTHONSAFEPATH": "1"}
            )

        def are_ready() -> bool:
            return all(ready in process.log_text() for process in started.values())

        wait_until(are_ready, f"Starting {command}", _START_S, check=shared.processes.check)
        return started

    def subscribe(self, stack: ExitStack) -> None:
        """Starts the subscribers, which end with the stack."""
        shared, against = self._shared, self._plan.against
        for release in self._releases:
            domain = Deployment(shared.servers, shared.processes, shared.topics, shared.each, release)
            with children_importing_from(against) if against and release == "other" else nullcontext():
                receiver = Receiver(receive, domain.reading("subscriber", self._plan.client))
            self._receivers[release] = stack.enter_context(receiver)

    def row(self, samplers: Mapping[str, psutil.Process]) -> dict[str, Any]:
        """Returns the medians of each release, and those of the trials' ratios."""
        self._trial(samplers, self._plan.warm_up_s)
        trials = [self._trial(samplers, self._plan.seconds) for _ in range(self._plan.trials)]

        row: dict[str, Any] = {}
        has_other = "other" in self._releases
        for name in _FIGURES:
            row[name] = median(trial["this"][name] for trial in trials)
            row[f"other_{name}"] = median(trial["other"][name] for trial in trials) if has_other else None
            ratios = (trial["this"][name] / max(trial["other"][name], 1e-9) for trial in trials)
            row[f"{name}_ratio"] = median(ratios) if has_other else None
        return row

    def _trial(self, samplers: Mapping[str, psutil.Process], seconds: float) -> dict[str, dict[str, float]]:
        shared, events = self._shared, round(_RATE * seconds)
        began, start_s = time.time(), {release: cpu_seconds(process) for release, process in samplers.items()}
        self._producer.start(shared.topics, shared.each, _RATE, events)
        self._producer.finish(shared.processes.check)
        took_s = time.time() - began
        cores = {release: (cpu_seconds(process) - start_s[release]) / took_s for release, process in samplers.items()}

        self._published += events
        rows = arrivals(self._receivers, self._published)
        figures = {release: (cores[release], *percentiles_ms(delays_of(rows[release], began))) for release in rows}
        return {release: dict(zip(_FIGURES, values, strict=True)) for release, values in figures.items()}


def measure(plan: RatesPlan, partitions: int, flags: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yields a row for the job's sampler and one for a standby, on a new broker."""
    with deployed(partitions) as shared, JavaProducer(shared.servers) as producer, ExitStack() as stack:
        comparison = _Comparison(shared, producer, plan)
        state = ("--topics", ",".join(shared.topics), "--checkpoint-dir", str(shared.processes.folder / "state-{}"))
        jobs = comparison.start("sequence", SEQUENCER_READY, *state, *flags)
        comparison.subscribe(stack)
        progress("Measuring the job's sampler")
        yield {"sampler": "job"} | comparison.row({release: _source_of(job) for release, job in jobs.items()})

        standbys = comparison.start("sample", SAMPLER_READY)
        for job in jobs.values():
            shared.stop(job)
        progress("Measuring the standby sampler")
        yield {"sampler": "standby"} | comparison.row({name: psutil.Process(one.pid) for name, one in standbys.items()})


def _source_of(job: Process) -> psutil.Process:
    (source,) = (child for child in descendants(job.pid) if _SOURCE in " ".join(child.cmdline()))
    return source
