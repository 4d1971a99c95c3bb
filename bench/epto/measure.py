"""Orders a simulation's events with the edge group's queue, and counts delays and holes."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from totalorder.bench.epto.processes import NEVER, Process
from totalorder.bench.epto.scenario import ROUND_TICKS, Algorithm, Scenario
from totalorder.bench.epto.simulator import SETTLE_ROUNDS, Simulation
from totalorder.edge.core.order import OrderQueue

Key = tuple[int, int, int]
"""An event's timestamp, its source and its index in the simulation."""


@dataclass(frozen=True, kw_only=True)
class Result:
    """What some runs of a scenario gave. It counts pairs of a measured process and an event.

    Attributes:
        scenario: The scenario.
        fanout: The number of peers that got each ball.
        pairs: The pairs in which the process was alive from the broadcast until the event had settled.
        delays: The ticks from broadcast to delivery, for each pair that was delivered in order.
        unordered: The ticks from broadcast to the round in which the event arrived.
        late: Pairs in which the event arrived after its turn. The paper drops it, and an edge group tags it.
        absent: Pairs in which the event was not delivered by the end of the run or of the process.
        copies: The copies of each event that were sent, per process, if the scenario counts them.
    """

    scenario: Scenario
    fanout: int
    pairs: int
    delays: NDArray[np.float64]
    unordered: NDArray[np.float64]
    late: int
    absent: int
    copies: float | None

    @property
    def median(self) -> float:
        """The median delay in ticks."""
        return float(np.median(self.delays))

    def summary(self) -> dict[str, Any]:
        """Returns the figures without the samples."""
        return {
            **vars(self.scenario),
            **{name: getattr(self, name) for name in ("fanout", "pairs", "late", "absent", "copies")},
            "p50": self.median,
            "p99": float(np.percentile(self.delays, 99)),
            "unordered_p50": float(np.median(self.unordered)),
        }


def keys_of(simulation: Simulation) -> list[Key]:
    """Returns the key of each event."""
    pairs = zip(simulation.timestamps.tolist(), simulation.sources.tolist(), strict=True)
    return [(timestamp, source, event) for event, (timestamp, source) in enumerate(pairs)]


def deliveries(process: Process, keys: Sequence[Key], scenario: Scenario) -> Iterator[tuple[int, int, bool]]:
    """Yields the round, the event and the late flag of each delivery at one process.

    Each event enters the queue with the age that makes it stable in its recorded round. That equals raising its age
    whenever a ball has a larger ttl, because such a ball always arrives before the round that it makes stable.
    """
    hold = scenario.ttl if scenario.algorithm is Algorithm.EDGE else scenario.ttl + 1
    queue = OrderQueue[Key](hold)
    stable = process.stable.tolist()
    for number in range(len(process.times)):
        queue.tick()
        for event in np.flatnonzero(process.arrived == number).tolist():
            queue.add(keys[event], age=hold - (stable[event] - number))
        for key, late in queue.release():
            yield number, key[2], late


def measure(scenario: Scenario, seeds: Sequence[int]) -> Result:
    """Runs the scenario once for each seed, and pools the results."""
    delays, unordered, copies = [], [], []
    pairs = late = absent = fanout = 0
    for seed in seeds:
        simulation = Simulation(scenario, seed).run()
        keys, born, fanout = keys_of(simulation), simulation.born, simulation.fanout
        settled = born + (scenario.ttl + SETTLE_ROUNDS) * ROUND_TICKS
        observed = [node for node in simulation.nodes if node.process.observed]
        sent = np.ones(len(born), bool)
        if scenario.churn:  # A source may leave before its next round. No process has that event, so all agree.
            sent = np.any([node.process.arrived < NEVER for node in observed], axis=0)
        for node in observed:
            counted = sent & (node.joined <= born) & (settled <= node.left)
            if not counted.any():
                continue
            times, arrived = np.array(node.process.times), node.process.arrived
            rounds, is_late = np.full(len(born), NEVER), np.zeros(len(born), bool)
            for number, event, was_late in deliveries(node.process, keys, scenario):
                rounds[event], is_late[event] = number, was_late
            received, in_order = counted & (arrived < NEVER), counted & (rounds < NEVER) & ~is_late
            delays.append(times[rounds[in_order]] - born[in_order])
            unordered.append(times[arrived[received]] - born[received])
            pairs += int(counted.sum())
            late += int((counted & is_late).sum())
            absent += int((counted & (rounds == NEVER)).sum())
        total = sum(node.process.copies for node in simulation.nodes)
        copies.append(total * fanout / scenario.processes / len(born))
    return Result(
        scenario=scenario,
        fanout=fanout,
        pairs=pairs,
        delays=np.concatenate(delays),
        unordered=np.concatenate(unordered),
        late=late,
        absent=absent,
        copies=float(np.mean(copies)) if scenario.count_copies else None,
    )
