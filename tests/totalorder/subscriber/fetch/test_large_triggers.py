"""Readers of a domain whose job has crashed in a trigger of many batches, and again while it replayed that trigger."""

from datetime import UTC, datetime

import pytest
from live_delivery.domain import LiveSimulation, drain, values

from totalorder.errors import SequencerUnavailable
from totalorder.subscriber import Position, Published
from totalorder.subscriber.fetch import history
from totalorder.subscriber.fetch.history import HistoryCheck
from totalorder.subscriber.fetch.stamps_scanner import StampsScanner
from totalorder.subscriber.fetch.time_bounds import TimeBounds
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.witness import Witness

CUTS, REPEATED = 40, 20


def ignore(*_) -> None:
    pass


def crashed(*attempts: tuple[int, int]) -> LiveSimulation:
    """One finished batch, and attempts at a trigger with one event for each batch. The job stays down."""
    sim = LiveSimulation()
    sim.publish("a")
    sim.tick(1)
    sim.running = False
    for _ in range(CUTS):
        sim.publish("a")
        sim.tick(1)
    sim.tick(1)
    for stamps in attempts:
        sim.crash_in_trigger(CUTS, limit=1, stamps=stamps)
    return sim


@pytest.fixture
def replaying() -> LiveSimulation:
    return crashed((CUTS, CUTS), (REPEATED, REPEATED))


def test_the_newest_batch_is_found_before_the_duplicates(replaying: LiveSimulation) -> None:
    assert StampsScanner(replaying.transport(), "d", 2, ignore).newest().batch == 1 + CUTS


def test_a_position_that_the_replay_has_not_reached_is_valid(replaying: LiveSimulation) -> None:
    start = Position("d", replaying.kafka.ids["d.stamps"], CUTS)
    with replaying.reader("a", start=start, live=False) as reading:
        replaying.running = True
        assert reading.poll(60).g == CUTS + 1


def test_a_witness_that_the_replay_has_not_reached_is_not_lost(replaying: LiveSimulation, monkeypatch) -> None:
    """Batches of several parts put the first attempt's records beyond those that a search reads."""
    monkeypatch.setattr(history, "_AROUND", 8)
    check, time_ms = HistoryCheck(replaying.transport(), "d", ignore), replaying.sequencer.planned[0].time_ms
    assert not check.is_lost(Witness(CUTS, time_ms))
    assert check.is_lost(Witness(CUTS + 2, time_ms))


def test_a_live_reader_starts_while_the_job_is_down(replaying: LiveSimulation) -> None:
    with replaying.reader("a", start="now") as reader:
        drain(reader)
        replaying.publish("a", "new")
        assert values(drain(reader)) == ["new"]


def test_a_time_is_resolved_only_when_its_cut_is_stamped() -> None:
    sim = crashed((10, 10))

    def resolve(cut: int):
        point = Published(datetime.fromtimestamp((sim.sequencer.planned[cut].times[0] + 500) / 1000, UTC))
        bounds = TimeBounds(sim.transport(), "d", TopicFilter(("a",)), others=ignore, read_grants=list)
        return bounds.resolve(point, lambda: sim.now, 5)

    assert resolve(5).until_g == 7
    with pytest.raises(SequencerUnavailable, match="has unstamped events"):
        resolve(20)
