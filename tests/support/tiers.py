"""Decides which tests `make test` leaves to `make test-slow`, in addition to those that are marked `slow`."""

import pytest

FAST_ON_SPARK = (
    "integration/test_job.py::test_stamps_and_grants_match_the_engine",
    "integration/test_end_to_end.py",
    "integration/test_recover.py",
    "integration/test_readme.py",
    "integration/test_lineage.py::test_the_lineage_of_a_real_job_and_a_real_subscriber",
    "integration/test_audits.py::test_nothing_is_found_in_honest_tables",
)
"""The Spark tests in `make test`: the job, subscribers, recovery, lineage and audits on real Kafka, Spark and Delta."""

SLOW = (
    "bench/test_bytes.py::test_the_command_answers_with_one_json_object",
    "integration/test_cleanup_policies.py",
    "integration/test_cookbook.py",
    "integration/test_demo.py",
    "integration/test_schema_registry.py",
    "integration/test_subscriber_losses.py::test_a_topic_read_by_its_id_never_gives_the_records_of_another",
    "integration/test_subscriber_monitoring.py",
    "integration/test_subscriber_outage.py",
    "simulation/test_simulate.py",
    "streaming/driver/test_snapshots.py::test_what_the_sequencer_is_given_is_enough_for_snapshots",
    "streaming/driver/test_snapshots.py::test_who_may_not_write_state_by_acls_is_told_so_and_asks_for_nothing",
    "streaming/source/reading/test_task_edges.py::test_a_broker_that_restarts_amid_a_read",
    "streaming/source/reading/test_task_edges.py::test_a_silent_broker_is_told_of_and_forgiven",
    "streaming/source/reading/test_task_security.py",
    "streaming/source/sampling/test_sampler.py::test_a_broker_that_comes_later_is_waited_for",
    "streaming/source/sampling/test_sampler.py::test_a_login_that_holds_for_a_while_is_renewed",
    "streaming/source/sampling/test_sampler.py::test_a_restarted_broker_is_looked_at_again",
    "streaming/source/sampling/test_sampler.py::test_a_stop_while_the_broker_is_frozen_is_quick",
    "streaming/source/sampling/test_sampler.py::test_logins_and_tls",
    "subscriber/positions/test_effects_once.py",
    "totalorder/kafka/librdkafka/test_producer.py::test_login_and_tls_as_the_java_client_names_them",
    "totalorder/kafka/test_security.py",
    "totalorder/test_broker.py",
    "totalorder/test_image.py",
    "totalorder/test_mutants.py::test_a_fault_that_tests_miss_is_told",
    "totalorder/test_wheel.py",
)
"""Tests without Spark that start brokers or processes of their own, wait out an outage or build an environment."""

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
