"""The job and the standby sampler on a real slice log: restarts, other writers, and a log that is damaged or gone."""

import threading
from contextlib import contextmanager

import pytest
from builders.slices import sample_value
from harness.spark_job import records
from kafka import TopicPartition
from structlog.testing import capture_logs
from waiting import wait_until

from totalorder.errors import StateError
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.streaming.checkpoint.offset_log import slices_of
from totalorder.streaming.source import slice_feed
from totalorder.streaming.standby import StandbySampler

pytestmark = pytest.mark.broker
WAIT_S = 30.0


@pytest.fixture(scope="module")
def send(broker):
    with kafka_clients.producer(broker.bootstrap_servers) as producer:
        yield lambda topic, value=b"v": producer.send(topic, value=value, partition=0).get(30)


@pytest.fixture
def running(drive, new_topic):
    """A driver with the topics a and b, and a source whose slice log has started."""
    driver = drive([new_topic("a"), new_topic("b")], heartbeat_ms=50)
    job = driver.cutter()
    begin = job.beginning()
    assert job.end_after(begin, 1000, 0.0) is begin
    wait_until(lambda: job._feed.writer.layout is not None, "the first key record")
    return driver, job, begin


@contextmanager
def standing_by(settings):
    sampler = StandbySampler(settings.domain, settings.bootstrap_servers, {})
    thread = threading.Thread(target=sampler.run)
    thread.start()
    try:
        wait_until(lambda: sampler.writer is not None, "the standby's connection")
        yield sampler
    finally:
        sampler.request_stop()
        thread.join(WAIT_S)
        assert not thread.is_alive()


def logged(settings):
    """The slices of the log, as any reader derives them."""
    log = SliceLog()
    found = (log.add(one.offset, one.value) for one in records(settings.bootstrap_servers, settings.own_topics.slices))
    return [piece for piece in found if piece is not None]


def batches(job, begin, wanted):
    """Plans batches until they reach these end offsets. Returns each slice's time and (topic number, end) pairs."""
    found = []
    while begin.ends != wanted:
        end = job.end_after(begin, 1000, WAIT_S)
        parts = [(part.slice, span.number, part.end) for span in slices_of(begin, end, {}) for part in span.slices]
        found += [(time_ms, [part[1:] for part in parts if part[0] == k]) for k, time_ms in enumerate(end.times)]
        begin = end
    return found


def reaches(writer, topic, end):
    wait_until(lambda: {at.topic: offset for at, offset in writer().ends().items()}.get(topic) == end, "the sample")


def test_slices_outlive_the_job_and_a_standby_adds_to_them(running, send):
    driver, job, begin = running
    a, b = driver.settings.topics
    with standing_by(driver.settings) as standby:
        send(b)
        reaches(lambda: job._feed.writer, b, 1)
        wait_until(lambda: not standby.writer.is_active, "the standby yields to the job")
        job.close()
        for topic, end in ((a, 1), (b, 2), (a, 2)):
            send(topic)
            reaches(lambda: standby.writer, topic, end)
        found = batches(driver.cutter(), begin, {0: (0,), 1: (2,), 2: (2,)})
        wait_until(lambda: standby.sampler is None, "the standby yields to the new job")
    assert [advances for _, advances in found] == [[(2, 1)], [(1, 1)], [(2, 2)], [(1, 2)]]
    pieces = [piece for piece in logged(driver.settings) if piece.ranges]
    assert [time_ms for time_ms, _ in found] == [piece.time_ms for piece in pieces]
    assert [piece.is_standby for piece in pieces[1:]] == [True] * 3


def test_an_idle_job_writes_heartbeats_and_follows_a_clock_that_is_ahead(running, send):
    driver, job, _ = running
    ahead_ms = 4_000_000_000_000
    with capture_logs() as logs:
        send(driver.settings.own_topics.slices, b"junk")
        send(driver.settings.own_topics.slices, sample_value(job._feed.writer.layout, {}, ahead_ms))
        wait_until(lambda: logged(driver.settings)[-1].time_ms > ahead_ms + 200, "time passes at the normal rate")
    assert job._feed.writer._author.ahead_ms > 0
    assert {"slice log record ignored", "this machine's clock is behind the slice log"} <= {e["event"] for e in logs}


def test_an_end_beyond_the_partition_waits_for_it_and_then_stops_the_job(running, send, monkeypatch):
    driver, job, begin = running
    a, _ = driver.settings.topics
    send(driver.settings.own_topics.slices, sample_value(job._feed.writer.layout, {1: 2}))
    reaches(lambda: job._feed.writer, a, 2)
    send(a)
    assert job.end_after(begin, 1000, 0.1) is begin
    send(a)
    end = job.end_after(begin, 1000, WAIT_S)
    assert (end.ends[1], len(end.times)) == ((2,), 1), "the forged slice is the same for every reader"
    send(driver.settings.own_topics.slices, sample_value(job._feed.writer.layout, {1: 10**9}))
    monkeypatch.setattr(slice_feed, "BEYOND_S", 0.2)
    with pytest.raises(StateError, match=rf"has {a}\[0\] up to offset 1000000000, but the partition ends at 2.*delete"):
        wait_until(lambda: job.end_after(end, 1000, 0.1) is not end, "the job stops")


def test_events_of_trimmed_slices_are_stamped_as_one_backlog(running, send, kafka_admin):
    driver, job, begin = running
    a, b = driver.settings.topics
    for topic in (b, a):
        send(topic)
        reaches(lambda: job._feed.writer, topic, 1)
    job.close()
    kafka_admin.delete_records({TopicPartition(driver.settings.own_topics.slices, 0): job._feed.writer.end})
    found = batches(driver.cutter(), begin, {0: (0,), 1: (1,), 2: (1,)})
    assert [advances for _, advances in found] == [[(1, 1), (2, 1)]]


def test_a_deleted_log_stops_the_job_and_is_recreated_on_restart(running, send, kafka_admin):
    driver, job, begin = running
    a, slices = driver.settings.topics[0], driver.settings.own_topics.slices
    with standing_by(driver.settings) as standby:
        kafka_admin.delete_topics([slices])
        with pytest.raises(StateError, match=f"Slice log was deleted while the job was running: {slices}"):
            wait_until(lambda: job.end_after(begin, 1000, 0.1) is not begin, "the job stops")
        job.close()
        kafka_admin.create_topics({slices: {"num_partitions": 1}})
        kafka_admin.wait_for_topics([slices])
        send(a)
        job = driver.cutter()
        assert [advances for _, advances in batches(job, begin, {0: (0,), 1: (1,), 2: (0,)})] == [[(1, 1)]]
        job.close()
        send(a)
        wait_until(lambda: logged(driver.settings)[-1].is_standby, "the standby writes to the new log")
        wait_until(lambda: standby.writer is not None and 2 in standby.writer.ends().values(), "its sample")


def test_a_standby_for_an_unknown_domain_fails_with_a_remedy(broker, unique_name):
    with pytest.raises(StateError, match=r"Domain has no slice log.*totalorder sequence"):
        StandbySampler(unique_name("none"), broker.bootstrap_servers, {}).run()


def test_a_waiting_standby_connects_once_the_log_exists(broker, unique_name, kafka_admin):
    standby = StandbySampler(domain := unique_name("later"), broker.bootstrap_servers, {})
    thread = threading.Thread(target=standby.run, kwargs={"waits": True})
    with capture_logs() as logs:
        thread.start()
        try:
            wait_until(lambda: any("has no slice log" in line.get("reason", "") for line in logs), "the warning")
            kafka_admin.create_topics({f"{domain}.slices": {"num_partitions": 1}})
            wait_until(lambda: standby.writer is not None, "the connection")
        finally:
            standby.request_stop()
            thread.join(WAIT_S)


def test_slices_beyond_a_full_queue_go_into_later_batches(running, send, monkeypatch):
    monkeypatch.setattr("totalorder.streaming.source.slice_queue.MAX_SAMPLES", 2)
    driver, job, begin = running
    expected = [(number, end) for end in (1, 2, 3) for number in (2, 1)]
    for number, end in expected:
        topic = driver.settings.topics[number - 1]
        send(topic)
        reaches(lambda: job._feed.writer, topic, end)
    found = batches(job, begin, {0: (0,), 1: (3,), 2: (3,)})
    assert [advances for _, advances in found] == [[each] for each in expected]
