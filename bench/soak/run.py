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

from confluent_kafka import Producer

from totalorder.bench.harness.topics import create_topics
from totalorder.bench.soak.usage import live_heap_mb, size_of, usage_of
from totalorder.errors import Error
from totalorder.local.broker import HOST, LocalBroker, free_port
from totalorder.local.processes import Process, Processes
from totalorder.sequencer.wire.names import DomainTopics

DOMAIN = "soak"
TOPICS = ("orders", "payments", "refunds", "stock")
_PARTITIONS = 2
_VALUE_BYTES = 200
_SHORTEST_PAUSE_S = 0.005
"""Up to 200 events a second are published one by one, because bursts would make every reader look cheaper."""
_START_S = 900.0
_HEAP_SAMPLES = 20
_REPORTED = ("median_s", "p99_s", "allocated_mb", "objects")
"""The quantities that a reader measures itself."""


@dataclass(frozen=True, kw_only=True)
class SoakPlan:
    """The duration and the load of a run."""

    minutes: float
    rate: float
    trigger_ms: str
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
            # Without idempotence, a retry after a slow response would add a record that is not counted.
            producer = Producer({"bootstrap.servers": self._broker.bootstrap_servers, "enable.idempotence": True})
            self._publish_and_sample(producer)
            producer.close()
            self._processes.until(self._is_delivered, what="Delivering the last events", timeout_s=_START_S)
            self._check_order()
        return self._published.total()

    def _check_order(self) -> None:
        """Compares the order of the live readers with that of the relay's client, which reads by stamps."""
        for topics in (TOPICS, TOPICS[:2]):
            digests = {
                reader.name: reader.status["digests"][len(topics) - 1]
                for reader, own in self._readers.items()
                if len(own) >= len(topics)
            }
            if len(set(digests.values())) > 1:
                raise Error(f"The readers of {', '.join(topics)} received different orders: {digests}")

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
        self._on_progress("Starting the lineage job, a sampler, a relay and the subscribers …")
        relay = f"{HOST}:{free_port()}"
        lineage = (f"--tables={folder}/tables", "--keys", f"--interval-s={load.lineage_interval_s}")
        self._command("lineage", "lineage", *lineage)
        self._command("standby sampler", "sample")
        self._command("relay", "relay", f"--listen={relay}", "--history-mb=1")
        self._command("status", "status", f"--interval-s={load.sample_s}")
        self._await_ready()
        common = {"domain": DOMAIN, "bootstrap_servers": servers, "live": True, "initial": "earliest"}
        billing = {"id": "billing", "standby": True, **common}
        self._reader("service", "service", TOPICS, arguments=billing)
        audit = {"id": "audit", **common}
        self._reader("reopened subscriber", "reopened", TOPICS[:2], arguments=audit)
        self._reader("relay client", "relay-client", TOPICS, relay=f"ws://{relay}")
        self._processes.until_reported(self._readers, "ready", what="Subscribing", timeout_s=_START_S)
        self._processes.start("standby service", "service", topics=TOPICS, arguments=billing, window_s=load.sample_s)

    def _command(self, name: str, *arguments: str) -> None:
        self._ports[name] = free_port()
        common = ["-d", DOMAIN, "-b", self._broker.bootstrap_servers, f"--metrics-port={self._ports[name]}"]
        self._processes.start_command(name, *arguments, *common)

    def _reader(self, name: str, role: str, topics: tuple[str, ...], /, **spec: object) -> None:
        reader = self._processes.start(name, role, topics=topics, window_s=self._load.sample_s, **spec)
        self._readers[reader] = topics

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

    def _publish_and_sample(self, producer: Producer) -> None:
        load, started = self._load, time.monotonic()
        self._on_progress(f"Running for {load.minutes:g} minutes. The samples are in {self._out}/samples.jsonl.")
        sample_at = heap_at = 0.0
        with (self._out / "samples.jsonl").open("w", buffering=1) as file:
            while (elapsed_s := time.monotonic() - started) < 60 * load.minutes:
                for number in range(self._published.total(), int(elapsed_s * load.rate)):
                    self._publish(producer, number)
                if elapsed_s >= sample_at:
                    self._processes.check()
                    sample = self._sample(with_heap=elapsed_s >= heap_at)
                    line = {"minute": round(elapsed_s / 60, 2), "published": self._published.total(), "of": sample}
                    file.write(json.dumps(line) + "\n")
                    sample_at += load.sample_s
                    heap_at += max(60.0, 60 * load.minutes / _HEAP_SAMPLES) * (elapsed_s >= heap_at)
                producer.poll(0)
                time.sleep(_SHORTEST_PAUSE_S)
        producer.flush(_START_S)

    def _publish(self, producer: Producer, number: int) -> None:
        topic, partition = TOPICS[number % len(TOPICS)], number // len(TOPICS) % _PARTITIONS
        producer.produce(topic, key=str(number), value=bytes(_VALUE_BYTES), partition=partition)
        self._published[topic] += 1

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
