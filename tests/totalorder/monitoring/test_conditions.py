"""A service's condition, from its subscriber's hook to `status` and the metrics."""

import json
from dataclasses import asdict, replace

import pytest
from live_delivery.domain import LiveSimulation
from operations.components import backlog, observation, subscription
from operations.domain import values
from prometheus_client import CollectorRegistry, generate_latest

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.monitoring.assessment import assess
from totalorder.monitoring.domain_metrics import StatusMetrics
from totalorder.monitoring.report import status_lines
from totalorder.monitoring.server import registry_of
from totalorder.monitoring.subscriptions import SubscriptionTable
from totalorder.sequencer.wire.position import decode_saved
from totalorder.subscriber.joining import joining_at_stored_position
from totalorder.subscriber.monitoring.condition import ServiceCondition

HELD = ServiceCondition("held", "The handler fails at a[0]@0.", 0)
SERVING = ServiceCondition("serving", "", 0)
POSITIONS = Partition("d.positions", 0)


class Domain(LiveSimulation):
    def start(self, path, *, live=False):
        with joining_at_stored_position("a"):
            options = {"live": live, "live_transport": self.transport()}
            return self.subscriber("a", positions=to.SqlitePositions(path / "db"), **options)

    def condition(self):
        table = SubscriptionTable()
        for record in self.kafka.logs[Partition("d.grants", 0)]:
            table.add_response(record.value, 0)
        for record in self.kafka.logs[POSITIONS]:
            table.add_position(record.key, record.value, 0)
        (listed,) = table.subscriptions()
        return listed.subscription.condition


@pytest.fixture
def sim():
    return Domain(stamps_partitions=1)


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("has_job", [False, True])
@pytest.mark.parametrize("waits_by", ["_rest", "poll"])
def test_a_change_reaches_kafka_within_two_seconds(sim, tmp_path, live, has_job, waits_by):
    subscriber = sim.start(tmp_path, live=live)
    sim.publish("a")
    assert subscriber.poll(5) is not None
    assert subscriber.poll(60) is None
    sim.running = has_job

    for condition in (HELD, HELD._replace(kept=1), None):
        subscriber._source.condition = lambda condition=condition: condition
        getattr(subscriber, waits_by)(2)
        assert sim.condition() == condition


def test_the_last_condition_outlasts_a_restart_of_a_service_only(sim, tmp_path):
    with sim.start(tmp_path) as subscriber:
        subscriber._source.condition = lambda: HELD
    with sim.start(tmp_path) as subscriber:
        subscriber.poll(5)
    assert sim.condition() == HELD

    sim.subscriber("a", positions=to.SqlitePositions(tmp_path / "db")).close()
    assert sim.condition() is None


def test_a_long_or_unknown_condition_leaves_the_position_readable(sim, tmp_path):
    with sim.start(tmp_path) as subscriber:
        subscriber._source.condition = lambda: HELD._replace(detail="\ud800" * 999)
    assert sim.condition().detail == "?" * 300

    record = json.loads(sim.kafka.logs[POSITIONS][-1].value)
    for condition in (HELD._replace(state="later")._asdict(), HELD._replace(kept=-1)._asdict(), [], "held", {}):
        assert decode_saved(json.dumps(record | {"condition": condition}).encode()).condition is None


@pytest.mark.parametrize(
    ("state", "shown", "in_json"),
    [("held",) * 3, ("waiting", "waiting for a release", "waiting_for_release"), ("differs",) * 3],
)
def test_status_shows_the_condition_instead_of_slow(state, shown, in_json):
    replica = subscription("ledger-a", backlog(5, 9, 100), condition=HELD._replace(state=state))
    status = assess(observation(subscriptions=(replica,)))

    (problem,) = status.problems
    assert problem.kind == f"replica_{state}"
    assert problem.what.endswith(": The handler fails at a[0]@0")
    rows = [" ".join(line.split()) for line in status_lines(status) if line.startswith("ledger-a")]
    assert rows[0].startswith(f"ledger-a {shown} 1 ")
    assert rows[1] == f"ledger-a {shown} 0 {HELD.detail}"

    found = asdict(status)
    assert found["subscriptions"][0]["state"] == in_json
    assert found["replicas"] == ({"id": "ledger-a", "state": state, "detail": HELD.detail, "kept_events": 0},)

    metrics = StatusMetrics("shop")
    metrics.status = status
    scraped = values(generate_latest(registry_of(metrics)).decode())
    assert scraped[f"totalorder_subscription_service_state:ledger-a:{state}"] == 1
    assert scraped["totalorder_subscription_service_state:ledger-a:serving"] == 0
    assert scraped["totalorder_subscription_slow:ledger-a"] == 0


def test_kept_events_are_a_problem_until_the_subscription_expires():
    def kinds(replica):
        return [problem.kind for problem in assess(observation(subscriptions=(replica,))).problems]

    replica = subscription("ledger-a", backlog(5, 5, 0), condition=SERVING._replace(kept=2))
    assert kinds(replica) == ["events_kept"]
    assert kinds(replace(replica, backlog=backlog(5, 9, 100))) == ["subscriber_slow", "events_kept"]
    assert kinds(replace(replica, condition=SERVING)) == []
    assert kinds(replace(replica, is_expired=True)) == []


def test_the_collector_reads_the_condition_at_the_scrape(sim, tmp_path):
    collector = to.SubscriberCollector()
    registry = CollectorRegistry()
    registry.register(collector)
    labels = {"domain": "d", "id": "s"}

    with sim.start(tmp_path) as subscriber:
        collector.add(subscriber)
        assert registry.get_sample_value("totalorder_subscriber_kept_events", labels) is None
        subscriber._source.condition = lambda: HELD._replace(kept=3)
        assert registry.get_sample_value("totalorder_subscriber_kept_events", labels) == 3
        assert registry.get_sample_value("totalorder_subscriber_service_state", labels | {"state": "held"}) == 1
