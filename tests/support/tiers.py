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
    "simulation/test_restores.py",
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
    "totalorder/subscriber/session/test_lost_history.py",
    "totalorder/cli/test_cli.py",
    "totalorder/test_image.py",
    "totalorder/test_mutants.py",
    "totalorder/test_wheel.py",
)
"""Tests without Java that run many simulations, start many processes or build an environment."""

LONG = (
    # test_end_to_end.py and test_spark_versions.py kill the job and replay a batch. The latter audits on Spark.
    "integration/test_job_process.py::test_job_killed_between_sink_and_commit_replays_the_batch_and_stops_gracefully",
    "integration/test_audits.py::test_both_engines_find_the_same_rows_where_every_audit_is_violated",
    # test_export.py restarts and fences exports, and test_expiry.py lets a transaction expire.
    "totalorder/export/test_crashes.py",
    # Rare mistakes and options.
    "totalorder/export/test_bad_input.py::test_two_exports_that_feed_each_other_stop_before_a_repeat",
    "totalorder/cli/test_cli.py::test_a_topic_that_is_called_nearly_so_is_named",
    "streaming/test_repair.py::test_without_leader_epochs_the_operator_gives_the_offset",
    # Smoke runs of benchmarks.
    "bench/test_edge.py::test_the_command_measures_an_edge_group_and_nats",
    "bench/test_epto.py::test_the_command_writes_plots_and_data",
)
"""Expensive tests that are off the main paths, or whose paths other tests in CI cover."""

LONG_CASES = {
    "test_the_domain_of_each_release_continues": ("0.1.0-f912771", "0.5.0-b187d39d"),
    "test_each_event_has_its_effect_once_wherever_a_process_was_killed": ("by_sqlite",),
    "test_the_loss_of_the_last_transaction_is_noticed_and_repaired": ("target of the first release", "both"),
    "test_next_process_resumes_after_an_interruption_at_any_line": (
        "KeyboardInterrupt-take_some",
        "TimeIsOver-take_one",
    ),
    "test_corrupt_batches_before_stamping_are_skipped_in_order": ("divided",),
    "test_a_truncation_costs_only_the_reused_offsets": ("2-p0 o11",),
}
"""Expensive cases of tests whose other cases run in CI."""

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
    is_long_case = bool(parameters) and item.callspec.id in LONG_CASES.get(item.originalname, ())
    is_repeat = (is_second_client and not _is_in(item, ON_BOTH_CLIENTS)) or (is_extra_seed and seed < _COUNTED_SEEDS)
    rules = {
        "broker": has_broker,
        "slow": _is_in(item, SLOW) or is_extra_seed or (needs_java and not _is_in(item, FAST_WITH_JAVA)),
        "long": _is_in(item, LONG) or is_long_case or is_repeat,
    }
    return [name for name, applies in rules.items() if applies]
