"""Overlapping processes of one id in any interleaving: every redelivery is tagged, and no tag is spurious.

More seeds: TOTALORDER_SIM_FROM=1000 TOTALORDER_SIM_TO=9000 pytest tests/simulation/test_takeovers.py
"""

import os
import traceback

import pytest
from sim.takeovers import TakeoverSimulation

pytestmark = pytest.mark.slow

SEEDS = range(int(os.environ.get("TOTALORDER_SIM_FROM", "0")), int(os.environ.get("TOTALORDER_SIM_TO", "60")))
STEPS = 800


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seeds", [SEEDS[::3], pytest.param([*SEEDS[1::3], *SEEDS[2::3]], marks=pytest.mark.long)])
def test_overlapping_processes_of_an_id_never_deliver_twice_without_a_flag(seeds) -> None:
    delivered, failed = 0, []
    for seed in seeds:
        try:
            sim = TakeoverSimulation(seed)
            sim.run(STEPS)
            sim.heal()
            delivered += sim.check()
        except Exception:
            failed.append((seed, traceback.format_exc()))
    if failed:
        seed, trace = failed[0]
        pytest.fail(f"{len(failed)} of {len(seeds)} runs, first seed {seed}:\n{trace}", pytrace=False)
    assert delivered > 10 * len(seeds)
