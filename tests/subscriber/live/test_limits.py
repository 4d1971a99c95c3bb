"""Live delivery with a full queue of slices."""

from live_delivery.domain import LiveSimulation, drain, values


def test_reading_the_slice_log_pauses_and_resumes_without_a_gap(monkeypatch):
    monkeypatch.setattr("totalorder.subscriber.live.machine._MAX_SLICES", 2)
    sim, received = LiveSimulation(), []
    subscriber = sim.live()
    for _ in range(3):
        sim.running = False
        for topic in "babab":
            sim.count += 1
            sim.write(topic, f"{topic}{sim.count}")
            sim.sequencer.look()
        events = drain(subscriber, ack=True)
        assert events, "delivery does not wait for stamps"
        sim.running = True
        received += events + drain(subscriber, ack=True)
    assert len(received) == 15
    assert values(received) == sim.stamped_values()
