"""The simulation of the paper's five sites, and the demo's comparison."""

from dataclasses import replace

import numpy as np
import pytest

from totalorder.bench.sites.chain import routes_of, run_chain
from totalorder.bench.sites.deployment import TOPICS, Population, server_of
from totalorder.bench.sites.merge import delivery_times, run_merge, slice_times
from totalorder.demo.sites.run import AIRPORTS, judge, judge_loss
from totalorder.sites.core.items import Item
from totalorder.sites.core.merge import Merge
from totalorder.sites.core.position import AFTER_ALL, Cursor, FederationPosition
from totalorder.sites.core.schedule import Phase


def test_the_delivery_rule_of_the_simulation_is_that_of_the_merge():
    rng, ranks = np.random.default_rng(1), {"a": 0, "b": 1, "c": 2}
    slices = [slice_times(rng.uniform(9, 900, count), 1_500, 1 + rank) for rank, count in enumerate((90, 9, 2))]
    arrivals = [np.maximum.accumulate(own + rng.uniform(5, 120, len(own))) for own in slices]
    start = FederationPosition("f", 0, AFTER_ALL, 0, 0, tuple(Cursor(site, "0" * 6, 0, 0) for site in ranks))
    merge, delivered = Merge(ranks, start, (Phase(0, dict.fromkeys(ranks, frozenset("t"))),)), {}
    news = [(at, int(ms), site) for site, n in ranks.items() for at, ms in zip(arrivals[n], slices[n], strict=True)]
    for at, time_ms, site in sorted(news):
        merge.lanes[site].add([Item(time_ms, time_ms, "t", None)], time_ms, time_ms, at)
        while (lane := merge.peek(at)) is not None:
            delivered[merge.take(lane).time_ms] = at
    assert len(delivered) > 70
    assert delivery_times(np.array(list(delivered)), slices, arrivals).tolist() == list(delivered.values())


def test_a_timestamp_starts_at_its_topic_and_only_moves_up():
    deployment = Population(shape=0.901, size=10)
    routes, _ = routes_of(deployment)
    for topic in range(TOPICS):
        servers = [stop.server for stop in routes[topic]]
        assert servers[0] == server_of(topic)
        assert servers == sorted(set(servers), reverse=True)
    chain, merge = (run(deployment, 1_000, 1.0) for run in (run_chain, run_merge))
    assert chain.forwarded[0] == 0 < chain.forwarded[4]
    assert merge.per_s == pytest.approx(1_000, rel=0.15)
    assert 20 < merge.local_ms < 30  # two near links and half a sampling period


@pytest.mark.parametrize(("last", "is_ok"), [([0, 1, 2], True), ([0, 2, 1], False), ([0, 1], False)])
def test_the_demo_fails_if_one_airport_differs(last, is_ok):
    received = {f"{kind}-{at}": [(n, 1.0) for n in range(3)] for kind in ("plain", "federation") for at in AIRPORTS}
    assert judge(received | {"federation-LGA": [(n, 1.0) for n in last]}, 3).ok == is_ok


@pytest.mark.parametrize(
    ("one", "other", "is_ok"),
    [
        ([0, 2, 1], [0, 2, 1], True),
        ([0, 2, 1], [0, 1, 2], False),
        ([0, 2, 1], [0, 1], False),
        ([0, 3, 1], [0, 3, 1], False),
        ([0], [0], False),
    ],
)
def test_the_demo_fails_if_the_survivors_differ_or_lack_an_event(one, other, is_ok):
    received = {f"{kind}-{at}": [(0, 1.0)] for kind in ("plain", "federation") for at in AIRPORTS}
    assert replace(judge(received, 1), loss=judge_loss([one, other], 2)).ok == is_ok
