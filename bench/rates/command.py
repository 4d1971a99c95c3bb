"""`totalorder bench rates`: compares each way of reading with a plain confluent-kafka consumer of the same events.

It fails if an event is missing or repeated. The full run takes hours. `plan` has the sizes and the flags' defaults.

Load. Each number of partitions gets a new broker and a new job. Kafka's Java producer writes without compression to
the partitions in rotation. Each event has its own key and a value of 200 bytes. The broker, the job and the producer
each have a process session, and the readers share another, because Linux's autogroup scheduling divides CPU time by
session first. In the producer's session, a live reader of 300 partitions has three to four times the plain latency.

Ways. Each reader has its own process, uses only the public API, and takes every value, in batches of up to 1,000.
- plain: confluent-kafka's `consume`
- stamps, live: `poll_batch` of a Reader
- subscriber: `poll_batch` of a live Subscriber, with an `ack` for each batch
- stamps-subscriber: the same by stamps, with `save_interval_s=1`
- iterator: a live Subscriber with an `ack` for each event. Its baseline on a backlog is confluent-kafka's `poll`.
- export: `totalorder export --partitions 12`, and a plain consumer of its committed records

The part `backlog` publishes while the job runs, so that slices and batches are realistic. Subscribers subscribe before
that, and therefore write receipts. The readers then alternate. CPU time covers all threads of a new process, from
opening the reader to closing it, with a checksum and the import of kafka-python. "Whole process" adds Python's start
and all imports. Events per second understate the plain consumer, because librdkafka pauses for a second whenever its
queue is full. The part `large` does the same once, with incompressible events of 150 kB.

The part `latency` runs one way at a time beside a plain consumer, and raises the rate in steps. It measures from the
producer's call to delivery. The steps end when the producer sends under 90% of the rate, or when a reader's median over
the last quarter of a step exceeds 1 s (by stamps, 5 s plus the trigger). A short step cannot show a slowly growing lag,
so confirm a limit with `--seconds 60`.

The parts `quiet` and `advances` are described in their modules.
"""

from collections.abc import Mapping
from typing import Any

from totalorder.bench.harness.deployment import SHORT_JOB, deployed
from totalorder.bench.harness.outcome import Columns, Outcome, Request, Size, Table, progress
from totalorder.bench.rates import advances, backlog, quiet, ramp
from totalorder.bench.rates.plan import PARTS, PLANS

_PARTITIONS = ("partitions", "partitions", 0)
_WAY = ("way", "way", 0)
_BACKLOG: Columns = (
    _PARTITIONS,
    _WAY,
    ("events/s", "events_per_s", 0),
    ("CPU µs", "cpu_us_per_event", 2),
    ("CPU ratio", "cpu_ratio", 2),
    ("whole process", "process_cpu_ratio", 2),
    ("peak MB", "peak_mb", 0),
    ("MB ratio", "memory_ratio", 2),
)
_STEPS: Columns = (
    _PARTITIONS,
    _WAY,
    ("events/s", "rate", 0),
    ("p50", "p50_ms", 1),
    ("plain", "plain_p50_ms", 1),
    ("p99", "p99_ms", 0),
    ("plain", "plain_p99_ms", 0),
    ("behind", "behind", 0),
)
_ADVANCES: Columns = (
    _PARTITIONS,
    ("events per batch", "batch_limit", 0),
    ("sampler's writer", "writer_us", 2),
    ("planner", "planner_us", 2),
    ("its read ranges", "ranges_us", 2),
    ("live reader", "reader_us", 2),
)
_QUIET: Columns = (
    _PARTITIONS,
    ("own + other events/s", "case", 0),
    ("cores", "cores", 4),
    ("plain", "plain_cores", 4),
    ("requests/s", "requests_per_s", 1),
    ("plain", "plain_requests_per_s", 1),
    ("p50", "p50_ms", 1),
    ("plain", "plain_p50_ms", 1),
)
_QUIET_TRIGGER = ("--trigger-ms", "auto")


def run(request: Request) -> Outcome:
    """Measures each number of partitions with a new broker and job."""
    plan = PLANS[request.size].narrowed(request.flags)
    flags = [] if plan.trigger_ms is None else ["--trigger-ms", str(plan.trigger_ms)]
    if request.size is Size.SMOKE:
        flags += SHORT_JOB
    data: dict[str, Any] = {"trigger_ms": plan.trigger_ms} | {part: [] for part in PARTS}
    if "advances" in plan.parts:
        progress("Measuring synthetic slices")
        data["advances"] = [row for count in advances.PARTITIONS for row in advances.measure(count, plan.advances)]
    has_cases = not {"backlog", "latency"}.isdisjoint(plan.parts)
    for partitions in plan.partitions if has_cases else ():
        progress(f"Starting a broker and the job: {partitions:,} partitions")
        case = {"partitions": partitions}
        with deployed(partitions) as deployment:
            deployment.start_job(*flags)
            if "backlog" in plan.parts:
                data["backlog"] += [case | row for row in backlog.measure(deployment, plan)]
            if "latency" in plan.parts:
                data["latency"] += [case | row for row in ramp.measure(deployment, plan)]
    if "large" in plan.parts:
        progress("Starting a broker and the job for large events")
        case = {"partitions": backlog.LARGE_PARTITIONS}
        with deployed(backlog.LARGE_PARTITIONS) as deployment:
            deployment.start_job(*flags)
            data["large"] = [case | row for row in backlog.measure_large(deployment, plan)]
    if "quiet" in plan.parts:
        trigger = _QUIET_TRIGGER if plan.trigger_ms is None else ()
        data["quiet"] = quiet.measure(plan, [*trigger, *flags])
    return Outcome(data=data, tables=tables(data))


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the parts that were measured."""
    parts = (
        ("Backlog, with ratios to plain, or for the iterator to poll", _BACKLOG, data["backlog"]),
        ("Latency, ms", _STEPS, [row | step for row in data["latency"] for step in row["steps"]]),
        ("Backlog of large events, with ratios to plain", _BACKLOG, data.get("large")),
        ("CPU per advance, µs", _ADVANCES, data.get("advances")),
        ("A quiet service's CPU, requests and latency in ms", _QUIET, data.get("quiet")),
    )
    return [Table.of(title, columns, rows) for title, columns, rows in parts if rows]
