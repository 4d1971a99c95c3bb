"""`totalorder bench lineage`: the lineage job and the audits, compared with ordering the same backlog and copying it.

One domain with one subscriber gets three backlogs: a small one, a large one and another small one. Each is ordered,
delivered, recorded and audited incrementally. Spark runs with two executor processes, so that the driver's CPU time can
be told from theirs. The audits run as commands, so their times include starting Python.
"""

import json
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import asdict, dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import psutil

from totalorder.bench.live.cluster import Cluster
from totalorder.bench.live.load import READY_TIMEOUT_S, Worker, fill
from totalorder.bench.outcome import Outcome, Request, Size, Table
from totalorder.errors import Error
from totalorder.sinks.runner import SPARK, Lineage
from totalorder.sinks.session import delta_conf
from totalorder.sinks.settings import LineageSettings
from totalorder.streaming.driver.topic_admin import TopicAdmin

TOPICS = ("a", "b", "c", "d")
CORES = 100
_DOMAIN = "lineage"
_MASTER = "local-cluster[2,1,2048]"
_LOCAL = {"spark.driver.host": "127.0.0.1", "spark.driver.bindAddress": "127.0.0.1"}
_TIMEOUT_S = 3_600.0
_BATCH_EVENTS = 10_000


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The events in a small backlog and in the large one."""

    small: int
    large: int

    @classmethod
    def of(cls, size: Size) -> "Plan":
        return size.pick(
            smoke=cls(small=200, large=2_000),
            quick=cls(small=100_000, large=1_000_000),
            full=cls(small=200_000, large=2_000_000),
        )


@dataclass(frozen=True, kw_only=True)
class Backlog:
    """The measurements of one backlog. Times are in seconds.

    Attributes:
        order_s: From the start of the sequencer's query until the subscriber has received every event.
        lineage_s: The lineage job, in a running Spark session.
        driver_cpu_s: The CPU time of the driver's JVM and Python process during the lineage job.
        executors_cpu_s: The same for the executors and their Python workers.
        driver_mb: The peak resident size of the driver's Python process during the lineage job.
        incremental_s: `totalorder audit --incremental`.
    """

    events: int
    order_s: float
    lineage_s: float
    driver_cpu_s: float
    executors_cpu_s: float
    driver_mb: float
    incremental_s: float


def run(request: Request) -> Outcome:
    """Measures the three backlogs, and copies and fully audits the domain after the large one."""
    plan, backlogs = Plan.of(request.size), []
    request.say(f"Starting a broker and Spark with two executors ({_MASTER})")
    with Cluster(TOPICS, master=_MASTER, spark=delta_conf() | SPARK | _LOCAL) as cluster:
        with _sequencing(cluster), Worker(receive, cluster.servers, 0) as subscriber:
            subscriber.hear("subscribe", 3 * READY_TIMEOUT_S)
        for number, events in enumerate((plan.small, plan.large, plan.small)):
            request.say(f"Ordering, recording and auditing a backlog of {events:,} events")
            begins = _ends(cluster)
            backlogs.append(_backlog(cluster, events))
            request.say(", ".join(f"{name} {value:,.1f}" for name, value in asdict(backlogs[-1]).items()))
            if number == 1:
                request.say("Copying that backlog into Delta, and auditing all tables")
                copy_s, audit_s = _copy(cluster, begins), _audit(cluster)
    data = summary(backlogs, copy_s=copy_s, audit_s=audit_s)
    return Outcome(data=data, tables=tables(data))


def receive(pipe: Connection, servers: str, expected: int) -> None:
    """Subscribes, receives and acknowledges `expected` events, and writes their receipts."""
    from totalorder.subscriber import Subscriber

    settings: dict[str, Any] = {"id": "r", "domain": _DOMAIN, "bootstrap_servers": servers, "client": "confluent"}
    with Subscriber(TOPICS, start_timeout_s=3 * READY_TIMEOUT_S, **settings) as subscriber:
        while expected > 0:
            if batch := subscriber.poll_batch(_BATCH_EVENTS, 1.0):
                expected -= len(batch)
                subscriber.ack(batch)
    pipe.send("done")


def _sequencing(cluster: Cluster) -> AbstractContextManager[object]:
    return cluster.sequencing(cluster.settings(_DOMAIN, spark={}))  # A query cannot set Delta's static settings.


def _backlog(cluster: Cluster, events: int) -> Backlog:
    fill(cluster.servers, TOPICS, [None] * events)
    began = time.monotonic()
    with _sequencing(cluster), Worker(receive, cluster.servers, events) as subscriber:
        subscriber.hear("receive the backlog", _TIMEOUT_S)
        order_s = time.monotonic() - began
    settings = LineageSettings(tables=str(cluster.folder / "tables"), domain=_DOMAIN, bootstrap_servers=cluster.servers)
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")  # resets the peak resident size
    before, began = _cpu_s(cluster), time.monotonic()
    with Lineage(settings, until_caught_up=True, spark=cluster.spark.newSession()) as lineage:
        lineage.wait()
    lineage_s, after = time.monotonic() - began, _cpu_s(cluster)
    if (lineage.written.events, lineage.written.deliveries) != (events, events):
        raise Error(f"The lineage job wrote {vars(lineage.written)} for a backlog of {events} events")
    status = Path("/proc/self/status").read_text(encoding="utf-8").splitlines()
    return Backlog(
        events=events,
        order_s=order_s,
        lineage_s=lineage_s,
        driver_cpu_s=after[0] - before[0],
        executors_cpu_s=after[1] - before[1],
        driver_mb=next(int(line.split()[1]) for line in status if line.startswith("VmHWM:")) / 1_024,
        incremental_s=_audit(cluster, "--incremental"),
    )


def _cpu_s(cluster: Cluster) -> tuple[float, float]:
    """Returns the CPU time so far of the driver and of the executors, which are the descendants of its JVM."""
    jvm: Any = cluster.spark.sparkContext._jvm
    java, executors_s = psutil.Process(int(jvm.java.lang.ProcessHandle.current().pid())), 0.0
    for process in java.children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            executors_s += sum(process.cpu_times()[:4])
    return time.process_time() + sum(java.cpu_times()[:2]), executors_s


def _copied(cluster: Cluster) -> tuple[Sequence[str], Sequence[str]]:
    own = cluster.settings(_DOMAIN).own_topics
    return TOPICS, (own.cuts, own.stamps, own.grants, own.receipts)


def _ends(cluster: Cluster) -> dict[str, Mapping[int, int]]:
    with closing(TopicAdmin(cluster.settings(_DOMAIN))) as admin:
        facts = admin.facts([topic for topics in _copied(cluster) for topic in topics])
    return {topic: dict(found.latest) for topic, found in facts.items()}


def _copy(cluster: Cluster, begins: Mapping[str, Mapping[int, int]]) -> float:
    """Copies the event topics and the internal topics from these offsets, with a query each. Returns the time."""
    spark, began = cluster.spark.newSession(), time.monotonic()
    for number, topics in enumerate(_copied(cluster)):
        options = {
            "kafka.bootstrap.servers": cluster.servers,
            "subscribe": ",".join(topics),
            "startingOffsets": json.dumps({topic: begins[topic] for topic in topics}),
        }
        records = spark.read.format("kafka").options(**options).load()
        records.write.format("delta").save(str(cluster.folder / f"copy-{number}"))
    return time.monotonic() - began


def _audit(cluster: Cluster, *flags: str) -> float:
    command = [sys.executable, "-m", "totalorder.cli", "audit", "--tables", str(cluster.folder / "tables"), *flags]
    began = time.monotonic()
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Error(f"The audits did not pass: {done.stderr.strip() or done.stdout}")
    return time.monotonic() - began


def summary(backlogs: Sequence[Backlog], *, copy_s: float, audit_s: float) -> dict[str, Any]:
    """Returns the measurements and their ratios. The model assumes that only the executors' time divides by cores."""
    early, large, late = backlogs
    return {
        "backlogs": [asdict(one) for one in backlogs],
        "copy_s": copy_s,
        "audit_s": audit_s,
        "throughput_to_copy": copy_s / large.lineage_s,
        "lineage_to_order": large.lineage_s / large.order_s,
        "driver_share": large.driver_cpu_s / (large.driver_cpu_s + large.executors_cpu_s),
        "memory_large_to_small": large.driver_mb / early.driver_mb,
        "incremental_late_to_early": late.incremental_s / early.incremental_s,
        "audit_to_order": audit_s / sum(one.order_s for one in backlogs[:2]),
        "model_events_per_s": large.events / (large.driver_cpu_s + large.executors_cpu_s / CORES),
    }


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the summary."""
    columns = ("events", "order s", "lineage s", "driver CPU s", "executors CPU s", "driver MB", "incremental audit s")
    rows = [[f"{one['events']:,}", *(f"{value:,.1f}" for value in list(one.values())[1:])] for one in data["backlogs"]]
    ratios = [
        ("Lineage throughput : copying the same topics into Delta", f"{data['throughput_to_copy']:.2f}"),
        ("Time of lineage : time to order and deliver", f"{data['lineage_to_order']:.2f}"),
        ("The driver's share of the job's CPU time", f"{data['driver_share']:.0%}"),
        ("The driver's Python memory, large backlog : small one", f"{data['memory_large_to_small']:.2f}"),
        ("Incremental audit after the large backlog : before it", f"{data['incremental_late_to_early']:.2f}"),
        ("Time of a full audit : time to order and deliver", f"{data['audit_to_order']:.2f}"),
        (f"Events per second on {CORES} cores (a model)", f"{data['model_events_per_s']:,.0f}"),
    ]
    return [
        Table(title="Backlogs, in order", columns=columns, rows=rows),
        Table(title="Ratios, for the large backlog", columns=("figure", "value"), rows=ratios),
    ]
