"""Processes of one id resume and race without the job, also against a release that cannot.

More seeds: TOTALORDER_SIM_FROM=1000 TOTALORDER_SIM_TO=2000 pytest tests/simulation/test_outages.py
"""

import os
import traceback
from functools import partial

import pytest
from releases.imported import subscriber_of
from sim.outage_checker import check, check_audits
from sim.outages import OutageSimulation

from totalorder.sequencer.engine import step

SEEDS = range(int(os.environ.get("TOTALORDER_SIM_FROM", "0")), int(os.environ.get("TOTALORDER_SIM_TO", "200")))
EARLIER = "0.5.0-b187d39d"
STEPS = 2_500


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("has_earlier", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "seeds", [pytest.param(SEEDS[:16], marks=pytest.mark.slow), pytest.param(SEEDS[16:], marks=pytest.mark.long)]
)
def test_racing_processes_keep_the_guarantees_without_the_job(seeds, has_earlier, tmp_path, monkeypatch):
    earlier = subscriber_of(EARLIER, tmp_path) if has_earlier else None
    if has_earlier:  # The job is upgraded last.
        monkeypatch.setattr("sim.sequencer.step", partial(step, stamps_version=4))

    seeds, early, failed = [seed for seed in seeds if seed % 2 == has_earlier], 0, {}
    for seed in seeds:
        try:
            sim = OutageSimulation(seed, tmp_path, earlier)
            sim.race(STEPS)
            early += sum(process.is_early and bool(process.events) for process in sim.processes)
            sim.finish()
            check(sim)
            if seed % 9 == 0:
                check_audits(sim)
        except Exception:
            failed[seed] = traceback.format_exc()
    if failed:
        pytest.fail(f"seeds {list(failed)} of {len(seeds)}, the first with:\n{failed[min(failed)]}", pytrace=False)
    assert early >= len(seeds), "too few racing processes have delivered before their grants"
