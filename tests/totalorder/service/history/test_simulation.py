"""Seeded runs of one to five replicas with faults. `agreement.checker` has the guarantees."""

import os

import pytest
from agreement.simulation import Simulation

_RARE = [133, 249, 453, 580, 609, 1215]
"""Each kills a mutant that the first seeds do not."""
_END = int(os.environ.get("AGREEMENT_SEEDS", "4000"))


@pytest.mark.parametrize(
    "seeds",
    [range(90), _RARE, *(pytest.param(range(at, at + 100), marks=pytest.mark.long) for at in range(90, _END, 100))],
    ids=lambda seeds: f"from {seeds[0]}",
)
def test_replicas_agree_or_stop_and_one_goes_on(seeds):
    for seed in seeds:
        simulation = Simulation(seed)
        try:
            simulation.run()
        except Exception as error:
            error.add_note(f"Simulation({seed}).run() has failed: {simulation}")
            raise
