"""The slice log while no query runs: the driver's interim sampler, and a standby through a long outage."""

import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from functools import partial

import pytest
from harness.damaged_shop import Shop
from harness.spark_job import read_log
from harness.stepped_job import SteppedJob
from structlog.testing import capture_logs
from waiting import wait_until

from totalorder.errors import Error
from totalorder.jobs.spark.session import StartStopped
from totalorder.kafka.kafka_python import clients
from totalorder.sequencer.wire.control import Grant, Rejection, Subscribe, encode_request
from totalorder.streaming.driver import query_runner, truncation_guard
from totalorder.streaming.driver.interim_sampler import NOT_SAMPLING
from totalorder.streaming.recovery.sampled_log import read_sampled
from totalorder.streaming.runner import Sequencer
from totalorder.streaming.source.sampling import slice_writer
from totalorder.streaming.standby import StandbySampler

pytestmark = pytest.mark.broker


@pytest.fixture
def shop(broker, unique_name, tmp_path):
    return stopped_shop(broker.bootstrap_servers, unique_name("outage"), tmp_path)


def stopped_shop(servers, domain, folder):
    """Returns a domain whose job has stamped one order and stopped."""
    shop = Shop(servers, domain, folder, trigger_ms="auto")
    with SteppedJob(shop.settings) as shop.job:
        shop.publish(shop.orders, 1)
        shop.job.catch_up()
    return shop


def sampled(shop, topic):
    return sum(end for source, end in read_sampled(shop.settings).ends.items() if source.topic == topic)


def publish_sampled(shop, topic):
    before = sampled(shop, topic)
    shop.publish(topic, 1)
    wait_until(lambda: sampled(shop, topic) > before, "the event's slice")


def start_without_spark(settings, meanwhile):
    """Starts the job, calls `meanwhile` with it in place of starting Spark, and stops it."""
    job = Sequencer(settings)

    def session():
        meanwhile(job)
        job.request_stop()
        raise StartStopped

    job._session = session
    job.start()
    assert not job._interim.is_running


def test_the_job_samples_as_a_standby_before_spark_is_up(shop):
    job_ms = read_sampled(shop.settings).job_ms
    start_without_spark(shop.settings, lambda _: [publish_sampled(shop, at) for at in (shop.payments, shop.orders)])
    assert read_sampled(shop.settings).job_ms <= job_ms

    with shop.job:
        shop.job.catch_up()
    assert shop.order() == "o0 p0 o1"


def test_the_job_samples_before_its_query_restarts(shop, monkeypatch):
    monkeypatch.setattr(query_runner, "_RESTART_PAUSE_S", 0)
    job = Sequencer(shop.settings)
    try:
        job._prepare()
        with pytest.raises(Error, match="fatal"):
            job._runner.pause_or_raise(Error("fatal"), "fatal")
        assert not job._interim.is_running

        job._runner.pause_or_raise(Error("transient"), "Python worker failed to connect back.")
        publish_sampled(shop, shop.orders)
    finally:
        job._release()


def test_sampled_offsets_are_saved_and_a_failed_guard_ends_the_sampling(shop, monkeypatch):
    def meanwhile(job):
        publish_sampled(shop, shop.orders)
        wait_until(
            lambda: 2 in (mark.end for at, mark in saved().items() if at.topic == shop.orders), "the saved offset"
        )

        job._guard._sampler._failure = Error("The stamps were truncated")
        wait_until(lambda: not job._interim.is_running, "the sampler's end")

    monkeypatch.setattr(truncation_guard, "_SAVE_S", 0)
    saved = partial(truncation_guard.read_marks, shop.job.store)
    start_without_spark(shop.settings, meanwhile)


@pytest.mark.long
def test_a_changed_layout_waits_for_the_query(shop, kafka_admin):
    def reason(**changed):
        with capture_logs() as logs:
            start_without_spark(
                shop.settings.model_copy(update=changed),
                lambda job: wait_until(lambda: not job._interim.is_running, "the sampler's end"),
            )
        return next(line["reason"] for line in logs if line["event"] == NOT_SAMPLING)

    shop.publish(shop.orders, 1)
    assert "max_events_per_batch" in reason(max_events_per_batch=10)
    assert "topic_order" in reason(topic_order=(shop.payments,))

    kafka_admin.create_partitions({shop.payments: 2})
    wait_until(lambda: len(kafka_admin.describe_topics([shop.payments])[0]["partitions"]) == 2, "the new partition")
    assert "partitions have changed" in reason()
    assert sampled(shop, shop.orders) == 1


def test_a_job_that_may_not_run_samples_nothing(shop, tmp_path, monkeypatch):
    def refused(message, **changed):
        with pytest.raises(Error, match=message):
            start_without_spark(shop.settings.model_copy(update=changed), lambda _: pytest.fail("Spark started"))

    monkeypatch.setattr("totalorder.streaming.source.sampling.policy.FALL_S", 0.2)
    shop.publish(shop.orders, 1)
    refused("New checkpoint for an existing domain", checkpoint_dir=str(tmp_path / "other"))
    with shop.job:
        refused("in use by another sequencer")

    marks = truncation_guard.read_marks(shop.job.store)
    lost = {at: mark._replace(end=99) for at, mark in marks.items() if at.topic == shop.settings.own_topics.stamps}
    truncation_guard.write_marks(shop.job.store, marks | lost)
    refused("Partition was truncated")
    assert sampled(shop, shop.orders) == 1


def test_sampling_does_not_wait_for_slow_imports():
    code = "import sys, totalorder.streaming.service; print({'pandas', 'numba'} & sys.modules.keys())"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"


@contextmanager
def running(standby):
    thread = threading.Thread(target=standby.run)
    thread.start()
    try:
        yield standby
    finally:
        standby.request_stop()
        thread.join(60)


def outlast(shop, pass_a_minute):
    """Runs a standby for 60 minutes with an event and a request in each, and checks what the job makes of them."""
    control, now_ms = shop.settings.own_topics.control, time.time_ns() // 1_000_000
    ends = dict.fromkeys(range(shop.settings.stamps_partitions), 0)
    standby = StandbySampler(shop.settings.domain, shop.servers, {})

    def send(topic, value, minute):
        def is_sampled():
            return standby.writer and any(
                at.topic == topic and end > offset for at, end in standby.writer.ends().items()
            )

        # The timestamps fall, so only the slices give the order of publishing.
        offset = producer.send(topic, value, partition=0, timestamp_ms=now_ms - minute).get(60).offset
        wait_until(is_sampled, "the record's slice")

    with running(standby), clients.producer(shop.servers) as producer:
        for minute in range(60):
            rival = {"generation": minute // 2 + 1, "nonce": f"n{minute}"}
            request = Subscribe(id="s", topics=(shop.orders,), lease_s=0, stamps_ends=ends, **rival)
            send(shop.orders if minute % 2 else shop.payments, b"v", minute)
            send(control, encode_request(request), minute)
            pass_a_minute()
        with shop.job:
            shop.job.catch_up()
            wait_until(lambda: standby.sampler is None, "the standby yields")

    assert shop.order() == " ".join(["o0", *(f"p{at} o{at + 1}" for at in range(30))])
    answers = [(type(answer), answer.nonce, answer.g) for answer in read_log(shop.settings).answers]
    assert answers == [(Rejection if minute % 2 else Grant, f"n{minute}", 2 * minute + 3) for minute in range(60)]


@pytest.mark.long
def test_the_job_follows_an_hour_of_a_standbys_slices_and_requests(shop, monkeypatch):
    minutes, clock_ms = [], slice_writer.clock_ms
    monkeypatch.setattr(slice_writer, "clock_ms", lambda: clock_ms() + 60_000 * len(minutes))
    monkeypatch.setattr("totalorder.streaming.source.slice_queue.MAX_SAMPLES", 25)
    outlast(shop, lambda: minutes.append(1))
