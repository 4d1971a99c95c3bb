"""`totalorder bench job --beside PYTHON`: compares this installation's job with another's, in alternating trials.

Each installation runs its own Python, Spark and subscriber processes, so the two need not understand each other's
stamps. They share the broker, the topics, the load and the evaluation. Each trial uses a new domain. The job starts and
warms up, and its latency is measured. It then stops while a backlog builds up, and its throughput is measured on that.
"""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import chain
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from subprocess import DEVNULL
from typing import Any

from totalorder.bench.harness.batches import WHOLE, Batches, BatchTime, events_per_s, whole_batches
from totalorder.bench.harness.latency import Receiver, percentiles_ms
from totalorder.bench.harness.lifecycle import Resource, wait_until
from totalorder.bench.harness.load import fill
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, progress
from totalorder.bench.harness.topics import TOPICS, create_topics
from totalorder.bench.job.command import BACKLOG_TIMEOUT_S, JobPlan, Measured, measure_latency
from totalorder.demo.run import SEQUENCER_READY
from totalorder.errors import Error, SettingsError
from totalorder.local.broker import LocalBroker

_START_S = 180.0
_END_S = 60.0
_PROBE_S = 120.0
# Runs the installation's own subscriber. Every release has this function.
_RECEIVE = """
import sys
from multiprocessing.connection import Connection
from totalorder.bench.live.load import receive_ordered
receive_ordered(Connection(int(sys.argv[1])), sys.argv[2], sys.argv[3].split(","), sys.argv[4])
"""


# Every trial starts a new JVM, so it always warms up, and it ignores the first half of the backlog's batches.
PLANS = {
    Size.SMOKE: JobPlan(events=4_000, batch=1_000, rounds=1, rates=(200,), warm_up_s=1, phase_s=2),
    Size.QUICK: JobPlan(events=600_000, batch=50_000, rounds=1, rates=(200, 1_000), warm_up_s=30, phase_s=15),
    Size.FULL: JobPlan(events=2_000_000, batch=100_000, rounds=3, rates=(200, 1_000, 5_000), warm_up_s=120, phase_s=20),
}


def run(request: Request) -> Outcome:
    """Runs alternating trials. Raises SettingsError if the Python `request.beside` cannot import the benchmarks."""
    assert request.beside is not None
    pythons = {"other": _checked(request.beside), "this": sys.executable}
    plan, measured = PLANS[request.size], {name: Measured() for name in pythons}
    progress("Starting a broker")
    with LocalBroker() as broker, tempfile.TemporaryDirectory(prefix="totalorder-bench-") as folder:
        create_topics(broker.bootstrap_servers, TOPICS)
        for number in range(plan.rounds):
            for name, python in pythons.items():
                _trial(python, broker.bootstrap_servers, Path(folder) / f"{name}-{number}", plan, measured[name])
    data = summary(measured)
    return Outcome(data=data, tables=tables(data))


def _checked(python: Path) -> str:
    # Do not resolve the path. A virtual environment's Python is a symlink, and its location selects the environment.
    command = [str(python.absolute()), "-c", "from totalorder.bench.live.load import receive_ordered"]
    try:
        subprocess.run(command, check=True, capture_output=True, timeout=_PROBE_S, env=_environment(), cwd="/")
    except (OSError, subprocess.SubprocessError) as error:
        stderr = getattr(error, "stderr", None) or str(error).encode()
        raise SettingsError(
            f"--beside: {python} cannot load totalorder.bench: {stderr.decode(errors='replace').strip()[-200:]}",
            remedy="Pass the Python of a virtual environment that has totalorder and its 'bench' extra installed",
        ) from None
    return command[0]


def _environment() -> dict[str, str]:
    """Returns the environment without the variables that would make another Python import this installation."""
    return {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}


# --- one trial --------------------------------------------------------------------------------------------------------


def _trial(python: str, servers: str, folder: Path, plan: JobPlan, measured: Measured) -> None:
    """Measures latency and backlog throughput in the domain named like `folder`, and adds them to `measured`."""
    folder.mkdir()
    arguments = {
        "--domain": folder.name,
        "--bootstrap-servers": servers,
        "--topics": ",".join(TOPICS),
        "--checkpoint-dir": str(folder / "checkpoint"),
        "--starting-offsets": "latest",
        "--max-events-per-batch": str(plan.batch),
        "--log-format": "json",
    }
    command = [python, "-m", "totalorder.cli", "sequence", *chain(*arguments.items()), "--verbose"]
    progress(f"{folder.name}: starting")
    with Job(command, folder / "live.log") as job, Receiver(_receive, python, servers, folder.name) as receiver:
        measure_latency(folder.name, servers, plan, measured, job, receiver, plan.warm_up_s)
    fill(servers, TOPICS, [None] * plan.events)
    with Job(command, folder / "backlog.log") as job:
        counted = whole_batches(job.until_read(plan.events, BACKLOG_TIMEOUT_S))
    measured.backlog += counted[len(counted) // 2 :]
    progress(f"{folder.name}: backlog at {events_per_s(counted[len(counted) // 2 :]):,.0f} events/s")


def _receive(pipe: Connection, python: str, servers: str, domain: str) -> None:
    """Replaces this worker process with an installation's subscriber, which takes over the pipe."""
    os.set_inheritable(pipe.fileno(), True)
    os.chdir("/")
    os.execve(python, [python, "-c", _RECEIVE, str(pipe.fileno()), servers, ",".join(TOPICS), domain], _environment())


class Job(Resource, Batches):
    """A sequencer process. Entering waits until it is ready. Exiting stops it gracefully, or kills it on a timeout."""

    def __init__(self, command: Sequence[str], log: Path) -> None:
        self._command, self._log = command, log

    def _open(self, stack: ExitStack) -> None:
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                self._command, stdin=DEVNULL, stdout=DEVNULL, stderr=log, env=_environment(), cwd="/"
            )
        stack.callback(self._stop)
        what = f"Starting the job of {self._command[0]}"
        wait_until(lambda: any(SEQUENCER_READY in line for line in self._lines()), what, _START_S, check=self.check)

    def _stop(self) -> None:
        self._process.terminate()
        try:
            self._process.wait(_END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def poll(self) -> list[BatchTime]:
        self.check()
        return batches_of(self._lines())

    def check(self) -> None:
        if self._process.poll() is not None:
            raise Error(f"Job has exited ({self._command[0]}): {' / '.join(self._lines()[-3:])}")

    def _lines(self) -> list[str]:
        return self._log.read_text(encoding="utf-8", errors="replace").splitlines()


def batches_of(lines: Sequence[str]) -> list[BatchTime]:
    """Parses the batches from a job's JSON log and skips all other lines."""
    found = []
    for line in lines:
        with contextlib.suppress(ValueError):
            entry = json.loads(line)
            if isinstance(entry, dict) and entry.get("event") == "batch":
                found.append(BatchTime(rows=entry["events"] + entry["controls"], ms={WHOLE: entry["trigger_ms"]}))
    return found


# --- results ----------------------------------------------------------------------------------------------------------


def summary(measured: Mapping[str, Measured]) -> dict[str, Any]:
    """Returns the JSON output. Ratios are this installation's figures divided by the other's."""
    rates = {}
    for rate in measured["this"].delays:
        found = {name: percentiles_ms(*each.delays[rate]) for name, each in measured.items()}
        rates[str(rate)] = {
            part: _compared({name: both[index] for name, both in found.items()})
            for index, part in enumerate(("p50_ms", "p99_ms"))
        }
    triggers = {name: [batch.ms[WHOLE] for batch in each.small] for name, each in measured.items()}
    return {
        "rates": rates,
        "backlog_events_per_s": _compared({name: events_per_s(each.backlog) for name, each in measured.items()}),
        "trigger_ms": _compared({name: float(median(each)) for name, each in triggers.items()}),
    }


def _compared(found: Mapping[str, float]) -> dict[str, float]:
    return {**found, "ratio": found["this"] / found["other"]}


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the summary as tables."""
    rows = {
        **{
            f"{part.removesuffix('_ms')} at {int(rate):,} events/s, ms": at[part]
            for rate, at in data["rates"].items()
            for part in at
        },
        "backlog, events/s": data["backlog_events_per_s"],
        f"trigger at {next(iter(data['rates']))} events/s, ms": data["trigger_ms"],
    }
    return [
        Table(
            title="This installation's job compared with the other one",
            columns=("", "this", "other", "this : other"),
            rows=[
                (what, f"{of['this']:,.0f}", f"{of['other']:,.0f}", f"{of['ratio']:.2f}") for what, of in rows.items()
            ],
        )
    ]
