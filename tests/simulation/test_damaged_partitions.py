"""Truncations, corrupt batches and their repair: every record is delivered, reported or refused.

More seeds: TOTALORDER_SIM_FROM=1000 TOTALORDER_SIM_TO=2000 pytest tests/simulation/test_damaged_partitions.py
"""

import os

import pytest
from sim.damage_run import DamageRun

SEEDS = range(int(os.environ.get("TOTALORDER_SIM_FROM", "0")), int(os.environ.get("TOTALORDER_SIM_TO", "100")))
IN_CI = (0, 4, 8, 12, 16, 70)
"""Below 25, tests/support/tiers.py leaves only multiples of four in CI. In seed 70, a reader pauses twice in a row."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", [n if n in IN_CI else pytest.param(n, marks=pytest.mark.long) for n in SEEDS])
def test_every_record_is_delivered_reported_or_refused(seed, tmp_path):
    run = DamageRun(seed, tmp_path)
    run.run()
    run.check()
