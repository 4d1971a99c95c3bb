"""The rules of an Agreement that the simulation draws rarely or never."""

import itertools

import numpy as np
import pytest

from totalorder.service.history import agreement
from totalorder.service.history.agreement import Agreement
from totalorder.service.history.leadership import LEASE_S, TAKEOVER_S
from totalorder.service.history.records import Lead, Origin, Seal, Topics, View
from totalorder.service.history.sums import Run

TOPICS = Topics(handled=("orders",))


def run_of(total, at_ms=0, key=1):
    return Run(keys=np.array([key], np.uint64), sums=np.array([total], np.uint32), at_ms=at_ms, release="old")


def started(name, last=None, *, at_ms=0, rows=0):
    worker = Agreement(name, "old", (), View(), str)
    worker.begin(
        name, Origin(at_ms=at_ms, by=name, start="now", rows=rows, is_upgraded=False, topics=TOPICS), TOPICS, last
    )
    return worker


def status_after(run, **fields):
    """Return the record of the replica "a" after a commit."""
    worker = started("a")
    worker.note_commit(run)
    return worker.next_status(0.0).model_copy(update=fields)


def test_a_sum_that_arrives_during_a_commit_is_compared_after_it():
    reader = started("b")
    reader.note(status_after(run_of(1)), 0, 0.0)
    reader.note_commit(run_of(2, at_ms=5))
    assert reader.loss == ("1", ("a",))


def test_the_sums_of_a_replica_that_differs_confirm_nothing():
    reader = started("b", run_of(2))
    reader.note(status_after(run_of(1, at_ms=5)), 0, 0.0)
    reader.note(status_after(run_of(3, at_ms=6, key=2)), 1, 0.0)
    assert reader.admit([2], 0.0) == 0


def test_the_sums_before_a_seal_count_for_nothing_even_if_they_are_read_again():
    reader = started("b", run_of(2, at_ms=5))
    status = status_after(run_of(1), site="eu")
    reader.note(status, 0, 0.0)
    assert reader.loss is not None

    reader.note(Seal(site="eu"), 1, 0.0)
    reader.note(status, 0, 0.0)
    assert reader.loss is None


def test_a_replica_with_other_starting_rows_cannot_stop_the_first_by_an_earlier_sum():
    first = started("a", run_of(1, at_ms=9), at_ms=1, rows=1)
    second = started("b", run_of(2, at_ms=3), at_ms=2, rows=2)
    standby = Agreement("b", "old", (), View(), str)
    for offset, status in enumerate([second.next_status(0.0), first.next_status(0.0)]):
        for reader in first, second, standby:
            reader.note(status, offset, 0.0)

    assert first.loss is None
    assert second.loss == standby.loss == ("its starting rows", ("a",))


@pytest.mark.parametrize("last_event", [1, 2])
def test_copies_of_a_replica_that_differs_cannot_outvote_the_right_one(last_event):
    right, wrong = started("a"), started("b")
    for event in range(1, last_event + 1):
        right.note_commit(run_of(event, at_ms=event, key=event))
        wrong.note_commit(run_of(10 + event, at_ms=10 + event, key=event))
    last = run_of(10 + last_event, at_ms=20, key=last_event)
    copies = [started(name, last) for name in "cd"]
    workers = [right, wrong, *copies]
    offsets = itertools.count()

    def exchange():
        for writer in 2 * workers:
            if status := writer.next_status(0.0):
                offset = next(offsets)
                for reader in workers:
                    reader.note(status, offset, 0.0)
        return [sorted(reader.losers) for reader in workers]

    assert exchange() == 4 * [["b", "c", "d"]]
    for copy in copies:
        copy.begin("after a restart", copy.origin, TOPICS, last)
    assert exchange() == 4 * [["b", "c", "d"]]


def test_a_leader_commits_only_while_it_reads_and_writes_the_history():
    worker = started("a")
    worker.note_caught_up()
    worker.note(worker.next_status(0.0), 0, 0.0)
    worker.leadership.read_at = 0.0
    assert [worker.admit([1], now_s) for now_s in (LEASE_S, 2 * LEASE_S)] == [1, 0]

    worker.leadership.read_at = 2 * LEASE_S
    worker.note_commit(run_of(1))
    status = worker.next_status(0.0)
    assert worker.admit([2], 2 * LEASE_S) == 0
    worker.note(status, 1, 2 * LEASE_S)
    assert worker.admit([2], 2 * LEASE_S) == 1


def test_an_old_release_stands_in_for_a_silent_new_one():
    reader = started("b")
    reader.note_caught_up()
    reader.note(status_after(run_of(1), release="new", lead=Lead(2, "new", "new")), 0, 0.0)
    reader.admit([2], 0.0)
    assert reader.next_status(0.0).lead == Lead(2, "new", "new")

    reader.admit([2], TAKEOVER_S)
    assert reader.next_status(TAKEOVER_S).lead == Lead(3, "old", "new")


def test_a_held_release_does_not_take_the_lead_back_at_once():
    stand_in = Lead(3, "older", "old")
    reader = started("b")
    reader.note_caught_up()
    reader.state = "held"
    reader.note(status_after(run_of(1), release="older", lead=stand_in), 0, 0.0)
    reader.admit([2], 0.0)
    assert reader.next_status(0.0).lead == stand_in

    reader.admit([2], TAKEOVER_S)
    assert reader.next_status(TAKEOVER_S).lead == Lead(4, "old", "old")


def test_a_backup_needs_the_runs_that_precede_a_late_one():
    reader = started("b")
    reader.note(status_after(run_of(2, at_ms=9, key=2)), 10, 0.0)
    reader.note(status_after(run_of(1)), 11, 0.0)
    reader.note_commit(run_of(1))
    assert reader.view().runs_offset == 10


def test_runs_that_a_search_for_lost_sums_has_dropped_are_read_again(monkeypatch):
    monkeypatch.setattr(agreement, "MAX_EVENTS", 1)
    reader = started("b")
    reader.note(started("a", run_of(2, key=2)).next_status(0.0), 10, 0.0)
    reader.note(status_after(run_of(3, key=3)), 11, 0.0)
    assert (reader.admit([1], 0.0), reader.forget_runs()) == (0, 11)
    assert (reader.admit([2], 0.0), reader.forget_runs()) == (0, 10)
