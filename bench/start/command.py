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

from totalorder.bench.live.cluster import Cluster
from totalorder.bench.live.load import Floats, Receiver, publish_paced, receive_ordered, receive_plain
from totalorder.bench.outcome import Outcome, Request, Size, Table
from totalorder.bench.worker import Worker
from totalorder.errors import Error

TOPICS = ("a", "b", "c", "d")
CLIENTS = ("kafka-python", "confluent")
PLAIN = "plain consumer"
_BOUND_S = 60.0


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The size of a run, with `turns` trials per client.

    `until_s` has the end of each reporting interval, in seconds since the first event. A trial publishes `rate` events
    per second until the last interval ends, and then kills the subscriber `kills` times.
    """

    clients: tuple[str, ...] = CLIENTS
    turns: int
    kills: int
    rate: int
    until_s: tuple[int, ...]

    @classmethod
    def of(cls, size: Size) -> "Plan":
        return size.pick(
            smoke=cls(clients=CLIENTS[-1:], turns=1, kills=1, rate=50, until_s=(1, 2)),
            quick=cls(turns=1, kills=10, rate=200, until_s=(1, 2, 5, 10, 20, 40)),
            full=cls(turns=3, kills=10, rate=200, until_s=(1, 2, 5, 10, 20, 40, 60, 120)),
        )


@dataclass(frozen=True, kw_only=True)
class Turn:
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
    plan = Plan.of(request.size)
    turns: dict[str, list[Turn]] = {client: [] for client in plan.clients}
    for number in range(plan.turns):
        for client in plan.clients:
            request.on_progress(f"Trial {number + 1}, {client}: starting a broker, Spark, the job and a subscriber")
            turns[client].append(_turn(plan, client))
    data = summary(plan.until_s, turns)
    return Outcome(data=data, tables=tables(data))


def _turn(plan: Plan, client: str) -> Turn:
    seconds = plan.until_s[-1]
    with Cluster(TOPICS) as cluster, ExitStack() as stack:
        settings = cluster.settings("start")
        began = time.monotonic()
        stack.enter_context(cluster.sequencing(settings))
        ready = time.monotonic()
        ordered = stack.enter_context(Receiver(receive_ordered, cluster.servers, TOPICS, settings.domain, client))
        granted = time.monotonic()
        plain = stack.enter_context(Receiver(receive_plain, cluster.servers, TOPICS))
        publisher = stack.enter_context(Worker(publish_paced, cluster.servers, TOPICS, plan.rate, seconds))
        if not publisher.ended(3 * seconds + _BOUND_S):
            raise Error("Publisher cannot keep up with the rate", remedy="Try again on an idle machine")
        rows = [receiver.all_of(plan.rate * seconds, _BOUND_S) for receiver in (ordered, plain)]
        if any(len(each) != plan.rate * seconds for each in rows):
            raise Error(f"Events missing: not all arrived within {_BOUND_S:g} s", remedy="Try again on an idle machine")
        return Turn(
            session_s=cluster.session_s,
            job_s=ready - began,
            grant_s=granted - ready,
            ordered=rows[0],
            plain=rows[1],
            again_s=_kills(plan, ordered, cluster.servers, settings.domain, client),
        )


def _kills(plan: Plan, running: Receiver, servers: str, domain: str, client: str) -> Floats:
    """Returns a row per kill, with the seconds until the next process's grant and until its first event."""
    found: list[tuple[float, float]] = []
    with ExitStack() as stack:
        stack.enter_context(Worker(publish_paced, servers, TOPICS, plan.rate, plan.kills * 2 * _BOUND_S))
        for number in range(plan.kills):
            seen = 0 if number else plan.rate * plan.until_s[-1]
            running.all_of(seen + plan.rate, _BOUND_S)  # Waits until events are flowing.
            killed = time.time()
            running.kill()
            running = stack.enter_context(Receiver(receive_ordered, servers, TOPICS, domain, client))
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
    delays_ms = (rows[:, 1] - rows[:, 0]) * 1_000
    return [delays_ms[part == number] for number in range(len(until_s))]


def summary(until_s: tuple[int, ...], turns: Mapping[str, list[Turn]]) -> dict[str, Any]:
    """Returns the JSON output, with each interval's median and maximum over all trials."""
    rows = {client: [turn.ordered for turn in found] for client, found in turns.items()}
    rows[PLAIN] = [turn.plain for found in turns.values() for turn in found]
    parts = {kind: [parts_of(each, until_s) for each in found] for kind, found in rows.items()}
    together = {kind: [np.concatenate(part) for part in zip(*found, strict=True)] for kind, found in parts.items()}
    return {
        "until_s": list(until_s),
        "starts_s": {
            client: {
                name: float(np.median([getattr(turn, name) for turn in found]))
                for name in ("session_s", "job_s", "grant_s")
            }
            for client, found in turns.items()
        },
        "again_s": {
            client: {
                name: {"median": float(np.median(column)), "largest": float(column.max())}
                for name, column in zip(
                    ("grant", "event"), np.concatenate([turn.again_s for turn in found]).T, strict=True
                )
            }
            for client, found in turns.items()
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
