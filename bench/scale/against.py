"""Compares this installation with another on this machine's cores, through the commands of each."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from totalorder.bench.harness.cluster import subscribe
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.outcome import Size, progress
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.scale.backlog import PARTITIONS, TOPIC, ScalePlan
from totalorder.config import make_settings
from totalorder.errors import Error, SettingsError
from totalorder.local.broker import LocalBroker
from totalorder.local.processes import Process, Processes

Comparison = dict[str, Any]
"""The trials of `this` and the `other` installation, and the median `ratio` of their pairs."""
_OWN_PACKAGE = {"PYTHONSAFEPATH": "1"}
"""Keeps an interpreter, and Spark's workers, from importing the package from the working directory."""
_LATENCY = "rates --trigger-ms auto --parts latency --ways stamps-subscriber --rates 200"
_CUTS, _TIMEOUT_S = 36, 1_800.0


def version_of(python: Path) -> str:
    """Returns the release that an interpreter has. Raises SettingsError if it has none."""
    try:
        return output_of(
            str(python), "-c", "from importlib.metadata import version; print(version('totalorder'))"
        ).strip()
    except OSError, Error:
        raise SettingsError(
            f"--against: {python} is not a Python with totalorder",
            remedy="Name the interpreter of an environment in which totalorder is installed with the extra 'bench'",
        ) from None


def output_of(*command: str) -> str:
    """Runs a command and returns its output. Raises Error if it fails."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | _OWN_PACKAGE, text=True) as process:
        try:
            output, _ = process.communicate()
        finally:
            process.terminate()  # Unlike SIGKILL, this lets an interrupted command remove its processes and files.
    if process.returncode:
        raise Error(f"Command failed: {' '.join(command)}", remedy="See its output above")
    return output


def alternate(measure: Callable[[str], float], other: Path, trials: int) -> Comparison:
    """Calls `measure` with each interpreter. They take turns to go first, so that a drift in speed cancels out."""
    pythons = {"this": sys.executable, "other": str(other.absolute())}
    found: dict[str, list[float]] = {name: [] for name in pythons}
    for trial in range(trials):
        for name in sorted(pythons, reverse=trial % 2 == 1):
            found[name].append(measure(pythons[name]))
            progress(f"Trial {trial + 1}, {name} installation: {found[name][-1]:,.0f}")
    return found | {"ratio": median(mine / theirs for mine, theirs in zip(*found.values(), strict=True))}


def job(plan: ScalePlan, size: Size, other: Path) -> Comparison:
    """Compares the job's events per second in `bench job`."""
    words = size.pick(smoke="job --smoke", quick="job --quick", full="job")
    return alternate(lambda python: _bench(python, words)["events_per_s"], other, plan.trials)


def latency(plan: ScalePlan, size: Size, other: Path) -> Comparison:
    """Compares the median latency by stamps at 200 events/s in `bench rates`, in milliseconds."""
    flags = size.pick(smoke="--smoke", quick="--quick --seconds 20", full="--quick --seconds 20 --trials 3")

    def p50_ms(python: str) -> float:
        return float(median(row["steps"][0]["p50_ms"] for row in _bench(python, f"{_LATENCY} {flags}")["latency"]))

    return alternate(p50_ms, other, plan.trials)


def _bench(python: str, words: str) -> Any:
    return json.loads(output_of(python, "-m", "totalorder.cli", "bench", *words.split(), "--json"))


def rate(plan: ScalePlan, _size: Size, other: Path) -> Comparison:
    """Compares the events per second of `totalorder sequence` on the paper's workload. Each trial has a new domain."""
    events = _CUTS * plan.first_cut
    with LocalBroker() as broker, Processes() as processes:
        create_topics(broker.bootstrap_servers, [TOPIC], PARTITIONS)
        domains = []
        for name in (f"rate-{number}" for number in range(2 * plan.trials)):
            where = {"bootstrap_servers": broker.bootstrap_servers, "checkpoint_dir": str(processes.folder / name)}
            domains.append(given := {"domain": name, "topics": TOPIC, **where, "topic_by": "key"})
            subscribe(make_settings(**given), plan.subscriptions("paper"))
        plan.publish(broker.bootstrap_servers, events)

        def measure(python: str) -> float:
            given = domains.pop() | {"master": "local[2]", "log_format": "json"}
            flags = [f"--{name.replace('_', '-')}={value}" for name, value in given.items()]
            command = (python, "-m", "totalorder.cli", "sequence", "--verbose", *flags)
            process = processes.start_program(given["domain"], *command, environment=_OWN_PACKAGE)

            def is_done() -> bool:
                return bool(sum(line["events"] for line in _batches(process)) >= events)

            wait_until(is_done, f"Stamping {events:,} events", _TIMEOUT_S, check=processes.check, every_s=1)
            process.terminate()
            processes.dismiss([process], timeout_s=_TIMEOUT_S)
            return warm_rate(_batches(process))

        return alternate(measure, other, plan.trials)


def _batches(process: Process) -> list[dict[str, Any]]:
    lines = (json.loads(line) for line in process.log_text().split("\n")[:-1] if line.startswith("{"))
    return [line for line in lines if line.get("event") == "batch"]


def warm_rate(batches: Sequence[dict[str, Any]]) -> float:
    """Returns the events per second in a job's log lines. The `cuts` batches of a trigger share its duration.

    It leaves out the first third, in which the job subscribes and the JVM is cold.
    """
    warm = batches[len(batches) // 3 :]
    took_ms = sum(line["trigger_ms"] / line.get("cuts", 1) for line in warm)
    return float(1_000 * sum(line["events"] for line in warm) / took_ms)
