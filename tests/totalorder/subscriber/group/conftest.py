"""A simulated domain with ten events in each partition."""

import pytest
from consumer_groups.simulated import GroupSimulation


@pytest.fixture
def sim(monkeypatch):
    simulation = GroupSimulation(monkeypatch)
    simulation.fill(10)
    yield simulation
    simulation.kill()
