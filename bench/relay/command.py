"""`totalorder bench relay`: the fan-out and failover of relays, on loopback without TLS or compression.

Fan-out: a relay sends a batch of 200-byte events to 1,000 WebSocket clients every 100 ms. CPU time is the relay's,
including the kernel's. Latency runs from the moment a batch is due, so it includes the clients' time for 1,000 frames.
Memory excludes socket buffers.

Failover: Python clients read 10 events/s. They resume from a second relay's memory, or 50 relays form one tree with a
client at each. The time runs from SIGKILL or SIGSTOP until the last surviving client has the next event.
"""

import os
import signal
from statistics import median
from typing import Any

import uvloop

from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, cell, progress
from totalorder.bench.relay import failover, fanout
from totalorder.bench.relay.fanout import Trial
from totalorder.bench.relay.processes import allow_many_files

_Part = tuple[dict[str, Any], list[Table]]
_USUAL_BATCH = 10


def run(request: Request) -> Outcome:
    """Measure everything. A client that misses an event, or receives one twice, ends the run with an error."""
    allow_many_files()
    clients = request.size.pick(smoke=20, quick=1_000, full=1_000)
    data: dict[str, Any] = {"clients": clients, "cpus": len(os.sched_getaffinity(0)), "load": os.getloadavg()[0]}
    tables = []
    for part in (measure_fanout, measure_failover):
        values, shown = part(request, clients)
        data |= values
        tables += shown
    return Outcome(data=data, tables=tables)


def measure_fanout(request: Request, clients: int) -> _Part:
    """Measure each size of batch, and take the median of each figure."""
    size = request.size
    trials: dict[int, list[Trial]] = {}
    for events in size.pick(smoke=(_USUAL_BATCH,), quick=(_USUAL_BATCH,), full=(1, _USUAL_BATCH, 100)):
        batches = size.pick(smoke=2, quick=20, full=50 if events <= _USUAL_BATCH else 10)
        for _ in range(size.pick(smoke=1, quick=1, full=3) if events == _USUAL_BATCH else 1):
            progress(f"Fan-out in batches of {events}")
            trial = fanout.measure(audience_size=clients, events_per_batch=events, batches=batches)
            trials.setdefault(events, []).append(uvloop.run(trial))

    table = Table(
        title=f"Fan-out to {clients:,} clients",
        columns=("batch", "deliveries per CPU-second", "frames per batch", "KiB per idle client", "p50 ms", "p99 ms"),
        rows=[
            (str(events), *(cell(median(values), 1) for values in zip(*each, strict=True)))
            for events, each in trials.items()
        ],
    )
    rows = [{"events_per_batch": events, **trial._asdict()} for events, each in trials.items() for trial in each]
    return {"fanout": rows}, [table]


def measure_failover(request: Request, clients: int) -> _Part:
    """Kill a relay that has all clients, and then kill and stall relays in a tree."""
    size = request.size
    relays, rounds = size.pick(smoke=3, quick=50, full=50), size.pick(smoke=1, quick=1, full=3)
    faults = [(role, number) for number in (signal.SIGKILL, signal.SIGSTOP) for role in ("forwarder", "root")]
    resumes, repairs = [], []
    for _ in range(rounds):
        progress(f"Killing the relay of {clients:,} clients")
        resumes.append(uvloop.run(failover.resume(clients)))
        progress(f"Repairing a tree of {relays} relays")
        repairs += uvloop.run(failover.repair(relays, faults[1:2] if size is Size.SMOKE else faults))
    rows = [("relay with clients is killed", f"{clients:,} clients", *_spread([each.seconds for each in resumes]))]
    for fault in dict.fromkeys(each.fault for each in repairs):
        children = sorted(each.children for each in repairs if each.fault == fault)
        seconds = [each.seconds for each in repairs if each.fault == fault]
        rows.append((fault, f"{median(children):.0f} of {relays} relays", *_spread(seconds)))
    table = Table(
        title="Seconds until the last client has caught up",
        columns=("fault", "cut off", "trials", "median", "worst"),
        rows=rows,
    )
    data = {"resume": [x._asdict() for x in resumes], "relays": relays, "repair": [x._asdict() for x in repairs]}
    return data, [table]


def _spread(seconds: list[float]) -> tuple[str, str, str]:
    return str(len(seconds)), f"{median(seconds):.2f}", f"{max(seconds):.2f}"
