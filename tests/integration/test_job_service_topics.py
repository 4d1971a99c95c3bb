"""The real job admits `<domain>.services` when it appears, and the domain's tools accept it."""

from contextlib import closing

import pytest
from harness.spark_job import read_log
from harness.spark_shared import settings_for
from structlog.testing import capture_logs
from waiting import wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.kafka_python.probe import KafkaProbe
from totalorder.kafka.service_topics import create_service_topics
from totalorder.monitoring.observer import DomainObserver
from totalorder.streaming.recover import recover
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark]
BOUND_S = 150.0


def test_the_topic_is_ordered_under_its_own_name(broker, kafka_admin, new_topic, unique_name, spark, tmp_path):
    servers, domain, orders = broker.bootstrap_servers, unique_name("shop"), new_topic("orders")
    # The driver's own check never comes, so only the sampler can notice the topic.
    settings = settings_for(domain, servers, tmp_path / "job", topics=[orders], topic_by="key", topic_poll_s=86_400)
    names = settings.own_topics

    with capture_logs() as logged, Sequencer(settings, spark=spark), clients.producer(servers) as producer:
        producer.send(orders, b"order", key=b"billing").get(BOUND_S)
        wait_until(lambda: read_log(settings).events(), "the job runs", bound_s=BOUND_S)
        assert names.services not in kafka_admin.list_topics()

        create_service_topics(domain, servers, None)
        where = {"domain": domain, "bootstrap_servers": servers, "start_timeout_s": BOUND_S}
        with to.Subscriber([names.services], id="s", live=True, **where) as subscriber:
            for name in (names.history, names.services):
                producer.send(name, b"tick", key=b"billing").get(BOUND_S)
            event = subscriber.poll(BOUND_S)
            assert (event.topic, event.key, event.value) == (names.services, b"billing", b"tick")

        wait_until(lambda: len(read_log(settings).events()) == 2, "the tick is stamped", bound_s=BOUND_S)
        with closing(DomainObserver(KafkaProbe(servers, {}), domain)) as observer:
            status = observer.status()

    stamped = {at[0]: topic for at, (topic, _, _) in read_log(settings).events().items()}
    assert stamped == {orders: "billing", names.services: names.services}
    assert not status.late_partitions
    assert not [problem for problem in status.problems if names.services in problem.what]
    assert not [line for line in logged if line["log_level"] != "info" and names.services in str(line)]
    recover(settings.model_copy(update={"checkpoint_dir": str(tmp_path / "recovered")}), check=True, settle_s=0.2)
