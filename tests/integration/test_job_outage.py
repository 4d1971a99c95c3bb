"""The broker freezes under the job. The job tolerates the outage in any form, and reports it after the timeout."""

from collections.abc import Callable, Iterable
from itertools import count
from pathlib import Path

import pytest
from harness.frozen_broker import frozen
from harness.spark_shared import settings_for
from pyspark.sql import SparkSession
from structlog.testing import capture_logs
from waiting import wait_for_job

from totalorder.errors import BrokerUnavailable
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.sinks.runner import Lineage
from totalorder.sinks.settings import load_lineage_settings
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark]
BOUND_S = 150.0


@pytest.mark.long
def test_frozen_broker_is_tolerated_and_logged(
    spark: SparkSession, unique_name: Callable[[str], str], tmp_path: Path
) -> None:
    with LocalBroker() as broker:
        with kafka_clients.admin(broker.bootstrap_servers) as admin:
            admin.create_topics({"a": {"num_partitions": 1}})
        more = {"topics": ("a",), "topic_poll_s": 0.2, "broker_timeout_s": 1}
        settings = settings_for(unique_name("frozen"), broker.bootstrap_servers, tmp_path, **more)
        with Sequencer(settings, spark=spark) as sequencer, capture_logs() as logs:
            with frozen(broker):
                wait_for_job(sequencer, lambda: sequencer.broker_is_away, "the outage is noticed")
            wait_for_job(sequencer, lambda: not sequencer.broker_is_away, "the outage is over")
            with kafka_clients.producer(broker.bootstrap_servers) as producer:
                producer.send("a", value=b"after").get(60)
            wait_for_job(sequencer, lambda: sequencer.processed.events == 1, "one event")
        begins, *_, ends = [line for line in logs if line["event"].startswith("the broker")]
        assert (begins["event"], begins["gives_up_in_s"]) == ("the broker does not answer", 60)
        assert "did not answer in time" in begins["reason"]
        assert ends["event"] == "the broker answers again"
        assert ends["away_s"] >= begins["away_s"] >= 1, "counted from the unanswered request"
        with frozen(broker), pytest.raises(BrokerUnavailable):
            Sequencer(settings, spark=spark).start()


@pytest.mark.long
def test_lineage_retries_an_unresponsive_broker(
    broker: LocalBroker,
    spark: SparkSession,
    new_topic: Callable[..., str],
    unique_name: Callable[[str], str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    domain, topic = unique_name("lineage"), new_topic("a")
    with kafka_clients.producer(broker.bootstrap_servers) as producer:
        producer.send(topic, value=b"v").get(60)
    with Sequencer(settings_for(domain, broker.bootstrap_servers, tmp_path / "c", topics=(topic,)), spark=spark) as job:
        wait_for_job(job, lambda: job.processed.events == 1, "one event")
    facts, asked = TopicAdmin.facts, count()

    def every_other(topics: TopicAdmin, names: Iterable[str]) -> dict[str, TopicFacts]:
        if next(asked) % 2 == 0:
            raise BrokerUnavailable("the broker elects a leader")
        return facts(topics, names)

    monkeypatch.setattr(TopicAdmin, "facts", every_other)
    given = {"domain": domain, "bootstrap_servers": broker.bootstrap_servers, "tables": str(tmp_path / "tables")}
    with Lineage(load_lineage_settings(None, given), until_caught_up=True, spark=spark) as lineage:
        assert lineage.wait(BOUND_S)
        assert lineage.written.events == 1
    assert next(asked) == 8, "at start-up, after Spark starts, and before and after reading events"
