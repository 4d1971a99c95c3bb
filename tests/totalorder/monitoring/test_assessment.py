"""What counts as a problem, and how it is reported."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from operations.components import NOW_MS, backlog, observation, subscription

from totalorder.monitoring.assessment import MAX_UNCONFIRMED, DeliveryStatus, assess
from totalorder.monitoring.backlog import stamping_rate
from totalorder.monitoring.observation import BacklogSlices, Brokers, Expiry, Frontier, Heartbeat, OpenTransaction
from totalorder.monitoring.report import MAX_ROWS, status_lines
from totalorder.subscriber.live.unconfirmed import Unconfirmed

OLD_MS = NOW_MS - 100_000
STANDBY = Heartbeat(job=None, standby_ms=NOW_MS)
OPEN = OpenTransaction(topic="orders", partition=0, offset=5, blocked=9, since_ms=OLD_MS)


def kinds(now, before=None):
    return [problem.kind for problem in assess(now, before).problems]


@pytest.mark.parametrize(
    ("kind", "facts", "earlier"),
    [
        ("job_down", {"heartbeat": Heartbeat(job=(10, OLD_MS))}, {"heartbeat": Heartbeat(job=(9, OLD_MS))}),
        ("job_behind", {"backlog": backlog(5, 9, 100)}, {"backlog": backlog(1, 5, 100)}),
        ("transaction_open", {"transactions": (OPEN,)}, {"transactions": (replace(OPEN, offset=2),)}),
        (
            "subscriber_slow",
            {"subscriptions": (subscription("a", backlog(5, 9, 100)),)},
            {"subscriptions": (subscription("a", backlog(1, 5, 100)),)},
        ),
    ],
)
def test_an_old_timestamp_is_a_problem_only_without_progress(kind, facts, earlier):
    now = observation(**facts)
    assert kinds(now) == kinds(now, now) == [kind]
    assert kinds(now, observation(**earlier)) == []


def test_a_loss_counts_if_it_lasts_and_comes_before_any_lag():
    kept, lost = backlog(5, 5, 0), replace(backlog(5, 5, 0), lost=9)
    slow = subscription("slow", backlog(1, 5, 100))
    before, now = (observation(backlog=each, subscriptions=(slow, subscription("a", each))) for each in (kept, lost))
    assert kinds(now, before) == ["subscriber_slow"], "a running process may have fetched the events"
    assert kinds(now, now) == ["events_lost", "events_lost", "subscriber_slow"]
    assert [(each.id, each.state) for each in assess(now).subscriptions] == [("a", "lost"), ("slow", "slow")]


def test_progress_that_does_not_catch_up_is_still_slow():
    now, before = (observation(subscriptions=(subscription("a", backlog(at, 900, 100)),)) for at in (6, 5))
    assert kinds(now, before) == ["subscriber_slow"]


@pytest.mark.parametrize(
    ("events", "batches", "age_ms", "took_ms", "remedy"),
    [
        (100_000, 3, 1_500, 900, "More executor cores would help"),
        (100_000, 0, 9_000, 5_000, "More executor cores would help"),
        (100_000, 1, 1_500, 900, "more cores would not help. Raise max_events_per_batch"),
        (100_000, 0, 60_000, 900, "look for stalls"),
        (500, 3, 1_500, 900, "look for stalls"),
    ],
    ids=["busy", "busy with a long batch", "waits for its trigger", "stalled", "small batches"],
)
def test_more_cores_are_advised_only_to_a_job_that_is_busy_with_large_batches(events, batches, age_ms, took_ms, remedy):
    last = Frontier(batch=9, g=1, incarnation=1, time_ms=NOW_MS - age_ms, took_ms=took_ms)
    earlier = replace(last, batch=9 - batches, time_ms=last.time_ms - 3_000 * bool(batches))
    now = observation(backlog=backlog(5, 900, 100), frontier=last, cut_events=events)
    status = assess(now, replace(now, frontier=earlier))
    assert [problem.kind for problem in status.problems] == ["job_behind"]
    assert any(remedy in line for line in status_lines(status))


def test_short_waits_are_no_problem():
    facts = {"backlog": backlog(5, 900, 29), "transactions": (replace(OPEN, since_ms=NOW_MS - 29_000),)}
    shared = subscription("keyed", backlog(1, 5, 80), shares_partitions=True)
    now = observation(**facts, heartbeat=Heartbeat(job=(10, OLD_MS), interval_ms=60_000), subscriptions=(shared,))
    assert kinds(now, now) == []


def test_a_broker_comes_before_its_effects():
    now = observation(brokers=Brokers(up=(1, 3), down=(2,)), heartbeat=Heartbeat(job=None, standby_ms=NOW_MS))
    assert kinds(now) == ["broker_down", "job_down"]


@pytest.mark.parametrize(
    ("facts", "state", "text"),
    [
        ({}, "live_only", "Live delivery continues"),
        ({"heartbeat": Heartbeat(job=(10, OLD_MS))}, "stopped", "no standby sampler"),
        ({"heartbeat": Heartbeat(job=None, standby_ms=OLD_MS)}, "stopped", "no standby sampler"),
        ({"backlog_slices": BacklogSlices(frozenset({"orders"}))}, "stopped", "at an oversized slice"),
        ({"backlog_slices": BacklogSlices(is_complete=False)}, "unknown", "unknown whether"),
    ],
)
def test_a_dead_job_is_one_problem_that_states_whether_delivery_continues(facts, state, text):
    now = observation(**{"heartbeat": STANDBY} | facts)
    status = assess(now, now)
    assert (kinds(now, now), status.delivery.state) == (["job_down"], state)
    assert text in status.problems[0].what


def test_a_backlog_holds_up_only_the_subscriptions_of_its_topics():
    live = subscription("billing", None, is_live=True)
    others = replace(live, id="loader", topics=("bulk", "orders")), replace(live, id="keyed", shares_partitions=True)
    facts = {"topics": {"orders": 1, "bulk": 1}, "backlog_slices": BacklogSlices(frozenset({"bulk"}))}
    status = assess(observation(heartbeat=STANDBY, subscriptions=(live, *others), **facts))

    delivery = status.delivery
    assert (delivery.state, delivery.backlog_topics, delivery.waiting) == ("live_only", ("bulk",), ("keyed", "loader"))
    assert "Only the job can order an oversized slice of bulk. Other topics continue" in status.problems[0].what


def test_a_clock_that_is_ahead_does_not_hide_a_standby_sampler():
    before, now = (observation(heartbeat=Heartbeat(job=None, standby_ms=OLD_MS + later)) for later in (0, 1))
    assert assess(now, before).delivery.state == "live_only"


def test_an_outage_lists_the_nearest_limit_of_each_kind():
    facts = {
        "backlog": backlog(0, 1_000_000, 100),
        "subscriptions": (
            replace(subscription("stamped", None), expires_ms=NOW_MS + 9_000_000),
            replace(subscription("live", None, is_live=True), expires_ms=NOW_MS + 600_000),
            replace(subscription("expired", None, is_expired=True), expires_ms=None),
        ),
        "expiries": (
            Expiry(kind="retention", topic="hidden", time_ms=None),
            Expiry(kind="retention", topic="orders", time_ms=NOW_MS + 5_000_000),
        ),
    }
    status = assess(observation(heartbeat=STANDBY, **facts))
    found = [(limit.kind, limit.left_s) for limit in status.delivery.limits]
    assert found == [("lease", 600), ("max_unconfirmed", 1_900), ("retention", 5_000), ("retention", None)]
    text = "\n".join(status_lines(status))
    for part in ("with 10 min left", "the lease of live expires", "waiting for stamps: stamped\n", "DescribeConfigs"):
        assert part in text
    assert assess(observation(**facts)).delivery == DeliveryStatus(state="running")
    assert Unconfirmed().limit == MAX_UNCONFIRMED


def test_a_job_that_has_never_come_up_is_down():
    never = observation(heartbeat=None, frontier=None, backlog=None)
    assert (assess(never).job.state, kinds(never), kinds(never, never)) == ("down", ["job_down"], ["job_down"])
    assert assess(never).delivery.state == "stopped"
    assert kinds(replace(never, outage="no response")) == ["broker_down"]


def test_the_report_shows_the_worst_of_many_subscriptions():
    many = tuple(subscription(f"s{number}", backlog(0, 1, number)) for number in range(200))
    lines = list(status_lines(assess(observation(subscriptions=many))))
    assert "s199 is 1 events and 3 min behind, and 168 more are slow" in lines[2]
    assert (lines[-MAX_ROWS - 1].split()[:2], lines[-1]) == (["s199", "slow"], "and 180 more; --json lists all")


@pytest.mark.parametrize(("arrived", "words"), [(0, "about 30 s left"), (150, "about 60 s left"), (300, "at least as")])
def test_the_time_left_in_a_backlog_allows_for_new_events(arrived, words):
    now = observation(backlog=backlog(1_000, 4_000, 20), stamped_per_s=100.0)
    before = replace(now, time_ms=NOW_MS - 3_000, backlog=backlog(700, 4_000 - arrived, 20))
    (line,) = [line for line in status_lines(assess(now, before)) if line.startswith("Backlog")]
    assert "3,000 events to stamp at 100 per second" in line
    assert words in line
    assert assess(replace(now, heartbeat=STANDBY)).job.catch_up is None


def test_the_rate_counts_only_recent_batches_that_left_events_waiting():
    cuts = [(time_ms, SimpleNamespace(count=np.array([60, 40]), earlier=0)) for time_ms in (0, 8_000, 9_000, 10_000)]
    assert stamping_rate(cuts, 7_000, 10_500) == 100
    assert stamping_rate(cuts, 9_500, 10_500) is None
    assert stamping_rate(cuts, 7_000, 99_000) is None


def test_the_rate_leaves_out_all_cuts_of_the_running_trigger():
    times = [(start_ms + earlier, earlier) for start_ms in (8_000, 10_000) for earlier in range(4)]
    cuts = [(time_ms, SimpleNamespace(count=np.array([100]), earlier=earlier)) for time_ms, earlier in times]
    assert stamping_rate(cuts, 7_000, 10_500) == 200
