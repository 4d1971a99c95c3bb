"""Starts the system, publishes a steady load and samples every process."""

import json
import shutil
import time
import urllib.request
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from totalorder.bench.harness.topics import create_topics
from totalorder.bench.soak.usage import live_heap_mb, size_of, usage_of
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import HOST, LocalBroker, free_port
from totalorder.local.processes import Process, Processes
from totalorder.sequencer.wire.names import DomainTopics

DOMAIN = "soak"
TOPICS = ("orders", "payments", "refunds", "stock")
_PARTITIONS = 2
_VALUE = bytes(200)
_WAIT, _WAIT_MS = "fetch.max.wait.ms", "500"
"""Fewer empty fetches, which would otherwise use most of the CPU at a low rate."""
_START_S = 900.0
_HEAP_SAMPLES = 20
_REPORTED = ("median_s", "p99_s", "allocated_mb", "objects")
"""The quantities that a reader measures itself."""


@dataclass(frozen=True, kw_only=True)
class SoakPlan:
    """The duration and the load of a run."""

    minutes: float
    rate: float
    trigger_ms: int
    look_ms: float
    lineage_interval_s: float

    @property
    def sample_s(self) -> float:
        """The interval between samples."""
        return min(30.0, max(2.0, self.minutes / 2))


class Soak:
    """One run. It writes `samples.jsonl`, the last metrics and the logs to `out`."""

    def __init__(self, load: SoakPlan, out: Path, on_progress: Callable[[str], None]) -> None:
        self._load, self._out, self._on_progress = load, out, on_progress
        self._ports: dict[str, int] = {}
        self._readers: dict[Process, tuple[str, ...]] = {}
        self._published: Counter[str] = Counter()

    def run(self) -> int:
        """Returns the number of events. Raises Error if a process fails or an event is not delivered."""
        self._out.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            self._broker = stack.enter_context(LocalBroker(start_timeout_s=_START_S))
            self._processes = stack.enter_context(Processes("totalorder.bench.soak.worker"))
            stack.callback(self._keep_logs)
            self._start()
            with clients.producer(self._broker.bootstrap_servers) as producer:
                self._publish_and_sample(producer)
            self._processes.until(self._is_delivered, what="Delivering the last events", timeout_s=_START_S)
        return self._published.total()

    def _keep_logs(self) -> None:
        for log in self._processes.folder.glob("*.log"):
            shutil.copy(log, self._out)

    def _start(self) -> None:
        load, folder, servers = self._load, self._processes.folder, self._broker.bootstrap_servers
        create_topics(servers, TOPICS, _PARTITIONS)
        self._on_progress("Starting the sequencer …")
        pace = [
            f"--trigger-ms={load.trigger_ms}",
            f"--sample-interval-ms={load.look_ms}",
            f"--sample-warn-ms={load.look_ms + 250}",
        ]
        self._command(
            "sequencer", "sequence", f"--topics={','.join(TOPICS)}", f"--checkpoint-dir={folder}/state", *pace
        )
        self._await_ready()
        self._on_progress("Starting the lineage job, a relay and the subscribers …")
        relay = f"{HOST}:{free_port()}"
        self._command("lineage", "lineage", f"--tables={folder}/tables", f"--interval-s={load.lineage_interval_s}")
        self._command(
            "relay", "relay", f"--listen={relay}", "--history-mb=1", "--client=confluent", f"--kafka={_WAIT}={_WAIT_MS}"
        )
        self._command("status", "status", f"--interval-s={load.sample_s}")
        self._await_ready()
        common = {"domain": DOMAIN, "bootstrap_servers": servers, "kafka": {_WAIT: _WAIT_MS}}
        billing = {"topics": TOPICS, "id": "billing", "standby": True, **common}
        self._reader("subscriber", "subscriber", TOPICS, arguments=billing, reopen_s=0)
        audit = {"topics": TOPICS[:2], "id": "audit", **common}
        self._reader("reopened subscriber", "subscriber", TOPICS[:2], arguments=audit, reopen_s=60)
        self._reader("relay client", "relay-client", TOPICS, topics=TOPICS, relay=f"ws://{relay}")
        self._processes.until_reported(self._readers, "ready", what="Subscribing", timeout_s=_START_S)
        self._processes.start("standby", "subscriber", arguments=billing, reopen_s=0, window_s=load.sample_s)

    def _command(self, name: str, *arguments: str) -> None:
        self._ports[name] = free_port()
        common = ["-d", DOMAIN, "-b", self._broker.bootstrap_servers, f"--metrics-port={self._ports[name]}"]
        self._processes.start_command(name, *arguments, *common)

    def _reader(self, name: str, role: str, topics: tuple[str, ...], /, **spec: object) -> None:
        self._readers[self._processes.start(name, role, window_s=self._load.sample_s, **spec)] = topics

    def _get(self, name: str, path: str) -> bytes | None:
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"http://{HOST}:{self._ports[name]}{path}", timeout=10
            ) as response:
                return bytes(response.read())
        except OSError:
            return None

    def _await_ready(self) -> None:
        for name in self._ports:
            self._processes.until(
                lambda name=name: self._get(name, "/readyz") is not None,  # type: ignore[misc]
                what=f"Starting the {name} process",
                timeout_s=_START_S,
            )

    def _publish_and_sample(self, producer: Any) -> None:
        load, started = self._load, time.monotonic()
        self._on_progress(f"Running for {load.minutes:g} minutes. The samples are in {self._out}/samples.jsonl.")
        sample_at = heap_at = 0.0
        with (self._out / "samples.jsonl").open("w", buffering=1) as file:
            while (elapsed_s := time.monotonic() - started) < 60 * load.minutes:
                for number in range(self._published.total(), int(elapsed_s * load.rate)):
                    topic = TOPICS[number % len(TOPICS)]
                    producer.send(topic, value=_VALUE, partition=number // len(TOPICS) % _PARTITIONS)
                    self._published[topic] += 1
                if elapsed_s >= sample_at:
                    self._processes.check()
                    sample = self._sample(with_heap=elapsed_s >= heap_at)
                    line = {"minute": round(elapsed_s / 60, 2), "published": self._published.total(), "of": sample}
                    file.write(json.dumps(line) + "\n")
                    sample_at += load.sample_s
                    heap_at += max(60.0, 60 * load.minutes / _HEAP_SAMPLES) * (elapsed_s >= heap_at)
                time.sleep(0.25)
        producer.flush()

    def _sample(self, *, with_heap: bool) -> dict[str, dict[str, float]]:
        folder, sample = self._processes.folder, {}
        for process in self._processes.running:
            reported = {name: round(process.status[name], 3) for name in _REPORTED if name in process.status}
            sample[process.name] = usage_of(process.pid) | reported
            if with_heap and (heap_mb := live_heap_mb(process.pid)) is not None:
                sample[process.name]["heap_mb"] = heap_mb
        for name in self._ports:
            (self._out / f"{name}.prom").write_bytes(self._get(name, "/metrics") or b"")
        sample["checkpoint"] = size_of(folder / "state")
        sample["temporary files"] = size_of(folder, r"^(?!state/|tables/|[^/]*\.log$)")
        sample["history in tables"] = size_of(folder / "tables")
        for topic in sorted(DomainTopics(domain=DOMAIN).own()):
            sample[f"history in {topic}"] = size_of(self._broker.data_dir, rf"(^|/){topic}-\d+/\d+\.log$")
        return sample

    def _is_delivered(self) -> bool:
        expected = {reader: sum(self._published[topic] for topic in topics) for reader, topics in self._readers.items()}
        return all(reader.status.get("delivered") == count for reader, count in expected.items())
