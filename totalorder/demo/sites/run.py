"""Publishes each airport's departures at its own site, compares the three regions' services, and loses a region."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import combinations
from statistics import median

from rich.console import Console
from rich.table import Table

from totalorder.demo.flights import load_events
from totalorder.demo.sites.deployment import TIMEOUT_S, Deployment, deployed, topic_of
from totalorder.demo.sites.regions import JOB_FLAGS, ORDERED, Regions
from totalorder.local.processes import Process

AIRPORTS = ("EWR", "JFK", "LGA")
_SURVIVORS, _LOST = AIRPORTS[:2], AIRPORTS[2]
_KINDS = {"plain": "Plain consumers", "federation": "totalorder"}
_WARM_UPS = 2
"""Live delivery starts with a domain's first batch, which takes a new JVM several seconds."""
_LOSS_EVENTS, _LOSS_S = 300, 6.0
"""The number of departures around the loss, and how long they take. The region is destroyed after half of that time."""
_SEAL_TIMEOUT_S = 10.0

Schedule = Sequence[tuple[float, str, str]]


@dataclass(frozen=True, kw_only=True)
class Loss:
    """What the surviving regions received around the loss of the third.

    Attributes:
        agree: Whether they received the same events in the same order.
        is_complete: Whether each received its own and the other's events once, and the third's without a gap.
        kept: The number of the third's events that they have.
    """

    agree: bool
    is_complete: bool
    kept: int


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """What the readers received.

    Attributes:
        events: The number of published events.
        differing: For each kind of reader and pair of airports, the number of places where their sequences differ.
        latency_ms: The median latency of each kind of reader.
        is_complete: Whether every totalorder subscriber received each event exactly once.
        loss: What the survivors received afterwards, when a region was destroyed.
    """

    events: int
    differing: Mapping[str, Mapping[str, int]]
    latency_ms: Mapping[str, float]
    is_complete: bool
    loss: Loss | None = None

    @property
    def ok(self) -> bool:
        """Whether the totalorder subscribers received all events in one order."""
        has_survived = self.loss is None or (self.loss.agree and self.loss.is_complete)
        return has_survived and self.is_complete and not any(self.differing["federation"].values())

    def as_json(self) -> dict[str, object]:
        """Returns the result of `--json`."""
        return {"ok": self.ok, **asdict(self)}


def judge(received: Mapping[str, Sequence[tuple[int, float]]], events: int) -> Verdict:
    """Compares the event numbers and latencies of the readers, which are named like "plain-JFK"."""
    orders = {name: [number for number, _ in found] for name, found in received.items()}

    def differing(one: list[int], other: list[int]) -> int:
        return sum(a != b for a, b in zip(one, other, strict=False)) + abs(len(one) - len(other))

    return Verdict(
        events=events,
        differing={
            kind: {
                f"{a} and {b}": differing(orders[f"{kind}-{a}"], orders[f"{kind}-{b}"])
                for a, b in combinations(AIRPORTS, 2)
            }
            for kind in _KINDS
        },
        latency_ms={kind: median(ms for at in AIRPORTS for _, ms in received[f"{kind}-{at}"]) for kind in _KINDS},
        is_complete=all(sorted(orders[f"federation-{at}"]) == list(range(events)) for at in AIRPORTS),
    )


def judge_loss(orders: Sequence[Sequence[int]], events: int) -> Loss:
    """Compares the survivors' event numbers. Those below `events` are their own, and the lost region's follow."""
    kept = max(0, len(orders[0]) - events)
    return Loss(
        agree=all(order == orders[0] for order in orders),
        is_complete=all(sorted(order) == list(range(events + kept)) for order in orders),
        kept=kept,
    )


def render(verdict: Verdict) -> Table:
    """Returns the table that the demo prints."""
    outcome = "one order at all airports, with every event once" if verdict.ok else "FAILED"
    title = f"{verdict.events:,} departures at three sites, 100 ms apart"
    table = Table("", *_KINDS.values(), title=title, caption=f"totalorder: {outcome}")
    for pair in verdict.differing["plain"]:
        table.add_row(f"Places where {pair} differ", *(f"{verdict.differing[kind][pair]:,}" for kind in _KINDS))
    table.add_row("Median latency", *(f"{verdict.latency_ms[kind]:,.0f} ms" for kind in _KINDS))
    if (loss := verdict.loss) is not None:
        table.add_row(f"Without {_LOST}, {' and '.join(_SURVIVORS)} agree", "", "yes" if loss.agree else "NO")
        table.add_row(f"Last departures of {_LOST} that they keep", "", f"{loss.kept:,}")
    return table


def run_demo(*, events: int, publish_s: float, console: Console) -> Verdict:
    """Runs the demo with up to `events` departures."""
    # At least half of the events are departures, and all of those are from the three airports.
    departures = [event for event in load_events(2 * events) if not event.arrived][:events]
    schedule = [
        (at * publish_s / len(departures), event.airport, event.to_json().decode())
        for at, event in enumerate(departures)
    ]
    clusters = [[airport] for airport in AIRPORTS]
    with deployed(clusters, console.print, topics=[ORDERED], job_flags=JOB_FLAGS) as deployment:
        console.print("starting an export, a local service and a plain consumer of all three sites at each airport")
        regions = Regions(deployment, [f"{airport}/{topic_of(airport)}" for airport in AIRPORTS])
        readers = _start_readers(deployment, regions)

        console.print("waiting for the jobs' first batches")
        for count in range(1, _WARM_UPS + 1):
            deployment.publish([(0.0, airport, "") for airport in AIRPORTS])
            deployment.collect(readers, dict.fromkeys(readers, count * len(AIRPORTS)))

        console.print(f"publishing {len(schedule):,} departures in {publish_s:g} s")
        deployment.publish(schedule)
        counts = dict.fromkeys(readers, _WARM_UPS * len(AIRPORTS) + len(schedule))
        verdict = judge(deployment.collect(readers, counts), len(schedule))

        services = {name: readers.pop(name) for name in (f"federation-{airport}" for airport in _SURVIVORS)}
        for reader in readers.values():
            deployment.processes.crash(reader)
        return replace(verdict, loss=_lose_region(deployment, regions, services, schedule[:_LOSS_EVENTS], console))


def _start_readers(deployment: Deployment, regions: Regions) -> dict[str, Process]:
    for airport in AIRPORTS:
        regions.start_export(airport)
    for airport in AIRPORTS:
        regions.active_export(airport)

    specs: dict[str, dict[str, object]] = {}
    for at in AIRPORTS:
        specs[f"federation-{at}"] = {"kind": "region", "federation": deployment.direct, "sites": [at], "live": True}
        specs[f"plain-{at}"] = {"kind": "plain", "federation": regions.file(at), "sites": AIRPORTS}
    return deployment.start_readers(specs)


def _lose_region(
    deployment: Deployment, regions: Regions, services: Mapping[str, Process], schedule: Schedule, console: Console
) -> Loss:
    """Publishes some departures again, and destroys a region meanwhile."""
    timed = [(at * _LOSS_S / len(schedule), site, value) for at, (_, site, value) in enumerate(schedule)]
    surviving = [event for event in timed if event[1] != _LOST]
    deployment.publish(surviving)
    doomed = deployment.publish([event for event in timed if event[1] == _LOST], first=len(surviving))
    time.sleep(_LOSS_S / 2)

    console.print(f"destroying the region {_LOST} with its data; the others now wait for it")
    regions.destroy(_LOST)
    deployment.processes.crash(doomed)
    console.print(f"running `totalorder sites seal {_LOST}`")
    seal = regions.seal(_LOST, _SEAL_TIMEOUT_S)
    for airport in seal.short:
        console.print(f"{airport} lacks the last slices of {_LOST}: running `totalorder export --catch-up-from`")
        regions.catch_up(airport, seal)
        regions.start_export(airport)

    # This event follows the seal, so a service that has it has all that it will get from the lost region.
    deployment.publish([(0.0, _SURVIVORS[0], "")], first=-1)
    orders: dict[str, list[int]] = {name: [] for name in services}

    def have_all() -> bool:
        for name, found in deployment.collect(services, dict.fromkeys(services, 0)).items():
            orders[name] += [number for number, _ in found]
        return all(set(order) >= set(range(-1, len(surviving))) for order in orders.values())

    deployment.processes.until(have_all, what="Delivery after the seal", timeout_s=TIMEOUT_S)
    return judge_loss([[number for number in order if number >= 0] for order in orders.values()], len(surviving))
