"""Decides which tests `make test` leaves to `make test-slow`, in addition to those that are marked `slow`."""

import pytest

FAST_ON_SPARK = (
    "integration/test_job.py::test_stamps_and_grants_are_the_engines",
    "integration/test_end_to_end.py",
    "integration/test_recover.py",
    "integration/test_readme.py",
    "integration/test_lineage.py::test_the_lineage_of_a_real_job_and_a_real_subscriber",
    "integration/test_audits.py::test_nothing_is_found_in_honest_tables",
)
"""The Spark tests in `make test`: the job, subscribers, recovery, lineage and audits on real Kafka, Spark and Delta."""

SLOW = (
    "integration/test_cookbook.py",
    "integration/test_demo.py",
    "integration/test_subscriber_outage.py",
    "subscriber/positions/test_effects_once.py",
    "totalorder/test_image.py",
    "totalorder/test_mutants.py::test_a_fault_that_tests_miss_is_told",
    "totalorder/test_wheel.py",
)
"""Tests without Spark that start many processes, wait out an outage or build an environment."""

_SEED_SHARE = 4
"""`make test` runs one in this many values of a `seed` parameter."""


def _is_in(item: pytest.Item, names: tuple[str, ...]) -> bool:
    test = item.nodeid.removeprefix("tests/").partition("[")[0]
    return test in names or test.partition("::")[0] in names


def is_slow(item: pytest.Item) -> bool:
    """Whether a test belongs to the slow tier by these rules."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    if item.get_closest_marker("spark"):
        return not _is_in(item, FAST_ON_SPARK)
    # The transport tests run on both clients. The integration tests repeat API behaviour on the second one.
    is_second_client = parameters.get("client") == "confluent" and item.nodeid.startswith("tests/integration/")
    seed = parameters.get("seed")
    return _is_in(item, SLOW) or is_second_client or (isinstance(seed, int) and seed % _SEED_SHARE != 0)
