"""`totalorder bench cdc`: a replica compared with pgbench, with row-by-row appliers and with a plain consumer.

Times are PostgreSQL's commit timestamps. Each applier's rate is measured from its subscription to its last commit, so
it leaves out the start of the process.

Four pgbench clients first write transactions of four rows, with `fsync=off`. Once they are stamped, each applier fills
its own replica, with foreign keys. The row-by-row appliers read the same `Transactions` stream, run one prepared
statement per row, and save no cursor in the database.
"""

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from typing import Any

import numpy as np
import psutil

from totalorder.bench.cdc import assembler
from totalorder.bench.cdc.row_by_row import apply_row_by_row, batches
from totalorder.bench.harness.latency import percentiles_ms
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.load import fast_producer, flush
from totalorder.bench.harness.outcome import Outcome, Request, Table, progress
from totalorder.demo.cdc.deployment import APPLIER_READY, SOURCE, Deployment, deployed
from totalorder.demo.cdc.postgres import TIMEOUT_S, find_programs
from totalorder.demo.cdc.worker import records
from totalorder.errors import Error
from totalorder.local.broker import LocalBroker

RATE = 100
_CLIENTS = 4
_WARM_UP_S = 3
_TRIGGER_MS = 5_000
"""With shorter triggers, the job takes most of a core."""
_IN_FLIGHT = 20_000
_LARGE_TIMEOUT_S = 3_600.0
_REPLICA = "replica"
_BASELINES = {"row by row": False, "row by row, shared commits": True}
_CONNECTOR = {"snapshot.mode": "no_data", "poll.interval.ms": 5}
_COUNT = "SELECT count(*) FROM pgbench_history"
_COMMITS = (
    "SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin))::float8, xmin::text FROM pgbench_history "
    "ORDER BY mtime, aid, tid, delta"
)
_STATE = " UNION ALL ".join(f"SELECT sum(hashtext(t::text)) FROM {name} AS t" for name in assembler.TABLES)  # noqa: S608


def run(request: Request) -> Outcome:
    """Measures the assembler alone, and then the backlog, latency and memory with a real connector."""
    find_programs()
    transactions, seconds, large_rows = request.size.pick(
        smoke=(2_400, 1, 5_000), quick=(12_000, 10, 300_000), full=(24_000, 20, 5_000_000)
    )
    data: dict[str, Any] = {"assembler_rows_per_cpu_s": _assembler_rates(transactions)}
    progress("Starting Kafka, PostgreSQL, and Kafka Connect with Debezium")
    with LocalBroker() as broker, deployed(broker.bootstrap_servers, "shop", settings=_CONNECTOR) as shop:
        _write_backlog(shop, transactions)
        data["transactions_per_s"] = _backlog(shop, transactions)
        data["latency"] = _latency(shop, seconds)
        shop.connect.kill()
        data["peak_mb"] = _peak_mb(shop, large_rows)
    data |= {"transactions": transactions, "rate": RATE, "seconds": seconds, "large_rows": large_rows}
    return Outcome(data=data, tables=tables(data))


def _assembler_rates(transactions: int) -> dict[str, float]:
    cases = {
        "4 rows": (transactions, 4, False),
        "4 rows, with schemas": (transactions, 4, True),
        "100 rows": (transactions // 25, 100, False),
    }
    trials = [[assembler.rows_per_cpu_second(n, rows, schemas=s) for n, rows, s in cases.values()] for _ in range(3)]
    rates: dict[str, float] = dict(zip(cases, np.median(trials, axis=0).tolist(), strict=True))
    progress("Assembler, rows per CPU second: " + "; ".join(f"{name}: {rate:,.0f}" for name, rate in rates.items()))
    return rates


def _database(number: int) -> str:
    return f"baseline_{number}"


def _write_backlog(shop: Deployment, transactions: int) -> None:
    """Runs pgbench while the connector is suspended and before the job starts, so that it has the whole machine."""
    postgres = shop.postgres
    postgres.create(SOURCE, "CREATE TABLE large (id int PRIMARY KEY, n int, note text)")
    postgres.finish(postgres.start_pgbench(SOURCE, "-i", "-q", "--foreign-keys"))
    for name in (_REPLICA, *map(_database, range(len(_BASELINES)))):
        postgres.sql("postgres", f"CREATE DATABASE {name} TEMPLATE {SOURCE}")
    topics = shop.connect.create_topics([*assembler.TABLES, "public.large"])
    shop.connect.start()
    streaming = "SELECT FROM pg_stat_replication WHERE state IN ('catchup', 'streaming')"
    shop.until(lambda: postgres.sql(SOURCE, streaming), "Starting the connector")
    assert shop.connect.process is not None
    worker = psutil.Process(shop.connect.process.pid)
    progress(f"Writing {transactions:,} transactions with pgbench")
    worker.suspend()
    try:
        postgres.finish(postgres.start_pgbench(SOURCE, "-n", "-c", _CLIENTS, "-t", transactions // _CLIENTS))
    finally:
        worker.resume()
    progress("Starting the sequencer job, and waiting until it has stamped them")
    shop.start_job(topics, trigger_ms=_TRIGGER_MS)
    for _ in batches(shop, "stamped", transactions):
        pass


@contextmanager
def _applying(shop: Deployment, *flags: str) -> Iterator[tuple[psutil.Process, float]]:
    """Runs `cdc apply`. Yields its process, and the time at which it had subscribed."""
    applier = shop.start_applier(_REPLICA, "--adopt", *flags)
    shop.until(lambda: APPLIER_READY in applier.log_text(), "Starting the applier")
    line = next(line for line in applier.log_text().splitlines() if APPLIER_READY in line)
    yield psutil.Process(applier.pid), datetime.fromisoformat(line.partition(" info ")[0]).timestamp()
    applier.terminate()
    shop.processes.dismiss([applier], timeout_s=60)


def _rate(shop: Deployment, database: str, started: float | None = None) -> float:
    if shop.postgres.sql(database, _STATE) != shop.postgres.sql(SOURCE, _STATE):
        raise Error(f"The database {database!r} differs from the source", remedy="Please report this as a bug")
    times = np.array([row[0] for row in shop.postgres.sql(database, _COMMITS)])
    return float(len(times) / (times.max() - (started or times.min())))


def _backlog(shop: Deployment, transactions: int) -> dict[str, float]:
    progress("Applying the backlog")
    with _applying(shop) as (_, started):
        shop.until_equal(_COUNT, _REPLICA)
    rates = {"pgbench": _rate(shop, SOURCE), "cdc apply": _rate(shop, _REPLICA, started)}
    for number, (name, shares_commits) in enumerate(_BASELINES.items()):
        started = apply_row_by_row(shop, _database(number), transactions, shares_commits=shares_commits)
        rates[name] = _rate(shop, _database(number), started)
    progress("Transactions per second: " + "; ".join(f"{name}: {rate:,.0f}" for name, rate in rates.items()))
    return rates


def _latency(shop: Deployment, seconds: int) -> dict[str, dict[str, float]]:
    postgres, polls = shop.postgres, records(shop.servers, [f"{shop.name}.transaction"])
    received: dict[str, float] = {}

    def has_received(count: int) -> bool:
        batch, now = next(polls), time.time()
        for value in (json.loads(record.value()) for record in batch):
            if value["status"] == "END" and value["event_count"]:
                received[value["id"].partition(":")[0]] = now
        return len(received) >= count

    ((backlog,),) = postgres.sql(SOURCE, _COUNT)
    wait_until(lambda: has_received(backlog), "Reading the backlog", seconds + 120, every_s=0)
    count = RATE * (_WARM_UP_S + seconds)
    with _applying(shop, "--live"):
        load = postgres.start_pgbench(SOURCE, "-n", "-t", count, "-R", RATE)
        wait_until(lambda: has_received(backlog + count), "Receiving transactions", seconds + 120, every_s=0)
        postgres.finish(load)
        shop.until_equal(_COUNT, _REPLICA)
    source, replica = (postgres.sql(name, _COMMITS)[-RATE * seconds :] for name in (SOURCE, _REPLICA))
    ends = {"plain consumer": [received[xid] for _, xid in source], "cdc apply --live": [row[0] for row in replica]}
    latency = {}
    for name, times in ends.items():
        p50, p99 = percentiles_ms(np.array(times) - [row[0] for row in source])
        latency[name] = {"p50_ms": p50, "p99_ms": p99}
        progress(f"Latency of {name}: p50 {p50:.0f} ms, p99 {p99:.0f} ms")
    return latency


def _publish_large(shop: Deployment, rows: int) -> None:
    """Writes the records directly, because the connector needs about four minutes for a million rows on two cores."""
    producer = fast_producer(shop.servers, **{"linger.ms": 20, "enable.idempotence": True})
    for number, (topic, key, value, headers) in enumerate(assembler.large_transaction("public.large", rows)):
        producer.produce(topic, value, key, headers=[*headers])
        if number % _IN_FLIGHT == 0:
            producer.flush(TIMEOUT_S)
    flush(producer, TIMEOUT_S)


def _peak_mb(shop: Deployment, rows: int) -> float:
    """Samples the applier's resident memory five times a second."""
    progress(f"Publishing one transaction of {rows:,} rows")
    _publish_large(shop, rows)
    progress("Applying it")
    samples = []
    with _applying(shop) as (applier, _), shop.postgres.connect(_REPLICA) as replica:

        def is_committed() -> bool:
            samples.append(applier.memory_info().rss / 1e6)
            return bool(replica.execute("SELECT FROM large WHERE id = 1").rowcount)

        shop.processes.until(is_committed, what="Applying the large transaction", timeout_s=_LARGE_TIMEOUT_S)
    if (found := shop.postgres.sql(_REPLICA, "SELECT count(*) FROM large")[0][0]) != rows:
        raise Error(f"The replica has {found} of {rows} rows", remedy="Please report this as a bug")
    return float(max(samples))


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the results."""
    rates, latency = data["transactions_per_s"], data["latency"]
    return [
        Table(
            title=f"A backlog of {data['transactions']:,} pgbench transactions",
            columns=("Writer", "Transactions/s", "cdc apply is this many times as fast"),
            rows=[(name, f"{rate:,.0f}", f"{rates['cdc apply'] / rate:.2f}") for name, rate in rates.items()],
        ),
        Table(
            title=f"Latency from the source's commit, at {data['rate']} transactions/s",
            columns=("Receiver", "p50 ms", "p99 ms"),
            rows=[(name, f"{one['p50_ms']:.0f}", f"{one['p99_ms']:.0f}") for name, one in latency.items()],
        ),
        Table(
            title="The assembler alone",
            columns=("Transactions of", "Rows per CPU second"),
            rows=[(name, f"{rate:,.0f}") for name, rate in data["assembler_rows_per_cpu_s"].items()],
        ),
        Table(
            title=f"cdc apply during one transaction of {data['large_rows']:,} rows",
            columns=("Peak MB",),
            rows=[(f"{data['peak_mb']:.0f}",)],
        ),
    ]
