"""A damaged, forged or missing slice log, and records that Kafka removes: never a wrong order in silence."""

import numpy as np
import pytest
from kafka.errors import TopicAuthorizationFailedError
from live_delivery.domain import LiveWorld, drain, values
from sim.samplers import YEAR_MS, SimSampler

from totalorder.errors import Contradiction, Error
from totalorder.kafka.transport import Partition
from totalorder.sequencer.slice_author import Sample
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber import Lost

A0 = Partition("a", 0)


@pytest.fixture
def world():
    return LiveWorld()


def forge(world, ends, clock_ms=0):
    """Append a sample that gives partition 0 of each topic in `ends` that end offset."""
    sampler = SimSampler(world.kafka, "d.slices")
    sources = [Source(topic, world.kafka.ids[topic], 0) for topic in ends]
    sampler.append(sampler.author.samples(sampler.log, [Sample(sources, np.array(list(ends.values())), clock_ms)]))


def test_malformed_records_are_ignored_with_a_warning(world, caplog):
    subscriber = world.live()
    world.running = False
    for value in (None, b"", b"\x01\x01 not a key record", b"\x09" * 30):
        world.kafka.append(world.slices, value=value)
    world.write("a", "x")
    assert values(drain(subscriber)) == ["x"]
    assert "of d.slices, as the job does: Invalid record in the slice log" in caplog.text


@pytest.mark.parametrize("clock_ms", [0, 2 * YEAR_MS])
def test_forged_sample_with_a_wrong_clock_changes_the_order_for_everyone_alike(world, clock_ms):
    subscriber = world.live()
    world.running = False
    world.write("a", "later timestamp", time_ms=9)
    world.write("b", "earlier timestamp", time_ms=1)
    forge(world, {"a": 1}, clock_ms)
    assert values(drain(subscriber)) == ["later timestamp", "earlier timestamp"] == world.stamped_values()
    assert (drain(subscriber), subscriber.metrics().unconfirmed) == ([], 0)


def test_end_beyond_the_partition_holds_delivery_back_and_is_named(world, caplog):
    subscriber = world.live(stalled_after_s=2)
    world.running = False
    forge(world, {"a": 2})
    world.write("a", "1")
    world.write("b", "next slice")
    assert subscriber.poll(5) is None
    assert "waits for records of a[0] that offset" in caplog.text
    world.write("a", "2")
    assert values(drain(subscriber)) == ["1", "2", "next slice"] == world.stamped_values()


def test_aborted_records_and_markers_inside_a_slice(world):
    subscriber = world.live()
    world.running = False
    world.kafka.hold(A0)
    for value in ("committed", "aborted", "aborted"):
        world.write("a", value, time_ms=5 if value == "committed" else 99)
    world.write("b", "before the commit", time_ms=7)
    events = drain(subscriber)
    world.kafka.release(A0, lambda record: record.value == b"aborted")
    world.write("b", "with the commit", time_ms=7)
    events += drain(subscriber)
    assert values(events) == ["before the commit", "committed", "with the commit"] == world.stamped_values()


def test_gap_in_a_compacted_topic_waits_for_the_stamps(world):
    world.kafka.policies["a"] = "compact"
    subscriber = world.live()
    world.running = False
    world.kafka.skip(A0)
    world.write("a", "x")
    assert drain(subscriber) == []
    world.running = True
    assert values(drain(subscriber)) == ["x"]


@pytest.mark.parametrize("how", ["trimmed", "deleted"])
def test_lost_log_falls_back_to_stamps_and_delivery_is_live_again(world, caplog, how):
    subscriber = world.live()
    world.write("a", "1")
    world.tick(1)
    if how == "trimmed":
        world.kafka.trim(world.slices, world.kafka.end(world.slices))
    else:
        world.kafka.delete("d.slices")
        world.kafka.create("d.slices", 1)
    world.sequencer.restart()
    events = drain(subscriber)
    world.write("a", "2")
    events += drain(subscriber) + drain(subscriber)
    assert "live delivery has lost its place" in caplog.text
    world.running = False
    world.write("a", "3")
    assert values(events + drain(subscriber)) == ["1", "2", "3"]


def test_log_that_is_deleted_before_the_job_has_read_it_is_a_contradiction(world):
    subscriber = world.live()
    world.running = False
    world.write("a", "first slice", time_ms=9)
    drain(subscriber)
    world.write("b", "second slice", time_ms=1)
    drain(subscriber, ack=True)
    world.kafka.delete("d.slices")
    world.kafka.create("d.slices", 1)
    world.sequencer.restart()
    world.running = True
    with pytest.raises(Contradiction, match=r"a\[0\]@0 was delivered live, but the stamps have b#1"):
        drain(subscriber)
    subscriber.close()
    again = [(event.value, event.tag) for event in drain(world.subscriber("ab"))]
    assert again == [(b"second slice", "redelivered"), (b"first slice", "redelivered")]


def test_topic_that_is_recreated_between_two_slices(world, caplog):
    subscriber = world.live()
    world.running = False
    world.write("a", "old, never stamped")
    world.write("b", "stays", time_ms=1)
    events = drain(subscriber)
    world.kafka.delete("a")
    world.kafka.create("a", 2)
    world.write("a", "new")
    world.running = True
    world.sequencer.ids["a"] = events[0].topic_id
    world.sequencer.retire()
    events += drain(subscriber, ack=True)
    assert values(events) == ["old, never stamped", "stays", "new"]
    assert events[0].topic_id != events[2].topic_id
    assert "a[0]@0 was delivered live and has no stamp" in caplog.text
    subscriber.close()
    assert drain(world.subscriber("ab")) == []


def test_loss_that_the_job_finds_later_is_reported_late_and_must_be_acknowledged(world):
    subscriber = world.live(on_lost="skip")
    world.running = False
    world.write("a", "expires before the job reads it")
    world.write("b", "stays", time_ms=1)
    assert len(drain(subscriber, ack=True)) == 2
    world.kafka.trim(A0, 1)
    world.running = True
    (notice,) = drain(subscriber)
    assert (isinstance(notice, Lost), notice.sequence, notice.first_offset) == (True, 3, 0)
    assert (subscriber.metrics().unconfirmed, subscriber.position.g < notice.g) == (0, True)
    subscriber.ack(notice)
    assert subscriber.position.g > notice.g


def test_records_that_expire_before_they_are_fetched_hold_delivery_back_with_a_warning(world, caplog):
    reader = world.reader(on_lost="skip")
    assert drain(reader) == []
    world.running = False
    world.write("a", "expires")
    world.write("b", "stays", time_ms=1)
    world.tick(0.1)
    world.kafka.trim(A0, 1)
    assert drain(reader) == []
    assert "events wait for their stamps for now: Kafka deleted records before they were fetched" in caplog.text
    world.running = True
    notice, event = sorted(drain(reader), key=lambda item: not isinstance(item, Lost))
    assert (notice.first_offset, event.value) == (0, b"stays")
    world.running = False
    world.write("a", "live again")
    assert values(drain(reader)) == ["live again"]


def denying(world, topic):
    transport = world.transport()
    poll = transport.poll

    def refuse(timeout_s):
        if any(at.topic == topic for at in transport.positions):
            raise Error("The Kafka broker refused: TopicAuthorizationFailedError") from TopicAuthorizationFailedError()
        return poll(timeout_s)

    transport.poll = refuse
    return transport


def test_without_read_access_to_control_every_request_waits_for_its_response(world):
    subscriber = world.live(live_transport=denying(world, "d.control"))
    world.running = False
    world.write("a", "live")
    assert values(drain(subscriber)) == ["live"]
    world.running = True
    world.subscriber("c", id="other")
    drain(subscriber)
    world.running = False
    world.write("a", "live again")
    assert values(drain(subscriber)) == ["live again"]
    world.kafka.append(Partition("d.control", 0), value=b"any request")
    world.write("a", "waits")
    assert drain(subscriber) == []


def test_without_read_access_to_the_log_the_error_names_the_grant(world):
    with pytest.raises(Error, match=r"Live delivery is not permitted(.|\n)*Read on the topic d\.slices"):
        world.live(live_transport=denying(world, "d.slices"))
