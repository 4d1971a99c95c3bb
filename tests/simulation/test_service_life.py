"""Random lives of a service, checked against a model of its guarantees (docs/internals/testing.md)."""

import pytest
from service_life.search import attempt

pytestmark = pytest.mark.slow

FOUND: dict[str, int] = {}
"""Seeds that have found a fault. The mutants in tests/mutants/service_life.toml put those faults back."""


def check(seed):
    if (failure := attempt(seed)) is not None:
        raise AssertionError(str(failure)) from failure.error


@pytest.mark.parametrize("seed", range(24))
def test_a_life_keeps_the_guarantees(seed):
    check(seed)
