"""`totalorder bench export`: an export compared with a bare transactional copy, MirrorMaker 2 and a live Reader.

The copiers run one after another on the same backlog, which is already stamped. Each rate is measured at the target,
from a tenth of the backlog onwards, so it leaves out the start of the process.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import numpy as np
import psutil

from totalorder.bench.export import copiers
from totalorder.bench.harness.cluster import Cluster
from totalorder.bench.harness.latency import READY_TIMEOUT_S, delays_of, percentiles_ms
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.load import fill, publish_paced
from totalorder.bench.harness.outcome import Outcome, Request, Table, progress
from totalorder.bench.harness.topics import TOPICS, create_topics, records_in
from totalorder.bench.harness.usage import cpu_seconds
from totalorder.bench.harness.worker import Task
from totalorder.errors import Error
from totalorder.kafka.kafka_python import clients
from totalorder.local.processes import Processes
from totalorder.subscriber import Reader

RATE = 500
_DOMAIN = "export"
_TIMEOUT_S = 1_800.0
_SAMPLE_S = 0.1
_WARM_UP_S = 3
_KEYS = 10_000


def run(request: Request) -> Outcome:
    """Measures the backlog with each copier, then latency, and then a takeover."""
    events, seconds = request.size.pick(smoke=(20_000, 2), quick=(300_000, 10), full=(10_000_000, 60))
    data: dict[str, Any] = {}
    progress(f"Starting a broker and Spark, and ordering a backlog of {events:,} events")
    with Cluster(TOPICS) as cluster:
        keys = [f"key-{number}" for number in range(_KEYS)]
        fill(cluster.servers, TOPICS, keys * (events // _KEYS))
        with cluster.sequencing(cluster.settings(_DOMAIN, starting_offsets="earliest")), Processes() as processes:
            with Task(_read_backlog, cluster.servers, events) as reader:
                reader.receive("Reading the backlog", _TIMEOUT_S)
            data["backlog"] = _backlogs(cluster.servers, processes, events)
            progress(f"Measuring latency at {RATE} events/s, and a takeover")
            data |= _latencies(cluster, processes, seconds)
    data |= {"events": events, "rate": RATE, "seconds": seconds, "commit_interval_ms": copiers.COMMIT_MS}
    return Outcome(data=data, tables=tables(data))


def _read_backlog(servers: str, events: int) -> None:
    with Reader(TOPICS, domain=_DOMAIN, bootstrap_servers=servers, client="confluent", warn_unseen=False) as reader:
        while events > 0:
            events -= len(reader.poll_batch(10_000, 1.0))


def _backlogs(servers: str, processes: Processes, events: int) -> dict[str, dict[str, float]]:
    found = {}

    def measure(name: str, pid: int, targets: Sequence[str]) -> None:
        found[name] = _copy(servers, processes, psutil.Process(pid), targets, events)
        progress(f"{name}: " + ", ".join(f"{key} {value:,.1f}" for key, value in found[name].items()))

    mirrored = [f"source.{topic}" for topic in TOPICS]
    create_topics(servers, ["bare", "live", "stamped", *mirrored], 1, retention_ms="-1")
    with Task(copiers.bare_loop, servers, TOPICS, "bare") as worker:
        measure("bare loop", worker.pid, ["bare"])
    for name, to, flag in (("export", "live", "--live"), ("export --no-live", "stamped", "--no-live")):
        export = copiers.export(processes, to, servers, _DOMAIN, to, *TOPICS, "--start", "earliest", flag)
        measure(name, export.pid, [to])
        processes.crash(export)
    mirror = copiers.mirror_maker(processes, servers, TOPICS)
    measure("MirrorMaker 2", mirror.pid, mirrored)
    processes.crash(mirror)
    return found


def _copy(
    servers: str, processes: Processes, process: psutil.Process, targets: Sequence[str], events: int
) -> dict[str, float]:
    """Follows the targets' end offsets and the copier's usage."""
    samples = []
    with clients.admin(servers) as admin:

        def is_done() -> bool:
            if process.status() == psutil.STATUS_ZOMBIE:
                processes.check()  # It reports the end of the log, unless the copier is a `Task`.
                raise Error(f"The process that writes {targets[0]} has ended")
            copied = records_in(admin, targets)
            samples.append((time.monotonic(), copied, cpu_seconds(process), process.memory_info().rss / 1e6))
            return copied >= events

        wait_until(is_done, f"Copying to {targets[0]}", _TIMEOUT_S, every_s=_SAMPLE_S)
    rows = np.array(samples)
    rows = rows[max(0, int(np.argmax(rows[:, 1] >= events / 10)) - 1) :]
    seconds, copied, cpu_s, _ = rows[-1] - rows[0]
    return {
        "events_per_s": float(copied / seconds),
        "cpu_us_per_event": float(cpu_s / copied * 1e6),
        "first_half_mb": float(rows[: len(rows) // 2, 3].max()),
        "peak_mb": float(rows[:, 3].max()),
    }


def _latencies(cluster: Cluster, processes: Processes, seconds: int) -> dict[str, Any]:
    servers, exports = cluster.servers, {}
    for name, line in (("active", "exporting to"), ("standby", "is a standby")):
        exports[name] = copiers.export(processes, name, servers, _DOMAIN, "out", *TOPICS, "--standby", "--start", "now")
        processes.until_logged(exports[name], line, what="Starting an export", timeout_s=3 * READY_TIMEOUT_S)
    with ExitStack() as stack:
        receivers = {"live Reader": stack.enter_context(cluster.receiver("live", _DOMAIN))}
        for level in ("read_uncommitted", "read_committed"):
            receivers[level] = stack.enter_context(
                cluster.receiver("plain", topics=("out",), kafka={"isolation.level": level})
            )
        measured, total = RATE * (_WARM_UP_S + seconds), RATE * (_WARM_UP_S + seconds + 3)
        stack.enter_context(Task(publish_paced, servers, TOPICS, RATE, total / RATE))
        latency = {}
        for name, receiver in receivers.items():
            rows = receiver.all_of(measured, seconds + READY_TIMEOUT_S)[RATE * _WARM_UP_S : measured]
            p50, p99 = percentiles_ms(delays_of(rows))
            latency[name] = {"p50_ms": p50, "p99_ms": p99}
        processes.crash(exports["active"])
        rows = receivers["read_committed"].all_of(total, 2 * READY_TIMEOUT_S)
        if len(rows) != total:
            raise Error(f"The consumer received {len(rows)} of {total} events across the takeover")
    return {"latency": latency, "takeover_s": float(np.diff(rows[measured - 1 :, 1]).max())}


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the results."""
    bare = data["backlog"]["bare loop"]["events_per_s"]
    backlog = [
        (
            name,
            f"{one['events_per_s']:,.0f}",
            f"{one['events_per_s'] / bare:.2f}",
            f"{one['cpu_us_per_event']:.1f}",
            f"{one['first_half_mb']:.0f}",
            f"{one['peak_mb']:.0f}",
        )
        for name, one in data["backlog"].items()
    ]
    latency = [(name, f"{one['p50_ms']:.0f}", f"{one['p99_ms']:.0f}") for name, one in data["latency"].items()]
    return [
        Table(
            title=f"A backlog of {data['events']:,} events of 200 bytes",
            columns=("Copier", "Events/s", "Of the bare loop", "CPU µs per event", "MB in the first half", "Peak MB"),
            rows=backlog,
        ),
        Table(
            title=f"Latency at {data['rate']} events/s, with a commit every {data['commit_interval_ms']} ms",
            columns=("Consumer", "p50 ms", "p99 ms"),
            rows=latency,
        ),
        Table(title="A standby takes over after kill -9", columns=("Pause, s",), rows=[(f"{data['takeover_s']:.1f}",)]),
    ]
