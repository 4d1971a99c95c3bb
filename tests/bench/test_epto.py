"""The EpTO simulator, checked against a line-by-line transcription of the paper's algorithms."""

import json
import math
from dataclasses import replace
from random import Random

import numpy as np
import pytest

from totalorder.bench.epto import command
from totalorder.bench.epto.measure import deliveries, keys_of, measure
from totalorder.bench.epto.processes import Process
from totalorder.bench.epto.scenario import Algorithm, Network, Scenario, any_hole_bound, hole_bound, paper_ttl
from totalorder.bench.epto.simulator import Simulation
from totalorder.bench.epto.views import CYCLON_VIEW, CyclonViews
from totalorder.bench.harness.outcome import Request, Size


class Transcription(Process):
    """Algorithms 1 to 3 with dictionaries, comparing whole keys. It shares no logic with the simulator's processes."""

    def __init__(self, events, ttl, key_of):
        super().__init__(events, ttl, observed=True)
        self.events, self.ttl, self.key_of = events, ttl, key_of
        self.next_ball, self.received, self.delivered, self.last, self.rounds = {}, {}, {}, (), 0

    def broadcast(self, event):
        self.next_ball[event] = 0

    def round(self, now, received):
        for ball in received:
            for event in np.flatnonzero(ball).tolist():
                if (ttl := int(ball[event]) - 1) < self.ttl:
                    self.next_ball[event] = max(ttl, self.next_ball.get(event, 0))
        ball, self.next_ball = {event: ttl + 1 for event, ttl in self.next_ball.items()}, {}
        self.order_events(ball)
        self.rounds += 1
        if all(ttl >= self.ttl for ttl in ball.values()):
            return None  # Nobody would use this ball, and sending it would draw other random numbers.
        return np.array([ball.get(event, -1) + 1 for event in range(self.events)], np.uint8)

    def order_events(self, ball):
        self.received = {event: ttl + 1 for event, ttl in self.received.items()}
        for event, ttl in ball.items():
            if event not in self.delivered and self.key_of(event) >= self.last:
                self.received[event] = max(ttl, self.received.get(event, 0))
        queued = min((self.key_of(e) for e, ttl in self.received.items() if ttl <= self.ttl), default=(math.inf,))
        for event in sorted(self.received, key=self.key_of):
            if self.received[event] > self.ttl and self.key_of(event) <= queued:
                del self.received[event]
                self.delivered[event], self.last = self.rounds, self.key_of(event)


@pytest.mark.parametrize("ttl", [2, 3, 8])
@pytest.mark.parametrize("faults", [{}, {"loss": 0.3, "churn": 0.05}])
def test_the_simulator_delivers_what_the_printed_algorithm_delivers(ttl, faults):
    scenario = Scenario(processes=20, algorithm=Algorithm.GLOBAL, ttl=ttl, broadcast=0.15, count_copies=True, **faults)

    def key_of(event):
        return printed.timestamps[event], printed.sources[event], event

    printed = Simulation(scenario, 1, lambda events, ttl, observed: Transcription(events, ttl, key_of))
    fast = Simulation(replace(scenario, count_copies=False), 1).run()
    expected = [list(node.process.delivered.items()) for node in printed.run().nodes]
    assert sum(map(len, expected)) > 200
    for node, delivered in zip(fast.nodes, expected, strict=True):
        found = deliveries(node.process, keys_of(fast), scenario)
        assert [(event, number) for number, event, late in found if not late] == delivered


def test_a_logical_clock_exceeds_every_timestamp_that_its_process_has_seen():
    run = Simulation(Scenario(processes=20, algorithm=Algorithm.LOGICAL, ttl=8, broadcast=0.2), 0).run()
    compared = 0
    for event, source in enumerate(run.sources):
        process = run.nodes[source].process
        seen = process.arrived < np.searchsorted(process.times, run.born[event])
        assert (run.timestamps[seen] < run.timestamps[event]).all()
        compared += seen.sum()
    assert compared > 100
    assert len(set(run.timestamps)) < len(run.timestamps), "concurrent events share a timestamp"


def test_holes_are_counted_and_every_pair_is_accounted_for():
    scenario = Scenario(processes=40, algorithm=Algorithm.GLOBAL, ttl=2, broadcast=0.2, loss=0.8)
    result = measure(scenario, [0])
    assert result.late > 0
    assert result.absent > 0
    assert len(result.delays) + result.late + result.absent == result.pairs == 40 * 80
    result = measure(replace(scenario, ttl=12, loss=0), [0])
    assert (result.late, result.absent) == (0, 0)


def test_an_edge_group_relays_each_event_once_and_holds_it_for_its_own_rounds():
    result = measure(
        Scenario(processes=40, algorithm=Algorithm.EDGE, ttl=8, network=Network.LAN, count_copies=True), [0]
    )
    assert result.copies == result.fanout
    assert (result.delays - result.unordered).min() == pytest.approx(7 * 125, rel=0.01)


def test_ttl_and_hole_bounds_match_known_values():
    assert [paper_ttl(100, algorithm) for algorithm in (Algorithm.GLOBAL, Algorithm.LOGICAL)] == [15, 30]
    assert hole_bound(4, 1) == pytest.approx(0.75**8)
    assert any_hole_bound(4, 1) == pytest.approx(4 * 0.75**8)


def test_the_latencies_have_the_mean_and_deviation_of_the_paper():
    latencies = Network.WAN.latencies(np.random.default_rng(0), 100_000)
    assert (latencies.mean(), latencies.std()) == pytest.approx((157, 119), abs=3)


def test_cyclon_purges_dead_processes_and_spreads_newcomers():
    views = CyclonViews(100, Random(0))
    for index in range(20):
        views.replace(index, 100 + index)
    for _ in range(60):
        for process in views.alive:
            views.shuffle(process)
    assert {peer for view in views.views.values() for peer in view} == set(views.alive)
    assert all(owner not in view and len(view) <= CYCLON_VIEW for owner, view in views.views.items())


@pytest.mark.long
@pytest.mark.slow
def test_the_command_writes_plots_and_data(tmp_path):
    outcome = command.run(Request(size=Size.SMOKE, out=tmp_path))
    *plots, data = outcome.write()
    assert [path.read_bytes()[:4] for path in plots] == [b"\x89PNG"] * 4
    assert set(json.loads(data.read_text())) == {"3", "6", "7a", "7b", "8", "9", "10", "hold"}
    assert all(len(row) == len(table.columns) for table in outcome.tables for row in table.rows)
