"""Seeded runs of one to five replicas with faults. `agreement.checker` has the guarantees."""

import os

import pytest
from agreement.simulation import Simulation

_SEEDS_PER_TEST = 20
_LAST_SEED = int(os.environ.get("AGREEMENT_SEEDS", "4000"))


@pytest.mark.parametrize(
    "first",
    [
        pytest.param(first, marks=() if first < 100 else pytest.mark.long)
        for first in range(0, _LAST_SEED, _SEEDS_PER_TEST)
    ],
)
def test_replicas_agree_or_stop_and_one_goes_on(first):
    for seed in range(first, first + _SEEDS_PER_TEST):
        simulation = Simulation(seed)
        try:
            simulation.run()
        except Exception as error:
            error.add_note(f"Simulation({seed}).run() has failed: {simulation}")
            raise
