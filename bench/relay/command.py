"""`totalorder bench relay`: runs the measurements and presents them."""

import os
import signal
from statistics import median
from typing import Any

import uvloop

from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, progress
from totalorder.bench.relay import failover, fanout, latency
from totalorder.bench.relay.fanout import Server, Trial
from totalorder.bench.relay.feed import TOPIC
from totalorder.bench.relay.processes import allow_many_files

_Part = tuple[dict[str, Any], list[Table]]
_USUAL_BATCH = 10
_LIVE_CLIENTS = 20
"""A live client gets a frame for each slice, so a thousand would measure the CPU of the clients' process."""


def run(request: Request) -> Outcome:
    """Measure everything. A client that misses an event, or receives one twice, ends the run with an error."""
    allow_many_files()
    clients = request.size.pick(smoke=20, quick=1_000, full=1_000)
    data: dict[str, Any] = {"clients": clients, "cpus": len(os.sched_getaffinity(0)), "load": os.getloadavg()[0]}
    tables = []
    for part in (measure_fanout, measure_failover, measure_latency):
        if part is not measure_latency or request.size is not Size.SMOKE:
            values, shown = part(request, clients)
            data |= values
            tables += shown
    return Outcome(data=data, tables=tables)


def measure_fanout(request: Request, clients: int) -> _Part:
    """Run all servers in turn, several times, and take the median of each figure."""
    size = request.size
    batch_sizes = size.pick(smoke=(_USUAL_BATCH,), quick=(_USUAL_BATCH,), full=(1, _USUAL_BATCH, 100))
    trials: dict[tuple[Server, int], list[Trial]] = {}
    for events in batch_sizes:
        for _ in range(size.pick(smoke=1, quick=1, full=3) if events == _USUAL_BATCH else 1):
            for server in Server:
                progress(f"Fan-out in batches of {events}: {server}")
                batches = size.pick(smoke=2, quick=20, full=50 if events <= _USUAL_BATCH else 10)
                trial = fanout.measure(server, audience_size=clients, events_per_batch=events, batches=batches)
                trials.setdefault((server, events), []).append(uvloop.run(trial))
    found = {key: Trial(*map(median, zip(*each, strict=True))) for key, each in trials.items()}
    usual = {server: found[server, _USUAL_BATCH] for server in Server}
    rates = Table(
        title=f"Thousands of deliveries per CPU-second of the server, to {clients:,} clients, by events per batch",
        columns=("server", *map(str, batch_sizes)),
        rows=[(s, *(f"{found[s, n].deliveries_per_cpu_s / 1_000:,.0f}" for n in batch_sizes)) for s in Server],
    )
    details = Table(
        title=f"With {_USUAL_BATCH} events per batch",
        columns=("server", "rate / bare", "frames per batch", "median ms", "p99 ms", "KiB per idle client"),
        rows=[
            (
                server,
                f"{each.deliveries_per_cpu_s / usual[Server.BARE].deliveries_per_cpu_s:.2f}",
                f"{each.frames_per_batch:.2f}",
                f"{each.median_ms:.0f}",
                f"{each.p99_ms:.0f}",
                f"{each.idle_client_kib:.1f}",
            )
            for server, each in usual.items()
        ],
    )
    rows = [{"server": s, "events_per_batch": n, **t._asdict()} for (s, n), each in trials.items() for t in each]
    return {"fanout": rows}, [rates, details]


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
        title=f"Seconds until the last client has caught up, in {rounds} trial{'s' * (rounds > 1)}",
        columns=("fault", "cut off", "median", "worst"),
        rows=rows,
    )
    return {"resume": [x._asdict() for x in resumes], "relays": relays, "repair": [x._asdict() for x in repairs]}, [
        table
    ]


def measure_latency(request: Request, clients: int) -> _Part:
    """Start a broker and the sequencer job, and compare a relay's clients with a Reader: by stamps, then live."""
    from totalorder.bench.harness.cluster import Cluster

    progress("Latency on Kafka and Spark")
    warm_up_s, seconds = request.size.pick(smoke=(0, 1), quick=(15, 10), full=(40, 30))
    figures, tables = [], []
    with Cluster([TOPIC]) as cluster, cluster.sequencing(cluster.settings(latency.DOMAIN)):
        for live, audience in ((False, clients), (True, min(clients, _LIVE_CLIENTS))):
            warm_up_s = warm_up_s // 4 if live else warm_up_s  # The job and the broker are warm by then.
            trial = latency.measure(
                cluster.servers, audience_size=audience, warm_up_s=warm_up_s, seconds=seconds, live=live
            )
            found, mode = uvloop.run(trial), "Live latency" if live else "Latency"
            figures.append({name: {"median": a, "p99": b} for name, (a, b) in found._asdict().items()})
            labels = ("a Reader", f"{audience:,} clients of a relay", "a client after the Reader, per event")
            table = Table(
                title=f"{mode} from the producer in ms, on Kafka and Spark at {latency.EVENTS_PER_S} events/s",
                columns=("", "median", "p99"),
                rows=[(label, *(f"{ms:.0f}" for ms in each)) for label, each in zip(labels, found, strict=True)],
            )
            tables.append(table)
    return {"latency_ms": figures[0], "live_latency_ms": figures[1]}, tables


def _spread(seconds: list[float]) -> tuple[str, str]:
    return f"{median(seconds):.2f}", f"{max(seconds):.2f}"
