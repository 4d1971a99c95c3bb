"""`totalorder bench rates`: compares each way of reading with a plain consumer (docs/performance/rates.md)."""

from collections.abc import Mapping, Sequence
from itertools import product
from typing import Any

from totalorder.bench.harness.deployment import SHORT_JOB, deployed
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, cell, progress
from totalorder.bench.rates import advances, backlog, burst, narrow, neighbour, quiet, ramp, releases, sampler, steady
from totalorder.bench.rates.plan import LIVE_PARTS, PARTS, PLANS, RatesPlan

Columns = Sequence[tuple[str, str, int]]
"""The heading, JSON key and decimals of each column."""
_BACKLOG: Columns = (
    ("events/s", "events_per_s", 0),
    ("CPU µs", "cpu_us_per_event", 2),
    ("CPU ratio", "cpu_ratio", 2),
    ("whole process", "process_cpu_ratio", 2),
    ("peak MB", "peak_mb", 0),
    ("MB ratio", "memory_ratio", 2),
)
_STEPS: Columns = (
    ("events/s", "rate", 0),
    ("p50", "p50_ms", 1),
    ("plain", "plain_p50_ms", 1),
    ("p99", "p99_ms", 0),
    ("plain", "plain_p99_ms", 0),
    ("behind", "behind", 0),
)
_HIGHEST: Columns = (
    ("keeps up", "highest_rate", 0),
    ("p50 within twice plain + 25 ms", "highest_rate_within_bound", 0),
)
_ADVANCES: Columns = (
    ("events per batch", "batch_limit", 0),
    ("sampler's writer", "writer_us", 2),
    ("planner", "planner_us", 2),
    ("its read ranges", "ranges_us", 2),
    ("live reader", "reader_us", 2),
)
_NARROW: Columns = (("kB/s", "kb_per_s", 1), ("cores", "cores", 3), ("p50", "p50_ms", 1), ("p99", "p99_ms", 0))
_BURST: Columns = (
    ("release", "release", 0),
    ("events/s", "published_per_s", 0),
    ("p50", "p50_ms", 1),
    ("plain", "plain_p50_ms", 1),
    ("worst second", "worst_second_ms", 0),
    (f"seconds above {burst.LATE_MS}", "late_seconds", 0),
    ("plain", "plain_late_seconds", 0),
)
_SUSPENSION: Columns = (("live", "catch_up_s", 2), ("plain", "plain_catch_up_s", 2), ("ratio", "ratio", 2))
_STEADY: Columns = (
    ("release", "release", 0),
    ("events/s", "rate", 0),
    ("cores", "cores", 3),
    ("CPU s with the start", "total_cpu_s", 2),
    ("p50", "p50_ms", 1),
    ("p99", "p99_ms", 0),
)
_RELEASES: Columns = (
    ("case", "case", 0),
    ("way", "reading", 0),
    ("CPU µs", "cpu_us_per_event", 2),
    ("other", "other_cpu_us_per_event", 2),
    ("ratio", "cpu_us_per_event_ratio", 2),
    ("peak MB", "peak_mb", 0),
    ("other", "other_peak_mb", 0),
    ("ratio", "peak_mb_ratio", 2),
)
_SAMPLER: Columns = (
    ("sampler", "sampler", 0),
    ("cores", "cores", 3),
    ("other", "other_cores", 3),
    ("ratio", "cores_ratio", 2),
    ("p50", "p50_ms", 1),
    ("other", "other_p50_ms", 1),
    ("ratio", "p50_ms_ratio", 2),
    ("p99", "p99_ms", 0),
    ("other", "other_p99_ms", 0),
    ("ratio", "p99_ms_ratio", 2),
)
_QUIET: Columns = (
    ("service", "service", 0),
    ("own + other events/s", "case", 0),
    ("cores", "cores", 4),
    ("other", "other_cores", 4),
    ("ratio", "cores_ratio", 2),
    ("plain", "plain_cores", 4),
    ("requests/s", "requests_per_s", 1),
    ("other", "other_requests_per_s", 1),
    ("ratio", "requests_per_s_ratio", 2),
    ("plain", "plain_requests_per_s", 1),
    ("p50", "p50_ms", 1),
    ("other", "other_p50_ms", 1),
    ("ratio", "p50_ms_ratio", 2),
    ("plain", "plain_p50_ms", 1),
)
_FIFTY: Columns = (
    ("services", "services", 0),
    ("p50", "p50_ms", 1),
    ("p99", "p99_ms", 0),
    ("plain p50", "plain_p50_ms", 1),
    ("requests/s each", "requests_per_s", 1),
    ("cores of all", "cores", 3),
    ("MB of each", "resident_mb", 0),
    ("broker's cores", "broker_cores", 3),
    ("without services", "broker_alone_cores", 3),
)
_NEIGHBOUR: Columns = (
    ("events", "events", 0),
    ("pause", "pause_s", 2),
    ("plain", "plain_pause_s", 2),
    ("other", "other_pause_s", 2),
    ("plain beside it", "other_plain_pause_s", 2),
    ("ratio", "pause_s_ratio", 2),
)
_LIVE_TRIGGER = ("--trigger-ms", "3000")
_QUIET_TRIGGER = ("--trigger-ms", "auto")


def run(request: Request) -> Outcome:
    """Measures each number of partitions and each compression with a new broker and job."""
    plan = PLANS[request.size].narrowed(request.flags)
    flags = [] if plan.trigger_ms is None else ["--trigger-ms", str(plan.trigger_ms)]
    if request.size is Size.SMOKE:
        flags += SHORT_JOB
    data: dict[str, Any] = {"client": plan.client, "trigger_ms": plan.trigger_ms} | {part: [] for part in PARTS}
    if "advances" in plan.parts:
        progress("Measuring synthetic slices")
        data["advances"] = [row for count in advances.PARTITIONS for row in advances.measure(count, plan.advances)]
    has_cases = not {"backlog", "latency"}.isdisjoint(plan.parts)
    for partitions, compression in product(plan.partitions, plan.compression) if has_cases else ():
        progress(f"Starting a broker and the job: {partitions:,} partitions, compression {compression}")
        case = {"partitions": partitions, "compression": compression}
        with deployed(partitions) as deployment:
            deployment.start_job(*flags)
            if "backlog" in plan.parts:
                data["backlog"] += [case | row for row in backlog.measure(deployment, plan, compression)]
            if "latency" in plan.parts:
                data["latency"] += [case | row for row in ramp.measure(deployment, plan, compression)]
    if "large" in plan.parts:
        progress("Starting a broker and the job for large events")
        case = {"partitions": backlog.LARGE_PARTITIONS, "compression": "none"}
        with deployed(backlog.LARGE_PARTITIONS) as deployment:
            deployment.start_job(*flags)
            data["large"] = [case | row for row in backlog.measure_large(deployment, plan)]
    if "narrow" in plan.parts:
        progress("Starting a broker and the job for topics by key")
        case = {"partitions": narrow.PARTITIONS, "compression": "none"}
        with deployed(narrow.PARTITIONS) as deployment:
            deployment.start_job(*flags, "--topic-by", "key")
            data["narrow"] = [case | row for row in narrow.measure(deployment, plan)]
    live_flags = [*_LIVE_TRIGGER, *flags] if plan.trigger_ms is None else flags
    if not set(LIVE_PARTS).isdisjoint(plan.parts):
        data |= _measure_live(plan, live_flags)
    for partitions in plan.partitions if "sampler" in plan.parts else ():
        progress(f"Starting a broker and the job to measure the samplers: {partitions:,} partitions")
        data["sampler"] += [{"partitions": partitions} | row for row in sampler.measure(plan, partitions, live_flags)]
    if "releases" in plan.parts:
        progress("Starting a broker and the job to compare releases")
        data["releases"] = [{"partitions": plan.partitions[0]} | row for row in releases.measure(plan, flags)]
    quiet_flags = [*_QUIET_TRIGGER, *flags] if plan.trigger_ms is None else flags
    if not {"quiet", "kinds", "fifty", "group"}.isdisjoint(plan.parts):
        data |= quiet.measure(plan, quiet_flags)
    if "neighbour" in plan.parts:
        data["neighbour"] = [neighbour.measure(plan, quiet_flags)]
    return Outcome(data=data, tables=tables(data))


def _measure_live(plan: RatesPlan, flags: Sequence[str]) -> dict[str, list[dict[str, Any]]]:
    """Measures the LIVE_PARTS on one broker and job, with the smallest number of partitions."""
    progress("Starting a broker and the job for live Subscribers")
    found, partitions = {}, plan.partitions[0]
    with deployed(partitions) as deployment, JavaProducer(deployment.servers) as producer:
        deployment.start_job(*flags)
        progress("Warming up the producer, the broker and the job")
        producer.prime(deployment.topics, deployment.each)
        producer.start(deployment.topics, deployment.each, plan.burst_rate, round(plan.burst_rate * plan.warm_up_s / 2))
        producer.finish(deployment.processes.check)
        if "burst" in plan.parts:
            found["burst"] = burst.measure_bursts(deployment, producer, plan)
        if "suspension" in plan.parts:
            found["suspension"] = [burst.measure_suspension(deployment, producer, plan) for _ in range(plan.trials)]
        if "steady" in plan.parts:
            found["steady"] = list(steady.measure(deployment, producer, plan))
    return {part: [{"partitions": partitions} | row for row in rows] for part, rows in found.items()}


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the parts that were measured."""
    parts = (
        ("Backlog, with ratios to plain, or for the iterator to poll", _BACKLOG, data["backlog"]),
        ("Latency, ms", _STEPS, [row | step for row in data["latency"] for step in row["steps"]]),
        ("Highest rate, events/s", _HIGHEST, data["latency"]),
        ("Backlog of large events, with ratios to plain", _BACKLOG, data.get("large")),
        ("One key with 10 events/s beside 10,000 events/s: download, CPU and ms", _NARROW, data.get("narrow")),
        ("CPU per advance, µs", _ADVANCES, data.get("advances")),
        ("Bursts, each with a new live Subscriber, ms", _BURST, data.get("burst")),
        ("Seconds to catch up after a suspension", _SUSPENSION, data.get("suspension")),
        ("A live Subscriber at a steady rate: CPU and ms", _STEADY, data.get("steady")),
        ("A live Subscriber on a backlog and in an outage, beside another release", _RELEASES, data.get("releases")),
        ("The sampler's process and live latency in ms, beside another release", _SAMPLER, data.get("sampler")),
        ("A quiet service's CPU, requests and latency in ms, beside another release", _QUIET, data.get("quiet")),
        ("The same for other kinds of service", _QUIET, data.get("kinds")),
        ("A service with group_id, beside one without", _QUIET, data.get("group")),
        ("Many services with 1 event/s beside 500, which agree: latency in ms and cost", _FIFTY, data.get("fifty")),
        ("The longest pause in seconds when a transaction commits in another topic", _NEIGHBOUR, data.get("neighbour")),
    )
    return [_table(title, columns, rows) for title, columns, rows in parts if rows]


def _table(title: str, columns: Columns, rows: Sequence[Mapping[str, Any]]) -> Table:
    names = ("partitions", "compression", "way") if "way" in rows[0] else ("partitions",)
    return Table(
        title=title,
        columns=(", ".join(names[::2]), *(heading for heading, _, _ in columns)),
        rows=[
            (" ".join(str(row[key]) for key in names), *(cell(row[key], at) for _, key, at in columns)) for row in rows
        ],
    )
