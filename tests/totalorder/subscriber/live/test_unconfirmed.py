"""Live deliveries are confirmed without their records."""

import logging

import pytest
from live_delivery.domain import LiveSimulation, drain, values

from totalorder.errors import Contradiction
from totalorder.kafka.transport import Partition
from totalorder.subscriber.fetch import shared


@pytest.fixture
def sim():
    return LiveSimulation()


@pytest.mark.parametrize("kind", ["live", "reader"])
def test_events_that_kafka_deletes_after_their_stamps_are_still_confirmed(sim, monkeypatch, kind):
    monkeypatch.setattr(shared, "KEPT_RECORDS", 1)
    stream = getattr(sim, kind)()
    sim.write("a", "first")
    assert values(drain(stream)) == ["first"]
    sim.running = False
    for value in "123":
        sim.write("a", value)
    assert values(drain(stream)) == list("123")
    sim.stamped_values()
    sim.kafka.trim(Partition("a", 0), 4)
    assert drain(stream) == []
    assert stream.metrics().unconfirmed == 0


@pytest.mark.parametrize("kind", ["live", "reader"])
@pytest.mark.parametrize("how", ["poll", "poll_batch"])
def test_a_stamped_event_that_live_delivery_has_missed_never_arrives_as_a_stand_in(sim, kind, how):
    live = sim.transport()
    stream, take = getattr(sim, kind)(live_transport=live), live._take
    sim.write("a", "first")
    assert values(drain(stream)) == ["first"]
    sim.running, live._take = False, lambda at: [record for record in take(at) if record.value != b"missed"]
    for value in ("missed", "next"):
        sim.write("a", value)
    assert values(drain(stream)) == ["next"]
    sim.running = True
    with pytest.raises(Contradiction, match="Live delivery differs from the stamps"):
        getattr(stream, how)(timeout_s=5)


@pytest.mark.parametrize(("topic_by", "what"), [("topic", "a[0]@0 of topic 'a', in stamps"), ("key", "a[0]@0.")])
def test_a_live_event_without_a_stamp_is_reported_as_a_stall(caplog, topic_by, what):
    sim = LiveSimulation(topic_by=topic_by)
    subscriber = sim.live("a", stalled_after_s=5)
    sim.running = False
    sim.write("a", "x", key=b"a")
    with caplog.at_level(logging.WARNING):
        assert values(drain(subscriber)) == ["x"]
        assert subscriber.poll(10) is None
    assert f"for the stamps of event {what}" in caplog.text
