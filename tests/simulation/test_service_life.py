"""Random lives of a service, checked against a model of its guarantees (docs/internals/testing.md)."""

import pytest
from service_life.plan import DRAWN, NOT_DRAWN
from service_life.search import attempt

from totalorder.subscriber.option_table import FOR_TESTS, OPTIONS, Kind

pytestmark = pytest.mark.slow

FOUND = {
    "second id": 24,
    "rollback after a reset": 13,
    "parked before a reset": 2,
    "skip after a kill": 33,
    "asyncio with lag": 16,
    "caught rollback": 7,
    "missing table": 31,
    "shortened history": 15,
    "marks in a dump": 51,
    "second replay": 27,
    "lost receipts": 35,
}
"""Seeds that find a former fault. The mutants in tests/mutants/service_life.toml put most of them back."""


def check(seed):
    if (failure := attempt(seed)) is not None:
        raise AssertionError(str(failure)) from failure.error


@pytest.mark.parametrize("seed", range(16))
def test_a_life_keeps_the_guarantees(seed):
    check(seed)


@pytest.mark.long
@pytest.mark.parametrize("fault", FOUND)
def test_a_life_that_found_a_fault(fault):
    check(FOUND[fault])


def test_each_option_of_a_subscriber_is_drawn_or_left_out_for_a_reason():
    options = {name for name, row in OPTIONS.items() if Kind.SUBSCRIBER in row.takes} - set(FOR_TESTS)
    assert options == {*DRAWN, *(name for names in NOT_DRAWN.values() for name in names)}
