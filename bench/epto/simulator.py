"""A discrete-event simulation of processes that exchange balls in unsynchronized rounds."""

import heapq
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random

import numpy as np
from numpy.typing import NDArray

from totalorder.bench.epto.processes import Ball, EdgeProcess, PaperProcess, Process
from totalorder.bench.epto.scenario import DRIFT, ROUND_TICKS, Algorithm, Scenario
from totalorder.bench.epto.views import CyclonViews, PerfectViews
from totalorder.edge.core.order import fanout

MAX_OBSERVED = 500
"""In a larger system all processes disseminate, but only this many are measured."""
SETTLE_ROUNDS = 14
"""The simulation runs for at most TTL plus this many rounds after the last broadcast."""
_CYCLON_WARM_UP_ROUNDS = 20
_LATENCY_DRAWS = 1 << 14


@dataclass(slots=True)
class Node:
    """A process and its place in the network. The inbox has each ball's arrival time and largest timestamp."""

    process: Process
    joined: float
    left: float = math.inf
    clock: int = 0
    inbox: list[tuple[float, Ball, int]] = field(default_factory=list)


class Simulation:
    """One run of a scenario. The same seed gives the same run.

    Attributes:
        nodes: Every process that ever existed. Its index is its id.
        born: The time of each event's broadcast, in increasing order.
        timestamps: The timestamp of each event.
        sources: The process that broadcast each event.
        fanout: The number of peers that get each ball.
    """

    def __init__(self, scenario: Scenario, seed: int, factory: Callable[..., Process] | None = None) -> None:
        self.scenario, self.fanout = scenario, fanout(scenario.processes)
        self._random, self._numbers = Random(seed), np.random.default_rng(seed)
        self._factory = factory or (EdgeProcess if scenario.algorithm is Algorithm.EDGE else PaperProcess)
        self._logical = scenario.algorithm is Algorithm.LOGICAL
        self._views = (CyclonViews if scenario.cyclon else PerfectViews)(scenario.processes, self._random)
        self._latency = self._latencies()
        self._agenda: list[tuple[float, int, Callable[[float, int], None], int]] = []
        self._scheduled = 0

        start = (_CYCLON_WARM_UP_ROUNDS if scenario.cyclon else 1) * ROUND_TICKS
        events = max(1, round(scenario.processes * scenario.broadcast * scenario.rounds))
        self.born: NDArray[np.float64] = start + np.sort(self._numbers.random(events)) * scenario.rounds * ROUND_TICKS
        self.timestamps = np.zeros(events, np.int64)
        self.sources = np.zeros(events, np.int64)
        self._end: float = start + (scenario.rounds + scenario.ttl + SETTLE_ROUNDS) * ROUND_TICKS
        self.nodes: list[Node] = []

    def run(self) -> "Simulation":
        """Runs to the end, and returns itself."""
        for _ in range(self.scenario.processes):
            self._join(0)
        for event, time in enumerate(self.born.tolist()):
            self._at(time, self._broadcast, event)
        if self.scenario.churn:
            self._at(ROUND_TICKS, self._churn, round(self.scenario.churn * self.scenario.processes))
        if not self.scenario.count_copies:
            self._at(float(self.born[-1]), self._end_if_stable, 0)
        while self._agenda[0][0] < self._end:
            now, _, action, argument = heapq.heappop(self._agenda)
            action(now, argument)
        return self

    def _at(self, time: float, action: Callable[[float, int], None], argument: int) -> None:
        self._scheduled += 1
        heapq.heappush(self._agenda, (time, self._scheduled, action, argument))

    def _end_if_stable(self, now: float, _: int) -> None:
        """Balls circulate long after every event is stable everywhere, but they change no delivery any more."""
        processes = (node.process for node in self.nodes if node.process.observed)
        if all(process.stable.max() < len(process.times) for process in processes):
            self._end = now
        self._at(now + ROUND_TICKS, self._end_if_stable, 0)

    def _latencies(self) -> Iterator[float]:
        """Yields the latency of one ball after another. A lost ball has an infinite latency."""
        while True:
            latencies = self.scenario.network.latencies(self._numbers, _LATENCY_DRAWS)
            latencies[self._numbers.random(_LATENCY_DRAWS) < self.scenario.loss] = math.inf
            yield from latencies.tolist()

    def _join(self, now: float) -> int:
        number = len(self.nodes)
        observed = number < MAX_OBSERVED or self.scenario.processes <= MAX_OBSERVED
        self.nodes.append(Node(self._factory(len(self.born), self.scenario.ttl, observed=observed), joined=now))
        self.nodes[number].process.join_after(int(np.searchsorted(self.born, now)))
        self._at(now + self._random.uniform(0, ROUND_TICKS), self._round, number)
        return number

    def _churn(self, now: float, count: int) -> None:
        for index in self._random.sample(range(self.scenario.processes), count):
            leaving = self.nodes[self._views.alive[index]]
            leaving.left, leaving.inbox = now, []
            self._views.replace(index, self._join(now))
        self._at(now + ROUND_TICKS, self._churn, count)

    def _broadcast(self, now: float, event: int) -> None:
        source = self._random.choice(self._views.alive)
        node = self.nodes[source]
        if self._logical:
            node.clock = max([node.clock, *(latest for arrival, _, latest in node.inbox if arrival <= now)]) + 1
        self.timestamps[event], self.sources[event] = node.clock if self._logical else int(now), source
        node.process.broadcast(event)

    def _round(self, now: float, number: int) -> None:
        node = self.nodes[number]
        if node.left <= now:
            return
        self._at(now + ROUND_TICKS * self._random.uniform(1 - DRIFT, 1 + DRIFT), self._round, number)
        self._views.shuffle(number)
        received = [message for message in node.inbox if message[0] <= now]
        node.inbox = [message for message in node.inbox if message[0] > now]
        ball = node.process.round(now, [ball for _, ball, _ in received])
        clocks_matter = self._logical and now <= self.born[-1]
        if clocks_matter:
            node.clock = max([node.clock, *(latest for _, _, latest in received)])
        if ball is None:
            return
        latest = int(self.timestamps[ball > 0].max()) if clocks_matter else 0
        for peer, latency in zip(self._views.peers(number, self.fanout), self._latency, strict=False):
            receiver = self.nodes[peer]
            if latency < math.inf and receiver.left > now:
                receiver.inbox.append((now + latency, ball, latest))
