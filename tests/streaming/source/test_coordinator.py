"""Tests the coordinator on a real broker: offsets, created and deleted topics, read plans and published cuts."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from harness.source_driver import Driver
from harness.spark_job import read_cuts, records
from kafka import KafkaAdminClient, KafkaProducer, TopicPartition
from waiting import wait_until

from totalorder.errors import LimitExceeded, StateError, TopicChanged
from totalorder.jobs.reading import task
from totalorder.jobs.reading.ranges import ReadPlan
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.wire.control import Retire, Skip, parse_request
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint.offset_log import BatchEnd
from totalorder.streaming.source import coordinator as cutter_module
from totalorder.streaming.source.coordinator import SourceCoordinator

pytestmark = pytest.mark.broker
NewTopic = Callable[..., str]
WAIT_S = 30.0


@pytest.fixture(scope="module")
def producer(broker: LocalBroker) -> Iterator[KafkaProducer]:
    with kafka_clients.producer(broker.bootstrap_servers) as found:
        yield found


def publish(producer: KafkaProducer, topic: str, count: int, *, partition: int = 0) -> None:
    for _ in range(count):
        producer.send(topic, value=b"v", partition=partition)
    producer.flush(30)


def next_end(cutter: SourceCoordinator, begin: BatchEnd, most: int = 1000) -> BatchEnd:
    until_s = time.monotonic() + WAIT_S
    while (end := cutter.end_after(begin, most, WAIT_S)) is begin and time.monotonic() < until_s:
        pass  # A new partition ends the wait early.
    assert end.cut == begin.cut + 1, "no records arrived"
    return end


def counted(plans: list[ReadPlan]) -> dict[tuple[str, int], int]:
    return {(part.topic, part.partition): part.end - part.begin for plan in plans for part in plan.ranges}


def test_batches_follow_each_other_and_their_cuts_are_public(
    drive: Callable[..., Driver], new_topic: NewTopic, producer: KafkaProducer
) -> None:
    a, b = new_topic("a", partitions=2), new_topic("b")
    driver = drive([a, b], topic_order=(b,))
    cutter = driver.cutter()
    begin = cutter.beginning()
    assert begin.ends == {0: (0,), 1: (0, 0), 2: (0,)}
    assert cutter.end_after(begin, 1000, 0.01) is begin
    publish(producer, a, 3, partition=1)
    first = next_end(cutter, begin)
    plans = cutter.plans(begin, first)
    assert [plan.topic_order for plan in plans] == [(b,)]
    assert counted(plans)[a, 1] == first.ends[1][1]
    publish(producer, b, 2)
    second = next_end(cutter, first)
    assert cutter.plans(first, first) == []
    again = driver.cutter()  # The first process was killed after Spark logged the batch.
    assert counted(again.plans(first, second)) == counted(cutter.plans(first, second))
    cuts = read_cuts(driver.settings)
    assert sorted(cuts) == [1, 2]
    assert cuts[1].topic_order == (b,)
    assert dict(zip([source[::2] for source in cuts[2].sources], cuts[2].ends.tolist(), strict=True)) == {
        (driver.settings.own_topics.control, 0): 0,
        (a, 0): 0,
        (a, 1): second.ends[1][1],
        (b, 0): second.ends[2][0],
    }


def test_restart_continues_after_the_last_batch(
    drive: Callable[..., Driver], new_topic: NewTopic, producer: KafkaProducer
) -> None:
    a = new_topic("a")
    driver = drive([a])
    publish(producer, a, 10)
    cutter = driver.cutter()
    first = next_end(cutter, cutter.beginning(), most=4)
    assert first.ends[1] == (4,)
    publish(producer, a, 5)
    cutter = driver.cutter()
    end, taken = first, 4
    while taken < 15:
        begin, end = end, next_end(cutter, end, most=4)
        (part,) = counted(cutter.plans(begin, end)).values()
        assert 0 < part <= 4
        taken += part
    assert end.ends[1] == (15,)


def test_topics_and_partitions_join(
    drive: Callable[..., Driver],
    new_topic: NewTopic,
    producer: KafkaProducer,
    broker: LocalBroker,
    kafka_admin: KafkaAdminClient,
) -> None:
    a = new_topic("a")
    driver = drive([a])
    cutter = driver.cutter()
    begin = cutter.beginning()
    assert cutter.end_after(begin, 1000, 0.0) is begin
    b = new_topic("b", partitions=2)
    driver.handover.give_record(driver.record.admitting(driver.ids([b])))
    publish(producer, b, 2, partition=1)
    end = begin
    while end.ends.get(2) != (0, 2):
        begin, end = end, next_end(cutter, end)
    assert counted(cutter.plans(begin, end))[b, 1] <= 2
    kafka_admin.create_partitions({a: 3})
    with kafka_clients.producer(broker.bootstrap_servers) as fresh:  # The other lacks the new partition.
        publish(fresh, a, 1, partition=2)
    while end.ends[1] != (0, 0, 1):
        begin, end = end, cutter.end_after(end, 1000, WAIT_S)
    assert counted(cutter.plans(begin, end)) == {(a, 2): 1}


def test_more_partitions_than_a_domain_may_have_are_refused_at_the_start_and_later(
    drive: Callable[..., Driver],
    new_topic: NewTopic,
    kafka_admin: KafkaAdminClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    a = new_topic("a", partitions=2)
    driver = drive([a])
    monkeypatch.setattr(cutter_module, "MAX_PLACES", 3)
    cutter = driver.cutter()
    begin = cutter.beginning()  # There are two event partitions and the control partition.
    assert cutter.end_after(begin, 1000, 0.0) is begin
    kafka_admin.create_partitions({a: 3})
    too_many = "Too many partitions: the domain's topics have 4, and the limit is 3"

    def go_on() -> None:
        while cutter.end_after(begin, 1000, 0.1) is begin:
            pass

    with pytest.raises(LimitExceeded, match=too_many):
        go_on()
    with pytest.raises(LimitExceeded, match=too_many):
        driver.cutter().beginning()


def test_a_topic_is_retired_with_the_key_of_the_start(
    drive: Callable[..., Driver],
    new_topic: NewTopic,
    producer: KafkaProducer,
    kafka_admin: KafkaAdminClient,
    broker: LocalBroker,
    tmp_path: Path,
) -> None:
    """A new key in the file takes effect at the job's next start, in all of its processes at once."""
    a, b = new_topic("a"), new_topic("b")
    keys = tmp_path / "keys"
    keys.write_text("k" * 32)
    driver = drive([a, b], control_key_file=str(keys))
    cutter = driver.cutter()
    begin = cutter.beginning()
    keys.write_text("other" * 8)
    kafka_admin.delete_topics([a])
    publish(producer, b, 1)
    end = next_end(cutter, begin)
    driver.handover.give_record(driver.record.leaving({driver.record.topic_ids[a]}, "gone"))
    publish(producer, b, 1)
    next_end(cutter, end)
    (told,) = records(broker.bootstrap_servers, driver.settings.own_topics.control)
    signed = Signatures(keys=("k" * 32,), domain=driver.settings.domain)
    assert isinstance(parse_request(told.value, signed), Retire)


@pytest.mark.parametrize("again", [False, True])
def test_deleted_topic_raises_before_planning_if_so_configured(
    drive: Callable[..., Driver],
    new_topic: NewTopic,
    producer: KafkaProducer,
    kafka_admin: KafkaAdminClient,
    broker: LocalBroker,
    again: bool,
) -> None:
    a, b = new_topic("a"), new_topic("b")
    driver = drive([a, b], on_topic_deleted="stop")
    cutter = driver.cutter()
    publish(producer, a, 3)
    end = cutter.beginning()
    while end.ends[1] != (3,):
        end = next_end(cutter, end)
    kafka_admin.delete_topics([a])
    if again:
        kafka_admin.create_topics({a: {"num_partitions": 1}})
        with kafka_clients.producer(broker.bootstrap_servers) as fresh:
            publish(fresh, a, 9)
    publish(producer, b, 1)
    words = "deleted and recreated" if again else "deleted"
    with pytest.raises(StateError, match=f"Topic was {words} while the job was running: {a}"):
        cutter.end_after(end, 1000, WAIT_S)


@pytest.mark.parametrize("again", [False, True])
def test_deleted_topic_is_retired_and_its_replacement_is_a_new_topic(
    drive: Callable[..., Driver],
    new_topic: NewTopic,
    producer: KafkaProducer,
    kafka_admin: KafkaAdminClient,
    broker: LocalBroker,
    again: bool,
) -> None:
    a, b = new_topic("a", partitions=2), new_topic("b")
    driver = drive([a, b])
    cutter = driver.cutter()
    publish(producer, a, 3)
    end = cutter.beginning()
    while end.ends[1] != (3, 0):
        end = next_end(cutter, end)
    publish(producer, a, 4)
    wait_until(lambda: cutter._feed.seen(driver.record.topic_ids[a]) == {0: 7, 1: 0}, "more of it was seen")
    publish(producer, b, 1)  # Later samples wait for the admission of the new topic.
    wait_until(lambda: cutter._feed.seen(driver.record.topic_ids[b]) == {0: 1}, "the other topic was seen")
    kafka_admin.delete_topics([a])
    if again:
        kafka_admin.create_topics({a: {"num_partitions": 1}})
        with kafka_clients.producer(broker.bootstrap_servers) as fresh:
            publish(fresh, a, 9)
    begin, end = end, next_end(cutter, end)
    assert end.ends == {0: end.ends[0], 1: (3, 0), 2: (1,)}
    assert counted(cutter.plans(begin, end)) == {(b, 0): 1}
    assert driver.handover.take_topics_changed()
    assert not driver.handover.take_topics_changed(), "it is reported once"
    record = driver.record.leaving({driver.record.topic_ids[a]}, "gone")
    driver.handover.give_record(record.admitting(driver.ids([a])) if again else record)
    publish(producer, b, 1)
    taken: dict[tuple[str, int], int] = {}
    while taken != {(driver.settings.own_topics.control, 0): 1, (b, 0): 1} | ({(a, 0): 9} if again else {}):
        begin, end = end, next_end(cutter, end)
        for place, count in counted(cutter.plans(begin, end)).items():
            taken[place] = taken.get(place, 0) + count
    assert end.ends == {0: (1,), 2: (2,)} | ({3: (9,)} if again else {})
    (told,) = records(broker.bootstrap_servers, driver.settings.own_topics.control)
    request = parse_request(told.value)
    assert isinstance(request, Retire)
    assert (request.topic, request.topic_id, request.seen) == (a, driver.record.topic_ids[a], {0: 7})
    assert cutter._feed.seen(driver.record.topic_ids[a]) == {}
    look = cutter._feed._sampler.newest()
    assert look is not None
    assert driver.record.topic_ids[a] not in {source.topic_id for source in look.sources}


def test_planned_batch_runs_without_a_deleted_topic(
    drive: Callable[..., Driver], new_topic: NewTopic, producer: KafkaProducer, kafka_admin: KafkaAdminClient
) -> None:
    a, b = new_topic("a"), new_topic("b")
    driver = drive([a, b])
    publish(producer, a, 3)
    publish(producer, b, 2)
    cutter = driver.cutter()
    begin = cutter.beginning()
    cutter.end_after(begin, 1000, 0.0)
    ids = driver.record.topic_ids
    wait_until(lambda: (cutter._feed.seen(ids[a]), cutter._feed.seen(ids[b])) == ({0: 3}, {0: 2}), "all was seen")
    end = next_end(cutter, begin)
    kafka_admin.delete_topics([a])
    driver.record = driver.record.leaving({driver.record.topic_ids[a]}, "gone")
    driver.handover.give_record(driver.record)
    again = driver.cutter()  # This process finds the batch in Spark's log.
    assert counted(again.plans(begin, end)) == {(b, 0): 2}
    publish(producer, b, 1)
    after = next_end(again, end)
    assert 1 not in after.ends


@pytest.mark.parametrize("refilled", [0, 1, 9])
def test_planned_range_is_never_read_from_a_recreated_topic(
    drive: Callable[..., Driver],
    new_topic: NewTopic,
    producer: KafkaProducer,
    kafka_admin: KafkaAdminClient,
    broker: LocalBroker,
    refilled: int,
) -> None:
    """The new topic can end before or after the planned start offset of the old one."""
    a = new_topic("a")
    driver = drive([a], broker_timeout_s=3)
    cutter = driver.cutter()
    publish(producer, a, 2)
    first = cutter.beginning()
    while first.ends[1] != (2,):
        first = next_end(cutter, first)
    publish(producer, a, 3)
    end = next_end(cutter, first)
    (plan,) = cutter.plans(first, end)
    kafka_admin.delete_topics([a])
    kafka_admin.create_topics({a: {"num_partitions": 1}})
    kafka_admin.wait_for_topics([a])
    with kafka_clients.producer(broker.bootstrap_servers) as fresh:
        publish(fresh, a, refilled)
    with pytest.raises(TopicChanged, match=f"Topic was deleted and recreated .*: {a}"):
        list(task.read(plan))


def test_records_deleted_before_stamping_are_reported(
    drive: Callable[..., Driver], new_topic: NewTopic, producer: KafkaProducer, kafka_admin: KafkaAdminClient
) -> None:
    from kafka import TopicPartition

    a = new_topic("a")
    driver = drive([a])
    publish(producer, a, 5)
    begin = driver.cutter().beginning()
    kafka_admin.delete_records({TopicPartition(a, 0): 2})
    with pytest.raises(StateError, match=rf"removed before they were stamped: {a}\[0\], offsets 0 to 1\."):
        driver.cutter().end_after(begin, 1000, 0.0)


# --- records that expire before they are read -------------------------------------------------------------------------


def lost_world(
    driver: Driver, producer: KafkaProducer, admin: KafkaAdminClient, a: str, b: str
) -> tuple[BatchEnd, Source]:
    """Batches have three events of a. Four more are recorded as lost. Two events of a and one of b are pending."""
    cutter = driver.cutter()
    publish(producer, a, 3)
    end = cutter.beginning()
    while end.ends[1] != (3,):
        end = next_end(cutter, end)
    publish(producer, a, 6)
    publish(producer, b, 1)
    admin.delete_records({TopicPartition(a, 0): 7})
    source = Source(a, driver.record.topic_ids[a], 0)
    driver.handover.give_record(driver.record.losing({source: (3, 7)}))
    return end, source


def test_lost_offsets_are_skipped_in_a_separate_batch_with_a_control_request(
    drive: Callable[..., Driver], new_topic: NewTopic, producer: KafkaProducer, kafka_admin: KafkaAdminClient
) -> None:
    a, b = new_topic("a"), new_topic("b")
    driver = drive([a, b])
    begin, source = lost_world(driver, producer, kafka_admin, a, b)
    control = driver.settings.own_topics.control
    cutter = driver.cutter()
    end = next_end(cutter, begin)
    assert end.ends == {0: (1,), 1: (7,), 2: (0,)}
    assert counted(cutter.plans(begin, end)) == {(control, 0): 1}
    requests = [parse_request(told.value) for told in records(driver.settings.bootstrap_servers, control)]
    (request,) = requests
    assert isinstance(request, Skip)
    assert (request.topic, request.topic_id, request.partition) == source
    assert (request.begin, request.end) == (3, 7)
    assert read_cuts(driver.settings)[end.cut].ends.tolist() == [1, 7, 0]
    for process in (cutter, driver.cutter()):
        assert counted(process.plans(begin, end)) == {(control, 0): 1}, "also when it runs again"
        behind = next_end(process, end)
        found = counted(process.plans(end, behind))
        assert found.items() <= {(a, 0): 2, (b, 0): 1}.items()
        assert all(list(task.read(plan)) for plan in process.plans(end, behind))
    again = next_end(driver.cutter(), begin)  # After a kill, the new process reports the loss again.
    assert again.ends == {0: (2,), 1: (7,), 2: (0,)}


def test_lost_offsets_within_a_batch_are_not_read(
    drive: Callable[..., Driver], new_topic: NewTopic, producer: KafkaProducer, kafka_admin: KafkaAdminClient
) -> None:
    a, b = new_topic("a"), new_topic("b")
    driver = drive([a, b])
    begin, _ = lost_world(driver, producer, kafka_admin, a, b)
    ends = {0: (0,), 1: (9,), 2: (1,)}
    plans = driver.cutter().plans(begin, BatchEnd(cut=begin.cut + 1, order=0, ends=ends))
    assert counted(plans) == {(a, 0): 2, (b, 0): 1}
    assert [part.slices[-1].end for plan in plans for part in plan.ranges] == [9, 1]


def test_only_deletions_beyond_the_recorded_loss_are_reported(
    drive: Callable[..., Driver], new_topic: NewTopic, producer: KafkaProducer, kafka_admin: KafkaAdminClient
) -> None:
    """A partition that starts even later is rejected, because the driver has to record that loss first."""
    a, b = new_topic("a"), new_topic("b")
    driver = drive([a, b])
    begin, _ = lost_world(driver, producer, kafka_admin, a, b)
    kafka_admin.delete_records({TopicPartition(a, 0): 8})
    told = rf"removed before they were stamped: {a}\[0\], offsets 7 to 7\..*on_data_loss"
    with pytest.raises(StateError, match=told):
        driver.cutter().end_after(begin, 1000, WAIT_S)
