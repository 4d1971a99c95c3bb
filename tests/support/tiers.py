"""Assigns tests to the slow and the long tier by rule, in addition to those that are marked `slow` or `long`."""

import pytest

FAST_WITH_JAVA = (
    "integration/test_job.py::test_stamps_and_grants_match_the_engine",
    "integration/test_end_to_end.py",
    "integration/test_lineage.py::test_the_lineage_of_a_real_job_and_a_real_subscriber",
    "integration/test_live.py",
)
"""The tests in `make test` that need Java: the job, subscribers and lineage on real Kafka, Spark and Delta."""

SLOW = (
    "simulation/test_simulate.py",
    "simulation/test_takeovers.py",
    "simulation/test_whole_system.py::test_guarantees_hold_in_every_simulation_run",
    "sinks/test_audit_incremental.py",
    "sinks/test_audit_windows.py",
    "totalorder/jobs/spark/test_environment.py",
    "totalorder/subscriber/api/test_interruption.py",
    "totalorder/subscriber/delivery/test_plain_reference.py",
    "totalorder/subscriber/live/test_late_events.py",
    "totalorder/subscriber/positions/test_effects_once.py",
    "totalorder/cli/test_cli.py",
    "totalorder/test_image.py",
    "totalorder/test_mutants.py",
    "totalorder/test_wheel.py",
)
"""Tests without Java that run many simulations, start many processes or build an environment."""

ON_BOTH_CLIENTS = (
    "integration/test_apis.py",
    "integration/test_live.py",
    "integration/test_subscriber_kafka.py::test_three_subscribers_agree_through_a_restart_and_a_change",
)
"""The integration tests that CI repeats with `client="confluent"`. The transport tests always run on both clients."""

_SEED_SHARE, _COUNTED_SEEDS = 4, 25
"""CI runs one in four values of a `seed` parameter below 25. It runs all higher ones, which may be regressions."""


def _is_in(item: pytest.Item, names: tuple[str, ...]) -> bool:
    test = item.nodeid.removeprefix("tests/").partition("[")[0]
    return test in names or test.partition("::")[0] in names


def markers_of(item: pytest.Item) -> list[str]:
    """Return the markers that a test gets by these rules."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    has_broker = "broker" in item.fixturenames
    needs_java = has_broker or item.get_closest_marker("broker") or item.get_closest_marker("spark")
    is_second_client = parameters.get("client") == "confluent" and item.nodeid.startswith("tests/integration/")
    seed = parameters.get("seed")
    is_extra_seed = isinstance(seed, int) and seed % _SEED_SHARE != 0
    rules = {
        "broker": has_broker,
        "slow": _is_in(item, SLOW) or is_extra_seed or (needs_java and not _is_in(item, FAST_WITH_JAVA)),
        "long": (is_second_client and not _is_in(item, ON_BOTH_CLIENTS)) or (is_extra_seed and seed < _COUNTED_SEEDS),
    }
    return [name for name, applies in rules.items() if applies]
