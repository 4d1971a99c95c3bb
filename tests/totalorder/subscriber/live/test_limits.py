"""Live delivery with a full queue of slices."""

from live_delivery.domain import LiveSimulation, drain, values


def test_reading_the_slice_log_pauses_and_resumes_without_a_gap(monkeypatch):
    monkeypatch.setattr("totalorder.subscriber.live.ordering.queue._MAX_SLICES", 2)
    sim, received = LiveSimulation(), []
    subscriber = sim.live()
    sim.running = False
    for _ in range(3):
        for topic in "ba":  # Slices wait for their events, which need several fetches.
            for _ in range(120):
                sim.count += 1
                sim.write(topic, f"{topic}{sim.count}")
            sim.sequencer.look()
        received += drain(subscriber)
    assert len(received) == sim.count
    assert values(received) == sim.stamped_values()
