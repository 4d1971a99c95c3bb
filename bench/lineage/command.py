"""`totalorder bench lineage`: the time that `lineage --until-caught-up` takes, and the driver's share of its CPU time.

One domain with one subscriber gets a small backlog and then a large one. Each is ordered, delivered and recorded.
The command has its default settings, and its time includes its start. So does that of the baseline, a plain Spark copy
of the same events into Delta. The driver's CPU time for each further event limits the job on any cluster.
At full size, each figure is the median of three trials on the same backlog.
"""

import shutil
from pathlib import Path
from statistics import median
from typing import Any

from deltalake import DeltaTable

from totalorder import Subscriber
from totalorder.bench.harness.deployment import DOMAIN, Deployment, deployed
from totalorder.bench.harness.outcome import Outcome, Request, Table, cell, progress
from totalorder.bench.lineage.usage import CommandUsage
from totalorder.errors import Error

_PARTITIONS = 8
_COPY = "totalorder.bench.lineage.copy"
_SUBSCRIBER = "audited"
_TIMEOUT_S = 600.0
_RATE = 200_000
_BATCH_EVENTS = 10_000
_COLUMNS = {
    "seconds": "lineage s",
    "driver_cpu_s": "driver CPU s",
    "executors_cpu_s": "executors CPU s",
    "driver_mb": "driver MB",
}
"""The heading of each figure of a `CommandUsage`."""


def run(request: Request) -> Outcome:
    """Measures both backlogs. Raises Error unless the tables then have each event and its delivery."""
    large = request.size.pick(smoke=2_000, quick=2_000_000, full=2_000_000)
    sizes = (large // 10, large)
    backlogs: list[dict[str, Any]] = []
    progress("Starting a broker and the job")
    with deployed(_PARTITIONS) as deployment:
        subscribe(deployment)
        root = deployment.processes.folder / "tables"
        root.mkdir()
        for events in sizes:
            progress(f"Ordering and recording a backlog of {events:,} events")
            order(deployment, events)
            before = shutil.copytree(root, root.with_name(f"before-{events}"))
            trials = [_trial(deployment, root, before) for _ in range(request.size.pick(smoke=1, quick=1, full=3))]
            medians = {name: median(trial[name] for trial in trials) for name in trials[0]}
            backlogs.append({"events": events, "trials": trials} | medians)
        _check_rows(root, sum(sizes))

    columns = _COLUMNS | {"copy_s": "plain copy s", "ratio": "rate : the copy's"}
    rows = [[cell(one["events"], 0), *(cell(one[name], 2) for name in columns)] for one in backlogs]
    table = Table(title="Backlogs, in order", columns=("events", *columns.values()), rows=rows)
    return Outcome(data={"backlogs": backlogs}, tables=[table])


def _trial(deployment: Deployment, root: Path, before: Path) -> dict[str, float]:
    """Resets the tables to `before`, and times the job and then the baseline."""
    shutil.rmtree(root)
    shutil.copytree(before, root)

    flags = ("--domain", DOMAIN, "--bootstrap-servers", deployment.servers, "--tables", str(root))
    usage = CommandUsage("totalorder.cli", "lineage", *flags, "--until-caught-up")
    plain = CommandUsage(_COPY, deployment.servers, ",".join(deployment.topics), str(root / "copy"))
    compared = {"copy_s": plain.seconds, "ratio": plain.seconds / usage.seconds}
    return {name: getattr(usage, name) for name in _COLUMNS} | compared


def subscribe(deployment: Deployment) -> None:
    """Starts the domain with one subscriber, and stops the sequencer again."""
    job = deployment.start_job()
    deployment.subscribe(_SUBSCRIBER)
    deployment.stop(job)


def order(deployment: Deployment, events: int) -> None:
    """Publishes events while the sequencer is stopped, and then runs it until the subscriber has acknowledged them."""
    deployment.publish(events, _RATE)
    job = deployment.start_job()

    where: dict[str, Any] = {"domain": DOMAIN, "bootstrap_servers": deployment.servers}
    with Subscriber(deployment.topics, id=_SUBSCRIBER, start_timeout_s=_TIMEOUT_S, **where) as subscriber:
        left = events
        while left > 0:
            if not (batch := subscriber.poll_batch(_BATCH_EVENTS, _TIMEOUT_S)):
                raise Error(f"Delivery has stalled with {left:,} events left")
            left -= len(batch)
            subscriber.ack(batch)
    deployment.stop(job)


def _check_rows(root: Path, events: int) -> None:
    for name in ("events", "deliveries", "copy"):
        rows = DeltaTable(root / name).to_pyarrow_dataset().count_rows()
        if rows != events:
            raise Error(f"The table {name} has {rows:,} rows for {events:,} events")
