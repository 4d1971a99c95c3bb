"""Tests how the size of batches follows the job's speed."""

import pytest

from totalorder.config import load_settings, make_settings
from totalorder.streaming.driver.batch_limit import MAX_EVENTS, next_limit

GIVEN = {"topics": ("a",), "checkpoint_dir": "x"}


def backlogs(settings, *, rate, cost_us, first=0):
    """Simulates Spark's triggers, and returns the events left after each batch."""
    now_ms, taken, limit, left = 0, 0, settings.max_events_per_batch, []
    for _ in range(40):
        events = min(limit, first + now_ms * rate // 1_000 - taken)
        taken, took_ms = taken + events, 300 + events * cost_us // 1_000
        left.append(first + now_ms * rate // 1_000 - taken)
        limit = next_limit(settings, events=events, took_ms=took_ms)
        now_ms = max(now_ms + took_ms, (now_ms // settings.trigger_ms + 1) * settings.trigger_ms)
    return left


@pytest.mark.parametrize(
    ("trigger_ms", "rate", "cost_us"), [(3_000, 100_000, 6), (3_000, 300_000, 2), (1_000, 150_000, 3)]
)
def test_the_default_drains_a_backlog_at_a_high_rate(trigger_ms, rate, cost_us):
    settings = load_settings(flags={**GIVEN, "trigger_ms": trigger_ms, "max_events_per_batch": None})
    assert backlogs(settings, rate=rate, cost_us=cost_us, first=500_000)[-5:] == [0] * 5


@pytest.mark.parametrize(
    ("more", "took_ms", "limit"),
    [
        ({"trigger_ms": 3_000}, 1_000, 400_000),
        ({"trigger_ms": 3_000}, 0, MAX_EVENTS),
        ({"trigger_ms": 60_000}, 5_000, 100_000),  # Large stamps are slow, and their batches must not grow.
        ({}, 100, 100_000),
        ({"trigger_ms": 3_000, "max_events_per_batch": 100_000}, 100, 100_000),
        ({"trigger_ms": 3_000, "max_events_per_batch": 5_000_000}, 100, 5_000_000),
    ],
)
def test_only_the_default_grows_and_only_with_a_trigger(more, took_ms, limit):
    assert next_limit(make_settings(**GIVEN, **more), events=100_000, took_ms=took_ms) == limit


def test_the_cuts_of_a_backlog_grow_without_a_trigger_unless_the_limit_is_set():
    took = {"events": 100_000, "took_ms": 1_000, "cuts": 8}
    assert next_limit(make_settings(**GIVEN), **took) == 400_000
    assert next_limit(make_settings(**GIVEN), **took, topics=1_000) == 300_000, "their stamps may suddenly grow"
    assert next_limit(make_settings(**GIVEN, max_events_per_batch=100_000), **took) == 100_000
