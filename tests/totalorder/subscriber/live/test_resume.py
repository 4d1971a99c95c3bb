"""Starts and stops without the job. tests/simulation/test_outages.py has the races."""

import sqlite3
from contextlib import closing
from functools import partial

import pytest
from live_delivery.domain import LiveSimulation, drain, values
from sim.receipts import receipts_of

from totalorder.errors import Fenced, Rejected, SequencerUnavailable
from totalorder.kafka.transport import Partition
from totalorder.subscriber import SqlitePositions
from totalorder.subscriber.delivery import ack_tracker
from totalorder.subscriber.live import subscribing
from totalorder.subscriber.live.session import LiveSession


@pytest.fixture
def sim():
    sim = LiveSimulation()
    sim.has_standby = True
    return sim


def start(sim, topics="ab", **settings):
    return sim.subscriber(topics, **{"live": True, "live_transport": sim.transport(), **settings})


def serving(sim, **settings):
    """Return a subscriber that has acknowledged "x" and "y" since the job stopped, and those events."""
    subscriber = sim.live(**settings)
    sim.running = False
    sim.write("a", "x", time_ms=1)
    sim.write("b", "y", time_ms=2)
    events = drain(subscriber, ack="positions" not in settings)
    assert subscriber.poll(2) is None
    return subscriber, events


def tagged(events):
    return [(event.value.decode(), event.tag) for event in events]


@pytest.mark.parametrize("has_standby", [False, True])
def test_successor_continues_after_the_acknowledgements_and_fences_its_predecessor(sim, has_standby):
    sim.has_standby, grants = has_standby, []
    old, _ = serving(sim)
    sim.write("a", "unacknowledged")
    assert len(drain(old)) == 1

    new = start(sim, on_granted=grants.append)
    sim.write("b", "new")
    events = drain(new, ack=True)
    assert tagged(events) == [("unacknowledged", "redelivered"), ("new", None)]
    assert [event.sequence for event in events] == [1, 2]
    assert (new.metrics().delivered, new.metrics().unconfirmed, grants) == (2, 4, [])
    with pytest.raises(Fenced):
        old.poll(5)

    sim.running = True
    assert new.poll(3) is None
    assert [(grant.g, grant.generation) for grant in grants] == [(new.granted_g, 2)]
    assert [receipt.topic for receipt in receipts_of(sim.kafka, "s")] == list("abab")


@pytest.mark.parametrize("is_job_running", [False, True])
def test_replicas_with_one_id_are_advised_to_use_standby_first(sim, is_job_running):
    old, _ = serving(sim)
    sim.running = is_job_running
    start(sim)
    with pytest.raises(Fenced) as raised:
        old.poll(5)
    assert "standby=True" in raised.value.remedy.split(". ")[0]


@pytest.mark.parametrize("has_returned", [False, True])
def test_close_does_not_wait_for_the_job_and_nothing_is_repeated(sim, has_returned):
    old, _ = serving(sim)
    before = sim.now
    old.close()
    assert sim.now < before + 1
    sim.running = has_returned
    assert drain(start(sim)) == []


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"topics": "a"}, "its topics have changed"),
        ({"live": False}, "it is not live"),
        ({"start": "now"}, "it has start=now"),
        ({"control_key": "k" * 32}, "its requests are signed"),
        ({"id": "new"}, "the id has no saved position"),
    ],
)
def test_start_that_needs_the_job_gives_the_reason_and_disturbs_nobody(sim, caplog, settings, reason):
    healthy, _ = serving(sim)
    with pytest.raises(SequencerUnavailable, match=reason):
        start(sim, start_timeout_s=6, **settings)
    assert reason in caplog.text
    for sim.running in (False, True):
        sim.write("a", "later")
        assert values(drain(healthy)) == ["later"]
    start(sim, **settings)


def test_process_without_a_key_does_not_take_over_a_signed_id():
    sim = LiveSimulation(keys=("k" * 32,))
    healthy, _ = serving(sim, control_key="k" * 32)
    with pytest.raises(SequencerUnavailable, match="signed"):
        start(sim, start_timeout_s=3)
    sim.write("a", "later")
    assert values(drain(healthy)) == ["later"]


def test_successor_that_dies_after_its_request_fences_too_so_that_a_standby_takes_over(sim):
    old, _ = serving(sim)
    transport = sim.transport()
    transport.refused = {"d.positions": Rejected("refused")}
    with pytest.raises(Rejected):
        start(sim, transport=transport)
    with pytest.raises(Fenced):
        old._source.check_successor()


def test_wrong_prediction_stops_the_process_and_the_next_one_starts(sim):
    serving(sim)
    new = start(sim)
    sim.sequencer.rekey(("k" * 32,))
    sim.running = True
    with pytest.raises(Rejected, match="resumed without the job, but its request was not granted"):
        drain(new)
    new.close()
    sim.write("a", "later")
    assert values(drain(start(sim, control_key="k" * 32))) == ["later"]


def test_lease_that_expires_in_the_outage_does_not_end_the_successor(sim):
    serving(sim, lease_s=600)
    new = start(sim)
    sim.sequencer.time_ms += 1_000_000
    sim.sequencer.run(limit=1)
    sim.write("a", "later")
    assert values(drain(new)) == ["later"]
    sim.running = True
    assert (drain(new), new.metrics().unconfirmed) == ([], 0)


def test_change_of_topics_waits_for_the_predicted_grant(sim):
    serving(sim)
    new = start(sim, start_timeout_s=6)
    with pytest.raises(SequencerUnavailable):
        new.subscribe(["c"])
    sim.running = True
    new.subscribe(["c"])
    sim.write("a", "dropped")
    sim.write("c", "added")
    assert values(drain(new)) == ["added"]


def test_other_events_than_the_acknowledged_ones_are_not_skipped(sim):
    _, events = serving(sim)
    log = sim.kafka.logs[Partition("a", 0)]
    log[0] = log[0]._replace(value=b"replaced")
    for resume in (lambda: start(sim), lambda: sim.reader(start=events[-1].position)):
        with pytest.raises(SequencerUnavailable, match="other events there"):
            resume()
    sim.running = True
    assert values(drain(start(sim))) == ["replaced", "y"]


def test_predecessor_cannot_commit_after_a_takeover(sim, tmp_path):
    path = tmp_path / "app.db"
    old, (x, y) = serving(sim, positions=SqlitePositions(path))
    with closing(sqlite3.connect(path)) as connection:
        old.ack(x, within=connection)
        connection.commit()
        new = start(sim, positions=SqlitePositions(path))
        with pytest.raises(Fenced):
            old.ack(y, within=connection)
    assert tagged(drain(new)) == [("y", "redelivered")]


def test_outage_may_have_more_events_than_can_be_unacknowledged(sim, monkeypatch):
    for module in (ack_tracker, subscribing):
        monkeypatch.setattr(module, "MAX_UNACKNOWLEDGED", 20)
    subscriber, _ = serving(sim)
    for _ in range(50):
        sim.write("a", "event")
        subscriber.ack(subscriber.poll(1))
    monkeypatch.setattr(sim.sequencer, "run", partial(sim.sequencer.run, limit=3))
    sim.running = True
    subscriber.subscribe(["a"])  # it confirms everything without a save in between
    subscriber.close()
    assert len(receipts_of(sim.kafka, "s")) == 52


def test_starts_find_the_last_batch_beyond_the_usual_reach(sim, monkeypatch):
    monkeypatch.setattr(LiveSession, "reach", 8)
    _, (x, _) = serving(sim)
    for _ in range(600):
        sim.write("c", "unsubscribed")
        sim.tick(0.01)
    sim.write("a", "z")
    assert sim.reader(start="now").poll(10).value == b"x"
    assert sim.reader(start=x.position).poll(10).value == b"y"
    assert start(sim).poll(10).value == b"z"
