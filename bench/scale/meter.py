"""Measures a Spark job from outside: its tasks by the event log and `daemon`, and its processes by /proc."""

import json
import os
import re
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from totalorder.bench.harness.lifecycle import Resource
from totalorder.bench.harness.usage import descendants
from totalorder.bench.harness.worker import Worker
from totalorder.bench.scale import daemon
from totalorder.bench.scale.account import COLLECTOR, COMPILER, TASK_THREADS, WORKERS, Sample, Task
from totalorder.jobs.spark.host import exported

_SAMPLE_S, _SAMPLES_PER_SEARCH, _TIMEOUT_S = 0.04, 10, 120.0
_JOB_DAEMON = "totalorder.streaming.daemon"
"""It can run the lineage job's tasks too, whose warm workers cost the same."""
_JVM_THREADS = {
    "Executor task": TASK_THREADS,
    "C1 Compiler": COMPILER,
    "C2 Compiler": COMPILER,
    "GC Thread": COLLECTOR,
    "VM Thread": COLLECTOR,
}
"""Parts by the start of a thread's name, of which Linux keeps 15 characters."""
_PLUMBING = re.compile(r"Exchange|WholeStageCodegen.*|Project|map|mapPartitions.*|\w*[Ss]erialize\w+")
"""The operators that do not tell one stage from another."""


@dataclass(kw_only=True)
class Recording:
    """What happened in a `Meter.recording` block. `triggers` has the start and end time by Spark's batch id."""

    triggers: dict[int, tuple[float, float]] = field(default_factory=dict)
    tasks: list[Task] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)


class Meter(Resource):
    """Measures one local Spark session, whose driver is this process. Start the session with `conf`."""

    def _open(self, stack: ExitStack) -> None:
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="totalorder-bench-")))
        self._task_log = self._folder / "tasks"
        self._task_log.touch()
        self._logged_bytes = 0
        stack.enter_context(exported({daemon.LOG: str(self._task_log), daemon.WRAPPED: _JOB_DAEMON}))
        self.conf = {
            "spark.python.daemon.module": daemon.__name__,
            "spark.eventLog.enabled": "true",
            "spark.eventLog.dir": self._folder.as_uri(),
            "spark.eventLog.compress": "false",
            "spark.eventLog.rolling.enabled": "false",
            "spark.driver.memory": "4g",  # One JVM holds the data of all k tasks.
        }

    @contextmanager
    def recording(self, spark: SparkSession, k: int) -> Iterator[Recording]:
        """Sets the session's parallelism to k, and yields a recording that is filled in at the end of the block."""
        context: Any = spark.sparkContext
        context._jsc.sc().conf().set("spark.default.parallelism", str(k))
        recording = Recording()
        with Worker(_sample, os.getpid(), context._gateway.proc.pid) as sampler:
            sampler.receive("Starting to sample CPU times", _TIMEOUT_S)
            yield recording
            sampler.pipe.send("stop")
            recording.samples = sampler.receive("Sampling CPU times", _TIMEOUT_S)

        context._jsc.sc().listenerBus().waitUntilEmpty()
        python_s: dict[int, float] = defaultdict(float)
        for task, seconds in map(str.split, self._task_log.read_text().splitlines()):
            python_s[int(task)] += float(seconds)
        read_events(self._new_events(), python_s, recording)

    def _new_events(self) -> Iterator[dict[str, Any]]:
        with next(self._folder.glob("local-*")).open("rb") as log:
            log.seek(self._logged_bytes)
            for line in log:
                if line.endswith(b"\n"):
                    self._logged_bytes += len(line)
                    yield json.loads(line)


def read_events(events: Iterator[dict[str, Any]], python_s: Mapping[int, float], recording: Recording) -> None:
    """Adds the triggers and tasks of Spark's event log to a recording. `python_s` has CPU seconds by task id."""
    labels = {}
    for event in events:
        if event["Event"] == "SparkListenerStageSubmitted":
            labels[event["Stage Info"]["Stage ID"]] = _label(event["Stage Info"])
        elif event["Event"] == "SparkListenerTaskEnd" and "Task Metrics" in event:
            info, metrics = event["Task Info"], event["Task Metrics"]
            task = Task(
                stage=event["Stage ID"],
                label=labels.get(event["Stage ID"], ""),
                start_s=info["Launch Time"] / 1e3,
                end_s=info["Finish Time"] / 1e3,
                jvm_s=(metrics["Executor CPU Time"] + metrics["Executor Deserialize CPU Time"]) / 1e9,
                python_s=python_s.get(info["Task ID"], 0.0),
                shuffled_bytes=metrics["Shuffle Write Metrics"]["Shuffle Bytes Written"],
                result_bytes=metrics["Result Size"],
            )
            recording.tasks.append(task)
        elif event["Event"].endswith("QueryProgressEvent") and "addBatch" in event["progress"]["durationMs"]:
            progress = event["progress"]
            start_s = datetime.fromisoformat(progress["timestamp"]).timestamp()
            end_s = start_s + progress["durationMs"]["triggerExecution"] / 1e3
            recording.triggers[progress["batchId"]] = start_s, end_s


def _label(stage: Mapping[str, Any]) -> str:
    """Names a stage by its operators, because Spark gives all stages of a streaming query the same name."""
    rdds = sorted(stage["RDD Info"], key=lambda rdd: rdd["RDD ID"])
    names = (json.loads(rdd["Scope"])["name"] if "Scope" in rdd else rdd["Name"] for rdd in rdds)
    words = dict.fromkeys(name.split()[0] for name in names)
    return ", ".join(word for word in words if not _PLUMBING.fullmatch(word)) or ", ".join(words)


def _sample(pipe: Connection, driver: int, jvm: int) -> None:
    """Samples until the parent asks for the result. A process of its own keeps this out of the driver's time."""
    totals = _Totals({driver: "Driver's Python", jvm: "JVM"})
    samples: list[Sample] = []
    pipe.send("ready")
    while not pipe.poll(_SAMPLE_S):
        if len(samples) % _SAMPLES_PER_SEARCH == 0:
            totals.search(jvm)
        samples.append((time.time(), totals.read()))
    pipe.send([*samples, (time.time(), totals.read())])


class _Totals:
    """The CPU seconds of some processes by part. A thread or process that has exited keeps its last reading."""

    def __init__(self, processes: Mapping[int, str]) -> None:
        self._roles = dict(processes)
        self._processes: dict[int, float] = {}
        self._threads: dict[tuple[int, str], tuple[str, float]] = {}

    def search(self, jvm: int) -> None:
        """Finds the JVM's Python processes."""
        for pid in (process.pid for process in descendants(jvm)):
            with suppress(OSError):
                command = Path(f"/proc/{pid}/cmdline").read_text()
                self._roles[pid] = WORKERS if daemon.__name__ in command else "Source's Python"

    def read(self) -> dict[str, float]:
        """Returns the totals. What a process has used beyond its known threads belongs to short-lived ones."""
        totals: dict[str, float] = defaultdict(float)
        for pid, role in self._roles.items():
            with suppress(OSError):
                if role != WORKERS:
                    self._read_threads(pid, role)
                self._processes[pid] = time.clock_gettime(~pid << 3 | 2)  # the id that clock_getcpuclockid returns
            totals[self._rest(pid)] += self._processes.get(pid, 0.0)
        for (pid, _), (part, seconds) in self._threads.items():
            totals[part] += seconds
            totals[self._rest(pid)] -= seconds
        return totals

    def _rest(self, pid: int) -> str:
        return WORKERS if self._roles[pid] == WORKERS else f"{self._roles[pid]}: short-lived threads"

    def _read_threads(self, pid: int, role: str) -> None:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError):
                folder = f"/proc/{pid}/task/{thread}"
                part, before_s = self._threads.get((pid, thread), ("", 0.0))
                seconds = int(_text(f"{folder}/schedstat").split()[0]) / 1e9
                if seconds != before_s and before_s < _SAMPLE_S:  # A new thread has its parent's name at first.
                    part = _part(role, _text(f"{folder}/comm"))
                self._threads[pid, thread] = part or f"{role}: short-lived threads", seconds


def _text(path: str) -> str:
    with open(path, "rb", buffering=0) as file:
        return file.read().decode(errors="replace")


def _part(role: str, thread: str) -> str:
    known = (part for start, part in _JVM_THREADS.items() if thread.startswith(start))
    return next(known, f"{role}: {re.sub(r'[-#\d\s]+', ' ', thread).strip()}")
