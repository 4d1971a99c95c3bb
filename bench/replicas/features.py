"""The measurements of a service's timers, outputs and comparisons. Times are PostgreSQL's commit timestamps."""

import json
import random
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import pairwise
from typing import Any

import numpy as np
from psycopg.errors import UndefinedTable

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.load import fast_producer, flush
from totalorder.bench.replicas.backlogs import Backlog
from totalorder.bench.replicas.models import SCHEMA
from totalorder.bench.services.plan import Figures
from totalorder.demo.cdc.postgres import Postgres
from totalorder.errors import Error
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.service.bookkeeping.progress import progress_topic
from totalorder.service.commands.comparison import compare

IDLE_TIMERS = """
CREATE TABLE totalorder_{service}_timers (
    id varchar(500) PRIMARY KEY, due_ms bigint NOT NULL, number bigint NOT NULL, value_digest varchar(32) DEFAULT ''
);
INSERT INTO totalorder_{service}_timers SELECT 'reminder:"' || n || '"', 4e12 + n, -n FROM generate_series(1, {rows}) n;
CREATE INDEX ON totalorder_{service}_timers (due_ms, number);
ANALYZE
"""
IDLE_ROWS = SCHEMA + "INSERT INTO accounts SELECT 'idle' || n, n FROM generate_series(1, {rows}) n; ANALYZE"  # noqa: S608
_COMMIT_S = "extract(epoch FROM pg_xact_commit_timestamp(xmin))::float8"
_LEAD_MS, _GAP_MS = 2_000, 100
_PROBE_S = 0.01
_WAIT_S = 600.0


def published_s(deployment: Deployment, service: str, outputs: int, check: Callable[[], None]) -> float:
    """Waits until a service has committed this many outputs to Kafka, and returns the time of its last transaction."""
    progress, topic = progress_topic(deployment.domain, service), f"{service}.paid"
    with closing(TopicInspector(deployment.servers, {})) as inspector:

        def last() -> tuple[int, int]:
            record = inspector.topic_id(progress) and inspector.last(progress, 0, inspector.ranges(progress, 1)[0])
            return (json.loads(record.value or b"")["number"], record.timestamp_ms) if record else (0, 0)

        wait_until(lambda: last()[0] >= outputs, "Publishing the outputs", _WAIT_S, check=check)
        (records,) = inspector.read(topic, {0: inspector.settled_ranges(topic, 1)[0]})
        if sum(1 for _ in records) != outputs:
            raise Error(f"{topic} does not have {outputs:,} records", remedy="Please report this as a bug")
        return last()[1] / 1_000


def wait_until_ready(deployment: Deployment, postgres: Postgres, database: str, backlog: Backlog) -> None:
    """Waits until a new replica has applied a new event, or fired its timer."""
    key = f"ready{time.time_ns()}"
    producer = fast_producer(deployment.servers)
    producer.produce(backlog.topics[0], json.dumps({"id": key, "target": key, "amount": 1}).encode())
    flush(producer, _WAIT_S)

    def has_applied() -> bool:
        with suppress(UndefinedTable):
            return bool(postgres.sql(database, f"SELECT 1 FROM accounts WHERE name = '{key}'"))  # noqa: S608
        return False

    wait_until(has_applied, "Starting a replica", _WAIT_S, check=deployment.processes.check)


def lateness(deployment: Deployment, postgres: Postgres, database: str, backlog: Backlog, timers: int) -> Figures:
    """Sets timers that are due one after the other, and then publishes nothing. Each adds an account when it fires."""
    rng = random.Random(1)
    now_ms = time.time_ns() // 1_000_000
    delays_ms = {f"t{now_ms}-{n}": _LEAD_MS + n * _GAP_MS + rng.randrange(_GAP_MS) for n in range(timers)}
    producer = fast_producer(deployment.servers)
    for key, delay_ms in delays_ms.items():
        payment = {"id": key, "target": key, "amount": delay_ms}
        producer.produce(backlog.topics[0], json.dumps(payment).encode(), timestamp=now_ms)
    flush(producer, _WAIT_S)

    time.sleep(max(delays_ms.values()) / 1_000)  # Queries would disturb it.
    fired = f"SELECT name, {_COMMIT_S} FROM accounts WHERE starts_with(name, 't{now_ms}-')"  # noqa: S608
    wait_until(lambda: len(postgres.sql(database, fired)) == timers, "Firing the timers", _WAIT_S)
    late_ms = [1_000 * time_s - now_ms - delays_ms[key] for key, time_s in postgres.sql(database, fired)]
    if min(late_ms) < 0:
        raise Error("A timer has fired early", remedy="Please report this as a bug")
    return {"p99_ms": float(np.percentile(late_ms, 99)), "p50_ms": float(np.median(late_ms))}


def pause(deployment: Deployment, postgres: Postgres, service: str, databases: Sequence[str], topic: str) -> Figures:
    """Compares replicas while a payment arrives every 10 ms. Returns the longest time between two commits of one."""
    producer = fast_producer(deployment.servers, **{"linger.ms": 0})
    where: dict[str, Any] = {"domain": deployment.domain, "bootstrap_servers": deployment.servers}

    def compare_timed() -> tuple[float, float, str]:
        time.sleep(1)
        began_s = time.time()
        verdict = compare(service, None, **where).verdict
        return began_s, time.time(), verdict

    with ThreadPoolExecutor(1) as pool:
        comparing = pool.submit(compare_timed)
        is_last = False
        while not is_last:
            is_last = comparing.done()
            key = f"p{time.time_ns()}"
            producer.produce(topic, json.dumps({"id": key, "target": "probe", "amount": 1}).encode())
            time.sleep(_PROBE_S)
    flush(producer, _WAIT_S)
    began_s, ended_s, verdict = comparing.result()
    if verdict != "equal":
        raise Error(f"The comparison's verdict is {verdict}", remedy="Please report this as a bug")

    gaps_s: list[float] = []
    for database in databases:
        has_last = f"SELECT 1 FROM payments WHERE id = '{key}'"  # noqa: S608
        wait_until(lambda: bool(postgres.sql(database, has_last)), "Applying the payments", _WAIT_S)  # noqa: B023
        times_s = sorted(time_s for (time_s,) in postgres.sql(database, f"SELECT {_COMMIT_S} FROM payments"))  # noqa: S608
        gaps_s += [later - earlier for earlier, later in pairwise(times_s) if later >= began_s and earlier <= ended_s]
    return {"pause_ms": 1_000 * max(gaps_s), "seconds": ended_s - began_s}
