"""Runs the lineage job beside a live service at a low, steady rate, and measures its cores, freshness and files.

An event's age is the time from its publication to the commit that makes its row visible.
"""

import json
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from deltalake import DeltaTable

from totalorder import Subscriber
from totalorder.bench.harness.deployment import DOMAIN, Deployment, deployed
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.outcome import Table, progress
from totalorder.bench.harness.usage import CpuMeter, descendants, peak_mb
from totalorder.bench.lineage import backlog
from totalorder.errors import Error
from totalorder.sinks.runner import READY
from totalorder.sinks.schema import TABLES

RATE = 50
_POLL_S = 1.0


def measure(config: Path | None, seconds: int) -> dict[str, Any]:
    """Measures the job with the settings of a file, or with its defaults. Its start is not counted."""
    events = RATE * seconds
    progress("Starting a broker and the jobs")
    with deployed(backlog.PARTITIONS) as deployment:
        root = deployment.processes.folder / "tables"
        deployment.start_job("--trigger-ms", "auto")
        deployment.subscribe(backlog.SUBSCRIBER)
        job = deployment.start("lineage", READY, "--tables", str(root), *(("--config", str(config)) if config else ()))

        progress(f"Publishing {RATE} events/s for {seconds:,} s")
        pids = [job.pid, *(child.pid for child in descendants(job.pid))]
        meter = CpuMeter(pids)
        with JavaProducer(deployment.servers) as producer:
            producer.start(deployment.topics, deployment.each, RATE, events)
            _serve(deployment, events, seconds)
            cores, other_cores = meter.cores()

        check = deployment.processes.check
        wait_until(lambda: _rows(root) >= events, "Recording", backlog.TIMEOUT_S, check=check, every_s=_POLL_S)
        memory_mb = sum(map(peak_mb, pids))
        deployment.stop(job)
        backlog.check_rows(root, events)
        costs = {"seconds": seconds, "cores": cores, "other_cores": other_cores, "memory_mb": memory_mb}
        return costs | {"age_s": {name: _ages(root, name) for name in ("events", "deliveries")}} | _files(root)


def _serve(deployment: Deployment, events: int, seconds: int) -> None:
    where: dict[str, Any] = {"domain": DOMAIN, "bootstrap_servers": deployment.servers}
    deadline = time.monotonic() + seconds + backlog.TIMEOUT_S
    with Subscriber(deployment.topics, id=backlog.SUBSCRIBER, live=True, **where) as subscriber:
        while events or subscriber.metrics().unconfirmed:
            deployment.processes.check()
            if time.monotonic() > deadline:
                raise Error(f"Delivery has stalled with {events:,} events left")
            if (event := subscriber.poll(_POLL_S)) is not None:
                subscriber.ack(event)
                events -= 1


def _rows(root: Path) -> int:
    return min(int(DeltaTable(root / name).to_pyarrow_dataset().count_rows()) for name in ("events", "deliveries"))


def _appends(table: Path) -> Iterator[tuple[int, float]]:
    """Yields the highest position and the time of each commit that adds rows."""
    for commit in sorted(table.glob(f"_delta_log/{'[0-9]' * 20}.json")):
        actions = map(json.loads, commit.read_text(encoding="utf-8").splitlines())
        added = [action["add"] for action in actions if action.get("add", {}).get("dataChange")]
        if added:
            yield max(json.loads(file["stats"])["maxValues"]["g"] for file in added), commit.stat().st_mtime


def _ages(root: Path, name: str) -> dict[str, float]:
    events = DeltaTable(root / "events").to_pyarrow_table(columns=["g", "event_time"])
    published_s = events.column("event_time").cast(pa.int64()).to_numpy() / 1e6
    last_g, committed_s = map(np.array, zip(*_appends(root / name), strict=True))
    ages = committed_s[np.searchsorted(np.maximum.accumulate(last_g), events.column("g").to_numpy())] - published_s
    return {"p50": float(np.median(ages)), "p99": float(np.percentile(ages, 99)), "max": float(ages.max())}


def _files(root: Path) -> dict[str, Any]:
    on_disk = [path for path in root.rglob("*") if path.is_file()]
    return {
        "batches": len(list(_appends(root / "events"))),
        "files": len(on_disk),
        "disk_mb": sum(path.stat().st_size for path in on_disk) / 1e6,
        "data_files": {name: len(DeltaTable(root / name).file_uris()) for name in TABLES},
    }


def table(data: Mapping[str, Any]) -> Table:
    """Formats the figures."""
    rows = [
        ("Cores of the lineage job", f"{data['cores']:.3f}"),
        ("Cores of everything else", f"{data['other_cores']:.2f}"),
        ("Peak memory, MB", f"{data['memory_mb']:,.0f}"),
        *(
            (f"Age of a new row of {name}, s: p50, p99, max", ", ".join(f"{age:.0f}" for age in ages.values()))
            for name, ages in data["age_s"].items()
        ),
        ("Micro-batches with events", f"{data['batches']:,}"),
        ("Files on disk", f"{data['files']:,}"),
        ("Their size, MB", f"{data['disk_mb']:,.1f}"),
        ("Data files that a query of all tables reads", f"{sum(data['data_files'].values()):,}"),
    ]
    return Table(title=f"{RATE} events/s for {data['seconds']:,} s", columns=("figure", "value"), rows=rows)
