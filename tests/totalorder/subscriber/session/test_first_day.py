"""A subscriber that starts while the job stamps an old history."""

import pytest
from sim.small_domain import Simulation

import totalorder as to


class History(Simulation):
    """The job stamps one of 20 old events every 4 s, until `stops_at`."""

    def __init__(self, stops_at):
        super().__init__()
        self.running, self.stops_at = False, stops_at
        for _ in range(20):
            self.publish("c")
        self.sequencer.look()

    def tick(self, timeout_s):
        before = self.now
        super().tick(timeout_s)
        if before // 4 < self.now // 4 and self.now < self.stops_at:
            self.sequencer.run(limit=1)


def test_it_waits_while_the_job_advances_and_names_the_cause(caplog):
    sim = History(stops_at=1_000)
    with sim.subscriber("a", start_timeout_s=15):
        assert sim.now > 80
    assert "must first stamp older events" in caplog.text
    assert "Check that" not in caplog.text


def test_it_gives_up_when_the_job_stops():
    sim = History(stops_at=30)
    with pytest.raises(to.SequencerUnavailable, match="Check that `totalorder sequence` is running"):
        sim.subscriber("a", start_timeout_s=15)
    assert 43 <= sim.now < 47
