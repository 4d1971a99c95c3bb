"""Whole federations under faults; see tests/support/federations/simulation.py."""

from collections import Counter

import pytest
from federations import checker, regions
from federations.checker import Got
from federations.simulation import simulate


@pytest.mark.parametrize("case", [*range(6), 636])
def test_a_run_passes(case):
    """In run 636, the only unsealed site becomes unreachable."""
    assert simulate(case)["delivered"]


@pytest.mark.slow
def test_runs_pass_and_meet_every_situation():
    seen = sum(map(simulate, range(100, 150)), Counter())
    situations = ("Killed", "Fenced", "overlap", "change", "seal", "rejoin", "postponed", "redelivered", "out_of_order")
    assert [name for name in (*situations, "cause") if not seen[name]] == []


@pytest.mark.long
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("first", range(0, 2_000, 100))
def test_two_thousand_runs(first):
    assert sum(map(simulate, range(first, first + 100)), Counter())["delivered"]


@pytest.mark.parametrize(("seed", "ending"), [(0, "cut"), (3, "lost"), (5, "left")])
def test_replicas_agree_through_growth_and_a_cut_link_a_lost_region_or_a_departure(seed, ending):
    assert regions.simulate(seed).keys() >= {"grown", "early rejoin", "complete", ending}


def test_no_replica_reaches_a_seal_whose_slice_was_read_only_in_part():
    run = regions.Run(2)
    run.scenario = run.lose_within_a_slice
    assert run.run()["part of a slice"]


@pytest.mark.long
@pytest.mark.timeout(1_200)
def test_runs_of_replicas_meet_every_situation():
    situations = {"short of a seal", "beyond a seal", "replicated", "held back"}
    assert sum(map(regions.simulate, range(200)), Counter()).keys() >= situations


def test_a_process_that_missed_successive_seals_of_its_sites_stops():
    assert simulate(474)["Fenced"]


def test_the_checker_finds_a_disagreement_and_an_unflagged_repeat():
    assert checker.disagreements({"a": [1, 2, 3], "b": [3, 9, 1], "c": [2, 9]}) == [("a", "b")]
    repeats = [Got(1, "e"), Got(2, "e", is_flagged=True), Got(3, "e")]
    assert checker.unflagged_repeats(repeats) == repeats[2:]
