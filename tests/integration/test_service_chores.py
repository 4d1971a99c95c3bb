"""A service's ticks and outputs on a real broker. The job is a thread."""

import json
import time
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace

import pytest
from harness.thread_sequencer import ThreadSequencer
from services.databases import sql
from services.running import Account, running, service_of
from waiting import LONG_PAUSE_S, wait_until

from totalorder.cli.app import main
from totalorder.demo.sequencer import create_topics
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.producing.inspector import TopicInspector

pytestmark = pytest.mark.broker


@pytest.fixture
def shop(broker, new_topic, unique_name, tmp_path):
    servers, events = broker.bootstrap_servers, new_topic("events")
    with (
        ThreadSequencer(servers, unique_name("shop"), (events,), partitions=1) as job,
        clients.producer(servers) as producer,
        closing(TopicInspector(servers, {})) as inspector,
    ):
        job.wait_for_slice_log()

        def service(replica, handler, **options):
            where = SimpleNamespace(domain=job.domain, bootstrap_servers=servers)
            url = f"sqlite:///{tmp_path}/{replica}.db"
            made = service_of(where, url, handler, topic=events, replica=replica, **options)
            made.on_timer("due")(lambda name, state: state.add(Account(name, state.event.timestamp_ms)))
            return made

        def read(topic):
            return list(inspector.read(topic, {0: inspector.ranges(topic, 1)[0]})[0])

        def publish(value):
            return producer.send(events, json.dumps(value).encode()).get(60).timestamp

        yield SimpleNamespace(job=job, own=f"{job.domain}.services", service=service, read=read, publish=publish)


@pytest.mark.parametrize("error_s", [86_400, -86_400])
def test_a_wrong_clock_fires_no_timer_early_and_delays_none(error_s, shop, monkeypatch):
    def schedule(seconds: dict[str, float], state):
        for name, delay_s in seconds.items():
            state.set_timer("due", name, timedelta(seconds=delay_s))

    wrong = SimpleNamespace(time=lambda: time.time() + error_s, monotonic=time.monotonic)
    monkeypatch.setattr("totalorder.service.worker.clients.time", wrong)
    monkeypatch.setattr("totalorder.kafka.producing.idempotent.time", wrong)  # the producer's own timestamps
    with running(shop.service("a", schedule)) as service:
        wait_until(lambda: service.ready, "the service runs")
        set_ms = shop.publish({"soon": 1, "later": 3_600})
        wait_until(lambda: sql(service.engine.url, "SELECT 1 FROM accounts"), "a timer fires")

    [(name, fired_ms)] = sql(service.engine.url, "SELECT name, balance FROM accounts")
    assert name == "soon"
    assert set_ms + 1_000 <= fired_ms <= time.time() * 1_000
    assert len(shop.read(shop.own)) <= 3, "one tick learns the time, and one fires the timer"


def test_outputs_outlast_a_missing_topic_and_a_deleted_progress(shop, unique_name, caplog, capsys):
    out, job = unique_name("out"), shop.job

    def wait_for_outputs(*values):
        wait_until(lambda: len(shop.read(out)) >= len(values), "they are published", pause_s=LONG_PAUSE_S)
        assert [record.value for record in shop.read(out)] == list(values)

    service = shop.service("a", lambda number, state: state.publish(out, number), outputs=[out])
    with running(service):
        shop.publish(1)
        wait_until(lambda: f"{out} does not exist" in caplog.text, "the cause is logged")
        create_topics(job.servers, {out: 1})
        wait_for_outputs(b"1")
        wait_until(lambda: not sql(service.engine.url, "SELECT 1 FROM totalorder_ledger_outbox"), "it is trimmed")

    with clients.admin(job.servers) as admin:
        admin.delete_topics([f"{job.domain}.ledger.outbox"])
    with running(service):
        shop.publish(2)
        wait_until(lambda: "It has those after 1" in caplog.text, "it refuses to continue")
        with pytest.raises(SystemExit) as end:
            main(["service", "resume-outputs", "ledger", "--after=1", f"--domain={job.domain}", "-b", job.servers])
        assert (end.value.code, "after number 1" in capsys.readouterr().out) == (0, True)
        wait_for_outputs(b"1", b"2")
