"""A damaged, forged or missing slice log, and records that Kafka removes: never a wrong order in silence."""

import numpy as np
import pytest
from kafka.errors import TopicAuthorizationFailedError
from live_delivery.domain import LiveSimulation, drain, values
from sim.samplers import YEAR_MS

from totalorder.errors import Contradiction, Error
from totalorder.kafka.transport import Partition
from totalorder.sequencer.slice_author import Sample
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber import Lost
from totalorder.testing.kafka import SimTransport
from totalorder.testing.sampler import SimSampler

A0 = Partition("a", 0)


@pytest.fixture
def sim():
    return LiveSimulation()


def forge(sim, ends, clock_ms=0):
    """Append a sample that gives partition 0 of each topic in `ends` that end offset."""
    sampler = SimSampler(sim.kafka, "d.slices")
    sources = [Source(topic, sim.kafka.ids[topic], 0) for topic in ends]
    sampler.append(sampler.author.samples(sampler.log, [Sample(sources, np.array(list(ends.values())), clock_ms)]))


def test_malformed_records_are_ignored_with_a_warning(sim, caplog):
    subscriber = sim.live()
    sim.running = False
    for value in (None, b"", b"\x01\x01 not a key record", b"\x09" * 30):
        sim.kafka.append(sim.slices, value=value)
    sim.write("a", "x")
    assert values(drain(subscriber)) == ["x"]
    assert "of d.slices, as the job does: Invalid record in the slice log" in caplog.text


@pytest.mark.parametrize("clock_ms", [0, 2 * YEAR_MS])
def test_forged_sample_with_a_wrong_clock_changes_the_order_for_everyone_alike(sim, clock_ms):
    subscriber = sim.live()
    sim.running = False
    sim.write("a", "later timestamp", time_ms=9)
    sim.write("b", "earlier timestamp", time_ms=1)
    forge(sim, {"a": 1}, clock_ms)
    assert values(drain(subscriber)) == ["later timestamp", "earlier timestamp"] == sim.stamped_values()
    assert (drain(subscriber), subscriber.metrics().unconfirmed) == ([], 0)


def test_end_beyond_the_partition_holds_delivery_back_and_is_named(sim, caplog):
    subscriber = sim.live(stalled_after_s=2)
    sim.running = False
    forge(sim, {"a": 2})
    sim.write("a", "1")
    sim.write("b", "next slice")
    assert subscriber.poll(5) is None
    assert "waits for records of a[0] that offset" in caplog.text
    sim.write("a", "2")
    assert values(drain(subscriber)) == ["1", "2", "next slice"] == sim.stamped_values()


def test_aborted_records_and_markers_inside_a_slice(sim):
    subscriber = sim.live()
    sim.running = False
    sim.kafka.hold(A0)
    for value in ("committed", "aborted", "aborted"):
        sim.write("a", value, time_ms=5 if value == "committed" else 99)
    sim.write("b", "before the commit", time_ms=7)
    events = drain(subscriber)
    sim.kafka.release(A0, lambda record: record.value == b"aborted")
    sim.write("b", "with the commit", time_ms=7)
    events += drain(subscriber)
    assert values(events) == ["before the commit", "committed", "with the commit"] == sim.stamped_values()


class WithoutHoles(SimTransport):
    take_holes = None


@pytest.mark.parametrize("transport", [SimTransport, WithoutHoles])
def test_gap_in_a_compacted_topic_waits_for_the_stamps(sim, transport):
    sim.kafka.policies["a"] = "compact"
    subscriber = sim.live(live_transport=transport(sim.kafka, sim.rng, sim.tick, most=50, fair=True))
    sim.running = False
    sim.write("a", "superseded", key=b"k")
    sim.write("a", "x", key=b"k")
    sim.kafka.compact(A0)
    assert drain(subscriber) == []
    sim.running = True
    assert values(drain(subscriber)) == ["x"]


@pytest.mark.parametrize("how", ["trimmed", "deleted"])
def test_lost_log_falls_back_to_stamps_and_delivery_is_live_again(sim, caplog, how):
    subscriber = sim.live()
    sim.write("a", "1")
    sim.tick(1)
    if how == "trimmed":
        sim.kafka.trim(sim.slices, sim.kafka.end(sim.slices))
    else:
        sim.kafka.delete("d.slices")
        sim.kafka.create("d.slices", 1)
    sim.sequencer.restart()
    events = drain(subscriber)
    sim.write("a", "2")
    events += drain(subscriber) + drain(subscriber)
    assert "live delivery has lost its place" in caplog.text
    sim.running = False
    sim.write("a", "3")
    assert values(events + drain(subscriber)) == ["1", "2", "3"]


def test_log_that_is_deleted_before_the_job_has_read_it_is_a_contradiction(sim):
    subscriber = sim.live()
    sim.running = False
    sim.write("a", "first slice", time_ms=9)
    drain(subscriber)
    sim.write("b", "second slice", time_ms=1)
    drain(subscriber, ack=True)
    sim.kafka.delete("d.slices")
    sim.kafka.create("d.slices", 1)
    sim.sequencer.restart()
    sim.running = True
    with pytest.raises(Contradiction, match=r"a\[0\]@0 was delivered live, but the stamps have b#1"):
        drain(subscriber)
    subscriber.close()
    again = [(event.value, event.tag) for event in drain(sim.subscriber("ab"))]
    assert again == [(b"second slice", "redelivered"), (b"first slice", "redelivered")]


def test_topic_that_is_recreated_between_two_slices(sim, caplog):
    subscriber = sim.live()
    sim.running = False
    sim.write("a", "old, never stamped")
    sim.write("b", "stays", time_ms=1)
    events = drain(subscriber)
    sim.kafka.delete("a")
    sim.kafka.create("a", 2)
    sim.write("a", "new")
    sim.running = True
    sim.sequencer.ids["a"] = events[0].topic_id
    sim.sequencer.retire()
    events += drain(subscriber, ack=True)
    assert values(events) == ["old, never stamped", "stays", "new"]
    assert events[0].topic_id != events[2].topic_id
    assert "a[0]@0 was delivered live and has no stamp" in caplog.text
    subscriber.close()
    assert drain(sim.subscriber("ab")) == []


def test_loss_that_the_job_finds_later_is_reported_late_and_must_be_acknowledged(sim):
    subscriber = sim.live(on_lost="skip")
    sim.running = False
    sim.write("a", "expires before the job reads it")
    sim.write("b", "stays", time_ms=1)
    assert len(drain(subscriber, ack=True)) == 2
    sim.kafka.trim(A0, 1)
    sim.running = True
    (notice,) = drain(subscriber)
    assert (isinstance(notice, Lost), notice.sequence, notice.first_offset) == (True, 3, 0)
    assert (subscriber.metrics().unconfirmed, subscriber.position.g < notice.g) == (0, True)
    subscriber.ack(notice)
    assert subscriber.position.g > notice.g


def test_records_that_expire_before_they_are_fetched_hold_delivery_back_with_a_warning(sim, caplog):
    reader = sim.reader(on_lost="skip")
    assert drain(reader) == []
    sim.running = False
    sim.write("a", "expires")
    sim.write("b", "stays", time_ms=1)
    sim.tick(0.1)
    sim.kafka.trim(A0, 1)
    assert drain(reader) == []
    assert "events wait for their stamps for now: Kafka deleted records before they were fetched" in caplog.text
    sim.running = True
    notice, event = sorted(drain(reader), key=lambda item: not isinstance(item, Lost))
    assert (notice.first_offset, event.value) == (0, b"stays")
    sim.running = False
    sim.write("a", "live again")
    assert values(drain(reader)) == ["live again"]


def denying(sim, topic):
    transport = sim.transport()
    poll = transport.poll

    def refuse(timeout_s):
        if any(at.topic == topic for at in transport.positions):
            raise Error("The Kafka broker refused: TopicAuthorizationFailedError") from TopicAuthorizationFailedError()
        return poll(timeout_s)

    transport.poll = refuse
    return transport


def test_without_read_access_to_control_every_request_waits_for_its_response(sim):
    subscriber = sim.live(live_transport=denying(sim, "d.control"))
    sim.running = False
    sim.write("a", "live")
    assert values(drain(subscriber)) == ["live"]
    sim.running = True
    sim.subscriber("c", id="other")
    drain(subscriber)
    sim.running = False
    sim.write("a", "live again")
    assert values(drain(subscriber)) == ["live again"]
    sim.kafka.append(Partition("d.control", 0), value=b"any request")
    sim.write("a", "waits")
    assert drain(subscriber) == []


def test_without_read_access_to_the_log_the_error_names_the_grant(sim):
    with pytest.raises(Error, match=r"Live delivery is not permitted(.|\n)*Read on the topic d\.slices"):
        sim.live(live_transport=denying(sim, "d.slices"))
