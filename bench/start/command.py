"""`totalorder bench start`: latency just after a cold start, and the time that a subscriber needs after kill -9.

Each trial starts a new JVM, Spark session, job and subscriber, with one of the subscriber's Kafka clients. A plain
consumer reads the same events in another process. The benchmark then repeatedly kills the subscriber while events
flow, and immediately starts another with the same id.
"""

import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import numpy as np

from totalorder.bench.harness.cluster import Cluster
from totalorder.bench.harness.latency import Receiver, delays_of
from totalorder.bench.harness.load import publish_paced, publish_phase
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, progress
from totalorder.bench.harness.readers import SHORT_FETCH
from totalorder.bench.harness.topics import TOPICS
from totalorder.bench.harness.worker import Task
from totalorder.bench.workload import Floats
from totalorder.errors import Error
from totalorder.kafka.factory import CLIENTS

PLAIN = "plain consumer"
_WAY = "stamps-subscriber"
_BOUND_S = 60.0


@dataclass(frozen=True, kw_only=True)
class StartPlan:
    """The size of a run, with `turns` trials per client.

    `until_s` has the end of each reporting interval, in seconds since the first event. A trial publishes `rate` events
    per second until the last interval ends, and then kills the subscriber `kills` times.
    """

    clients: tuple[str, ...] = CLIENTS
    turns: int
    kills: int
    rate: int
    until_s: tuple[int, ...]


PLANS = {
    Size.SMOKE: StartPlan(clients=CLIENTS[-1:], turns=1, kills=1, rate=50, until_s=(1, 2)),
    Size.QUICK: StartPlan(turns=1, kills=10, rate=200, until_s=(1, 2, 5, 10, 20, 40)),
    Size.FULL: StartPlan(turns=3, kills=10, rate=200, until_s=(1, 2, 5, 10, 20, 40, 60, 120)),
}


@dataclass(frozen=True, kw_only=True)
class StartTrial:
    """The results of one trial. All times are in seconds.

    Attributes:
        session_s: The time to start the Spark session.
        job_s: The time from then until the job is ready.
        grant_s: The time from then until the subscriber has its grant.
        ordered: The subscriber's (sent, received) row for each event.
        plain: The plain consumer's rows.
        again_s: For each kill, the time until the next process has its grant and until it delivers its first event.
    """

    session_s: float
    job_s: float
    grant_s: float
    ordered: Floats
    plain: Floats
    again_s: Floats


def run(request: Request) -> Outcome:
    """Runs alternating trials of all clients."""
    plan = PLANS[request.size]
    trials: dict[str, list[StartTrial]] = {client: [] for client in plan.clients}
    for number in range(plan.turns):
        for client in plan.clients:
            progress(f"Trial {number + 1}, {client}: starting a broker, Spark, the job and a subscriber")
            trials[client].append(_trial(plan, client))
    data = summary(plan.until_s, trials)
    return Outcome(data=data, tables=tables(data))


def _trial(plan: StartPlan, client: str) -> StartTrial:
    seconds = plan.until_s[-1]
    with Cluster(TOPICS) as cluster, ExitStack() as stack:
        settings = cluster.settings("start")
        began = time.monotonic()
        stack.enter_context(cluster.sequencing(settings))
        ready = time.monotonic()
        ordered = stack.enter_context(cluster.receiver(_WAY, settings.domain, client=client))
        granted = time.monotonic()
        plain = stack.enter_context(cluster.receiver("plain", kafka=SHORT_FETCH))
        publish_phase(cluster.servers, TOPICS, plan.rate, seconds)
        rows = [receiver.all_of(plan.rate * seconds, _BOUND_S) for receiver in (ordered, plain)]
        if any(len(each) != plan.rate * seconds for each in rows):
            raise Error(f"Events missing: not all arrived within {_BOUND_S:g} s", remedy="Try again on an idle machine")
        return StartTrial(
            session_s=cluster.session_s,
            job_s=ready - began,
            grant_s=granted - ready,
            ordered=rows[0],
            plain=rows[1],
            again_s=_kills(plan, ordered, cluster, settings.domain, client),
        )


def _kills(plan: StartPlan, running: Receiver, cluster: Cluster, domain: str, client: str) -> Floats:
    """Returns a row per kill, with the seconds until the next process's grant and until its first event."""
    found: list[tuple[float, float]] = []
    with ExitStack() as stack:
        stack.enter_context(Task(publish_paced, cluster.servers, TOPICS, plan.rate, plan.kills * 2 * _BOUND_S))
        for number in range(plan.kills):
            seen = 0 if number else plan.rate * plan.until_s[-1]
            running.all_of(seen + plan.rate, _BOUND_S)  # Waits until events are flowing.
            killed = time.time()
            running.kill()
            running = stack.enter_context(cluster.receiver(_WAY, domain, client=client))
            granted = time.time()
            rows = running.all_of(1, _BOUND_S)
            if not len(rows):
                raise Error(f"No event arrived within {_BOUND_S:g} s of kill -9", remedy="Try again on an idle machine")
            found.append((granted - killed, float(rows[0, 1]) - killed))
    return np.array(found)


# --- results ----------------------------------------------------------------------------------------------------------


def parts_of(rows: Floats, until_s: tuple[int, ...]) -> list[Floats]:
    """Groups the latencies (ms) of the (sent, received) rows into intervals of send time since the first event."""
    since_s = rows[:, 0] - rows[:, 0].min()
    part = np.searchsorted(np.array(until_s[:-1]), since_s, side="right")
    delays_ms = delays_of(rows) * 1_000
    return [delays_ms[part == number] for number in range(len(until_s))]


def summary(until_s: tuple[int, ...], trials: Mapping[str, list[StartTrial]]) -> dict[str, Any]:
    """Returns the JSON output, with each interval's median and maximum over all trials."""
    rows = {client: [trial.ordered for trial in found] for client, found in trials.items()}
    rows[PLAIN] = [trial.plain for found in trials.values() for trial in found]
    parts = {kind: [parts_of(each, until_s) for each in found] for kind, found in rows.items()}
    together = {kind: [np.concatenate(part) for part in zip(*found, strict=True)] for kind, found in parts.items()}
    return {
        "until_s": list(until_s),
        "starts_s": {
            client: {
                name: float(np.median([getattr(trial, name) for trial in found]))
                for name in ("session_s", "job_s", "grant_s")
            }
            for client, found in trials.items()
        },
        "again_s": {
            client: {
                name: {"median": float(np.median(column)), "largest": float(column.max())}
                for name, column in zip(
                    ("grant", "event"), np.concatenate([trial.again_s for trial in found]).T, strict=True
                )
            }
            for client, found in trials.items()
        },
        "delays_ms": {
            kind: [{"median": float(np.median(part)), "largest": float(part.max())} for part in found]
            for kind, found in together.items()
        },
    }


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the start-up times, the latencies and the restart times as tables."""
    starts, delays, until_s = data["starts_s"], data["delays_ms"], data["until_s"]
    first = Table(
        title="Start-up time, s",
        columns=["client", "Spark and its JVM", "job until ready", "subscriber until granted"],
        rows=[[client, *(f"{seconds:.1f}" for seconds in found.values())] for client, found in starts.items()],
    )
    columns = [f"{kind}: {name}" for kind in delays for name in ("median", "largest")]
    rows = [
        [
            f"{begin} to {end}",
            *(f"{found[number][name]:,.0f}" for found in delays.values() for name in ("median", "largest")),
        ]
        for number, (begin, end) in enumerate(zip([0, *until_s], until_s, strict=False))
    ]
    delay = Table(title="End-to-end latency, ms", columns=["s since the first event", *columns], rows=rows)
    again = Table(
        title="Time after kill -9 with an immediate restart, s",
        columns=["client", "until granted: median", "largest", "first event: median", "largest"],
        rows=[
            [client, *(f"{found[name][which]:.1f}" for name in ("grant", "event") for which in ("median", "largest"))]
            for client, found in data["again_s"].items()
        ],
    )
    return [first, delay, again]
