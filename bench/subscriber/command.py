"""`totalorder bench subscriber`: compares a Subscriber with its underlying Kafka clients on a backlog.

The sequencer stamps all events before reading starts and is idle afterwards. Rates are events per CPU second of the
reading process, summed over its threads, so the broker's work does not count.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

from totalorder.bench.harness.batches import BatchTimes
from totalorder.bench.harness.cluster import Cluster
from totalorder.bench.harness.latency import READY_TIMEOUT_S
from totalorder.bench.harness.load import fill
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, progress
from totalorder.bench.harness.worker import Task
from totalorder.bench.subscriber import handlers, sync
from totalorder.bench.subscriber.readers import (
    COMMITTING,
    OWN_LOOPS,
    READERS,
    SAVING_EACH,
    Reader,
    ReadResult,
    read,
    subscribe,
)
from totalorder.errors import Error

LAYOUTS = {"even": ("a", "b", "c", "d"), "skewed": ("e", "f", "g", "h"), "faces": ("i", "j", "k", "l")}
"""The topics of each layout, with one partition each. In "skewed", the first topic has nearly all events. "faces" is an
even layout that is read through every API, so its backlog is shorter.
"""
_TOPICS = tuple(topic for topics in LAYOUTS.values() for topic in topics)
_SHORTER = 10
_DOMAIN = "subscriber"
_SKEW = 32
"""In the skewed layout, each topic except the first gets one in this many events."""
_SMALL = 0.01
_STAMPS_TIMEOUT_S = 300.0
_READ_TIMEOUT_S = 600.0
_AIMS = {"poll_batch": {"kafka-python": 0.8, "confluent": 0.5}, "iterator": {"kafka-python": 0.5, "confluent": 0.2}}
"""The JSON field `aim`: a reference fraction of the plain client's rate, by API and client."""
_BEST = {"kafka-python": "poll", "confluent": "poll"}
"""The plain client's API that the Subscriber is compared with."""


@dataclass(frozen=True, kw_only=True)
class SubscriberPlan:
    """The size of a run: `events` per layout, `rounds` trials per reader, and `idle_s` of idle time after each trial.

    `faces` lists the readers of the layout with that name.
    """

    layouts: tuple[str, ...]
    events: int
    rounds: int
    idle_s: float
    faces: tuple[Reader, ...] = (*READERS, *OWN_LOOPS, *COMMITTING, *SAVING_EACH)

    def events_of(self, layout: str) -> int:
        """Returns the number of events in the layout's backlog."""
        return self.events // _SHORTER if layout == "faces" else self.events

    def readers_of(self, layout: str) -> tuple[Reader, ...]:
        """Returns the readers of the layout."""
        return self.faces if layout == "faces" else READERS


# Each reader takes seconds to start, so the smoke run skips those whose code the SAVING_EACH readers also run.
_FEWER = (*(reader for reader in READERS if not reader.is_ordered), *OWN_LOOPS, *SAVING_EACH)
PLANS = {
    Size.SMOKE: SubscriberPlan(layouts=("faces",), events=20_000, rounds=1, idle_s=0.1, faces=_FEWER),
    Size.QUICK: SubscriberPlan(layouts=tuple(LAYOUTS), events=150_000, rounds=1, idle_s=5),
    Size.FULL: SubscriberPlan(layouts=tuple(LAYOUTS), events=1_000_000, rounds=2, idle_s=6),
}


Found = Mapping[str, Mapping[Reader, Sequence[ReadResult]]]
"""Readings by layout."""


def run(request: Request) -> Outcome:
    """Runs the parts that `--only` names, or all, on one broker."""
    parts = {
        "readers": (_TOPICS, _readers),
        "handlers": (handlers.TOPICS, handlers.run),
        "sync": (sync.TOPICS, sync.run),
    }
    only = request.parts(list(parts))
    chosen = [part for name, part in parts.items() if name in only]
    progress("Starting a broker and Spark")
    with Cluster([topic for topics, _ in chosen for topic in topics]) as cluster:
        outcomes = [measure(cluster, request.size) for _, measure in chosen]
    return Outcome(
        data={key: value for each in outcomes for key, value in each.data.items()},
        tables=[table for each in outcomes for table in each.tables],
        broken=[claim for each in outcomes for claim in each.broken],
    )


def _readers(cluster: Cluster, size: Size) -> Outcome:
    """Runs alternating trials of all readers on the same backlogs."""
    found = _measured(cluster, PLANS[size])
    return Outcome(data=summary(found), tables=tables(found))


def _measured(cluster: Cluster, plan: SubscriberPlan) -> Found:
    with cluster.sequencing(cluster.settings(_DOMAIN, topics=_TOPICS)) as query:
        for layout in plan.layouts:
            topics = LAYOUTS[layout]
            ordered = [reader for reader in plan.readers_of(layout) if reader.is_ordered]
            ids = [_id(layout, reader, trial) for reader in ordered for trial in range(plan.rounds)]
            with Task(subscribe, cluster.servers, topics, _DOMAIN, ids) as subscriber:
                subscriber.receive("Subscribing", READY_TIMEOUT_S)
            progress(f"Publishing {plan.events_of(layout):,} events, {layout}")
            fill(cluster.servers, _skewed(topics) if layout == "skewed" else topics, [None] * plan.events_of(layout))
        BatchTimes(query).until_read(sum(map(plan.events_of, plan.layouts)), _STAMPS_TIMEOUT_S)
        return {layout: _trials(cluster, layout, plan) for layout in plan.layouts}


def _trials(cluster: Cluster, layout: str, plan: SubscriberPlan) -> dict[Reader, list[ReadResult]]:
    found: dict[Reader, list[ReadResult]] = {reader: [] for reader in plan.readers_of(layout)}
    expected = plan.events_of(layout)
    for trial in range(plan.rounds):
        for reader in found:
            id_ = _id(layout, reader, trial)
            arguments = (reader, cluster.servers, LAYOUTS[layout], _DOMAIN, id_, expected, plan.idle_s)
            with Task(read, *arguments) as worker:
                events, reading = worker.receive("Reading the backlog", _READ_TIMEOUT_S)
            if events != expected:
                raise Error(f"Wrong event count: {reader.label} received {events} of {expected} ({layout})")
            progress(f"{layout}, {reader.label}: {_rate(reading):,.0f} events per CPU second")
            found[reader].append(reading)
    return found


def _id(layout: str, reader: Reader, trial: int) -> str:
    return f"{layout}-{reader.client}-{reader.way}-{trial}".replace(" ", "-")


def _skewed(topics: Sequence[str]) -> list[str]:
    """Returns a topic list that repeats the first topic, so that a round-robin publisher produces the skew."""
    first, *others = topics
    return [first] * (_SKEW - len(others)) + others


# --- results ----------------------------------------------------------------------------------------------------------


def _rate(reading: ReadResult) -> float:
    return reading.events / reading.cpu_s


def summary(found: Found) -> dict[str, Any]:
    """Returns the JSON output: medians over all trials, and each rate relative to the plain client's."""
    return {
        layout: {
            f"{'ordered' if reader.is_ordered else 'alone'}_{reader.client}_{reader.way}": _summed(readings, reader, of)
            for reader, readings in of.items()
        }
        for layout, of in found.items()
    }


def _summed(
    readings: Sequence[ReadResult], reader: Reader, beside: Mapping[Reader, Sequence[ReadResult]]
) -> dict[str, Any]:
    figures = {name: median(asdict(each)[name] for each in readings) for name in asdict(readings[0])}
    figures |= {
        "per_cpu_s": median(map(_rate, readings)),
        "per_s": median(each.events / each.wall_s for each in readings),
    }
    if reader.is_ordered:
        alone = Reader(client=reader.client, face=_BEST[reader.client], is_ordered=False)
        figures["of_client"] = figures["per_cpu_s"] / median(map(_rate, beside[alone]))
        figures["aim"] = None if reader.saves_each else _AIMS.get(reader.face, {}).get(reader.client)
    return figures


def tables(found: Found) -> list[Table]:
    """Returns two tables for each layout."""
    data = summary(found)
    return [table for layout, of in found.items() for table in _tables(layout, list(of), data[layout])]


def _share(of_client: float) -> str:
    """Formats a ratio. Small ones, as when every acknowledgement waits for a save, get four decimals."""
    return f"{of_client:.{2 if of_client >= _SMALL else 4}f}"


def _tables(layout: str, readers: Sequence[Reader], data: Mapping[str, Any]) -> tuple[Table, Table]:
    rates, rest = [], []
    for reader, figures in zip(readers, data.values(), strict=True):
        ratio = _share(figures["of_client"]) if reader.is_ordered else "-"
        rates.append((reader.label, f"{figures['per_cpu_s']:,.0f}", ratio, f"{figures['per_s']:,.0f}"))
        rest.append((reader.label, f"{figures['first_s']:.2f}", f"{figures['most_mb']:.0f}", f"{figures['idle']:.1%}"))
    head = f"Cold backlog, {'all APIs' if layout == 'faces' else layout}"
    return (
        Table(
            title=f"{head}: events",
            columns=("reader", "per CPU second", "relative to client", "per second"),
            rows=rates,
        ),
        Table(
            title=f"{head}: start-up and resources",
            columns=("reader", "first event, s", "peak MB", "idle CPU"),
            rows=rest,
        ),
    )
