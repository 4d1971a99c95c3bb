"""Incremental audits find what a full audit finds, wherever their runs end, and read only what they need."""

import random
from collections import Counter
from collections.abc import Callable, Iterable
from copy import deepcopy
from functools import cache
from itertools import pairwise
from typing import Any

import pyarrow as pa
import pytest
from builders.audit_faults import FAULTS, FAULTS_OF_LOSSES, Planted, lossy_world
from builders.audit_tables import World, history, honest_world
from builders.growing_tables import MemoryEvidence, through, without
from models.reference import change, events
from sim.audits import DuckAuditor, ask_all
from sim.lineage import lineage_of
from sim.simulation import Simulation

from totalorder.sinks.audit import proofs
from totalorder.sinks.audit.auditor import Result
from totalorder.sinks.audit.incremental import Outcome, audit_incrementally, judging, thinned
from totalorder.sinks.audit.progress import Checkpoint
from totalorder.sinks.audit.window import Boundary
from totalorder.sinks.schema import TABLES

pytestmark = pytest.mark.slow

BATCHES = 12


@pytest.fixture(autouse=True)
def _without_proofs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proofs, "append", lambda *_: None)


@cache
def honest() -> World:
    return honest_world(history(1))


def found(results: Iterable[Result]) -> dict[str, Counter[Any]]:
    """Return the rows of each violated audit. Any cycle is as good as another."""
    return {
        result.audit.name: Counter(() if result.audit.name == "common-order" else result.rows)
        for result in results
        if result.verdict == "violated"
    }


def in_full(world: World) -> dict[str, Counter[Any]]:
    with DuckAuditor(world.arrow()) as auditor:
        return found(ask_all(auditor, [audit.name for audit in judging()]))


def run(evidence: MemoryEvidence, *worlds: World, **options: bool) -> Outcome:
    """Audit after each state of the tables, and return the last outcome."""
    for world in worlds:
        evidence.grow(world)
        evidence.windows.clear()
        outcome = audit_incrementally(evidence, **options)
    return outcome


def assert_found(name: str, *worlds: World) -> None:
    """Check that the first states pass, and that the last has the violations of a full audit, `name` among them."""
    evidence = MemoryEvidence()
    assert found(run(evidence, *worlds[:-1]).results) == {}
    assert evidence.progress.read().checkpoints
    expected = in_full(worlds[-1])
    assert name in expected
    assert found(run(evidence, worlds[-1]).results) == expected


def test_correct_tables_pass_in_windows_that_follow_the_receipts() -> None:
    evidence = MemoryEvidence()
    outcomes = [run(evidence, through(honest(), batch, receipts_lag=5)) for batch in (3, 6, 9, 12)]
    assert [(one.after_g, one.proven_g) for one in outcomes] == [(0, 60), (40, 120), (100, 180), (160, 240)]
    assert {result.verdict for one in outcomes for result in one.results} == {"holds"}
    assert [one.not_judged for one in outcomes] == [()] * 4


def test_a_run_without_new_rows_does_not_report_holds() -> None:
    outcome = run(MemoryEvidence(), through(honest(), 2), through(honest(), 2))
    assert (outcome.after_g, outcome.proven_g) == (40, 40)
    assert {result.verdict for result in outcome.results} == {"empty"}


def test_faults_that_only_the_baseline_reveals_are_found() -> None:
    """Each one is in the first row after the checkpoint that depends on an earlier row."""
    world = small()
    first, second = world.find("events", g=9), world.find("events", g=10)
    for row in world["events"]:
        row["n"] += row["g"] >= 9 and row["topic"] == first["topic"]
    first["entries"].clear()
    second["entries"][first["topic"]] += 1
    world.find("batches", batch=3)["previous_digest"] = "f" * 32
    world.find("cuts", cut=2)["incarnation"] = 2
    taken = world.find("cuts", cut=3)["taken"]
    taken[0] = (*taken[0][:4], taken[0][4] - 1, taken[0][5])
    evidence = MemoryEvidence()
    outcome = run(evidence, through(world, 2), world)
    assert evidence.windows == [2]
    assert found(outcome.results) == in_full(world)
    assert {"numbers", "entries", "missing-entries", "digests", "cuts"} <= found(outcome.results).keys()


@pytest.mark.long
@pytest.mark.parametrize(("name", "plant"), FAULTS, ids=[plant.__name__ for _, plant in FAULTS])
def test_a_fault_is_found_wherever_a_run_ends(name: str, plant: Planted) -> None:
    """Each batch ends a run. In the second pass, the faulty rows arrive after all others."""
    world = deepcopy(honest())
    plant(world)
    evidence = MemoryEvidence()
    for state in [*(through(world, batch, receipts_lag=batch % 3) for batch in range(1, BATCHES + 1)), world]:
        assert found(run(evidence, state).results) == in_full(state)
    correct = World({table: [row for row in rows if row in honest()[table]] for table, rows in world.tables.items()})
    assert found(run(MemoryEvidence(), through(correct, 6), correct, world).results) == in_full(world)
    assert name in in_full(world)


@pytest.mark.long
@pytest.mark.parametrize(("name", "plant"), FAULTS_OF_LOSSES)
def test_a_fault_about_a_loss_is_found(name: str, plant: Planted) -> None:
    world = lossy_world()
    plant(world)
    assert name in found(run(MemoryEvidence(), without(world, "deliveries", lambda row: row["g"] > 6), world).results)


# --- violations whose rows lie on both sides of a checkpoint ----------------------------------------------------------


def small(**settings: Any) -> World:
    """Return three batches that end at positions 4, 8 and 12. Subscribers r and s receive all events."""
    return honest_world([change("r", "ab"), change("s", "ab"), *events("ababababab")], batch_size=4, **settings)


def test_a_late_receipt_that_repeats_an_old_event_is_found() -> None:
    world = small()
    again = world.find("deliveries", subscriber="r", g=3) | {"delivery_index": 99}
    assert_found("duplicates", world, World(world.tables | {"deliveries": [*world["deliveries"], again]}))


def test_a_repeat_with_a_forged_position_is_found() -> None:
    world = small()
    again = world.find("deliveries", subscriber="r", g=3) | {"delivery_index": 99, "g": 500}
    assert_found("duplicates", world, World(world.tables | {"deliveries": [*world["deliveries"], again]}))


@pytest.mark.long
@pytest.mark.parametrize("m", [1, 2])
def test_a_late_receipt_that_precedes_proven_deliveries_is_found(m: int) -> None:
    world = small(m=m)
    world.find("deliveries", subscriber="r", g=9)["delivery_index"] = 0
    assert_found("pairwise-order", through(world, 2), world)


def test_a_subscriber_that_resumes_after_its_pending_events_is_found() -> None:
    """It has been silent for an hour, so the checkpoint has moved past its pending events."""
    world = without(small(), "deliveries", lambda row: row["subscriber"] == "r" and 4 < row["g"] <= 8)
    for row in world["deliveries"]:
        if row["subscriber"] == "r" and row["g"] <= 4:
            row["receipt_time"] = row["receipt_time"].replace(hour=11)
    assert_found("gaps", through(world, 2), world)


def test_an_entry_for_a_topic_without_known_events_is_checked_once_it_has_one() -> None:
    world = honest_world([change("r", "ab"), *events("bbbaaa"), change("nobody"), *events("bbbb")], batch_size=4)
    for table in ("events", "batches", "subscriptions"):
        world = without(world, table, lambda row: row["batch"] == 1)
    world.find("events", g=5)["entries"]["b"] += 1
    assert_found("entries", through(world, 2), world)


def test_a_sequencing_group_that_arrives_late_is_checked() -> None:
    world = small()
    world.find("events", g=6)["entries"].clear()
    assert_found("missing-entries", without(world, "sequencing_groups", lambda _: True), world)


def test_a_batch_that_names_an_earlier_cut_is_found() -> None:
    world = small()
    for row in world["batches"]:
        row["cut"] = 1 if row["batch"] == 3 else row["cut"]
    assert_found("cuts", through(world, 2), world)


def test_the_revoked_cuts_of_a_trigger_that_was_planned_again_are_no_violation() -> None:
    world = small()
    last = world["cuts"][-1]
    revoked = last | {"cut": last["cut"] + 1, "cuts_offset": last["cuts_offset"] + 1}
    world["cuts"].extend([revoked, last | {"cuts_offset": last["cuts_offset"] + 2, "incarnation": 2}])
    with DuckAuditor(world.arrow()) as auditor:
        assert not found(ask_all(auditor, ["cuts"]))


def test_a_first_grant_after_deliveries_is_found() -> None:
    world = honest_world([change("r", "a"), *events("aaa"), change("s", "a"), *events("aaa")], batch_size=4)
    world["deliveries"].append(world.find("deliveries", g=2) | {"subscriber": "s", "nonce": "sites:x", "generation": 0})
    assert_found("subscribed", through(world, 1), world)


# --- from run to run --------------------------------------------------------------------------------------------------


def test_a_violation_is_reported_until_a_late_receipt_resolves_it() -> None:
    evidence, world = MemoryEvidence(), small()
    lacking = without(world, "deliveries", lambda row: (row["subscriber"], row["g"]) == ("r", 6))
    run(evidence, through(world, 1))
    for state in (through(lacking, 2), lacking):
        outcome = run(evidence, state)
        assert (list(found(outcome.results)), outcome.proven_g) == (["gaps"], 4)
    outcome = run(evidence, world)
    assert (found(outcome.results), outcome.proven_g) == ({}, 12)


def test_later_runs_continue_after_an_acknowledged_violation() -> None:
    evidence = MemoryEvidence()
    world = without(small(), "deliveries", lambda row: (row["subscriber"], row["g"]) == ("r", 6))
    assert list(found(run(evidence, through(world, 2), acknowledge=True).results)) == ["gaps"]
    outcome = run(evidence, world)
    assert (found(outcome.results), outcome.after_g, outcome.proven_g) == ({}, 8, 12)


def test_a_subscriber_without_receipts_is_listed_in_later_runs_too_and_holds_nothing_back() -> None:
    world = without(small(), "deliveries", lambda row: row["subscriber"] == "s")
    outcome = run(MemoryEvidence(), through(world, 2), world)
    assert (outcome.after_g, outcome.not_judged, outcome.awaited) == (8, ("s",), None)


@pytest.mark.parametrize("lose", [dict.pop, lambda files, name: files.write(name, '{"commitInfo": {}}')])
def test_an_expired_or_replaced_commit_makes_the_next_run_check_everything(lose: Callable[..., object]) -> None:
    evidence = MemoryEvidence()
    run(evidence, through(small(), 2))
    lose(evidence.files, f"cuts/_delta_log/{1:020d}.json")
    assert audit_incrementally(evidence).after_g == 0


def test_few_checkpoints_are_kept_and_a_step_back_at_most_doubles_the_window() -> None:
    kept: tuple[Checkpoint, ...] = ()
    for batch in range(1, 5001):
        kept = thinned([*kept, Checkpoint(at=Boundary(batch=batch), file="")])
    ages = [5000 - one.at.batch for one in kept]
    assert len(ages) < 30
    assert ages[-8:] == list(range(7, -1, -1))
    assert all(older <= 2 * newer + 1 for older, newer in pairwise(ages[:-1]))


# --- simulation runs --------------------------------------------------------------------------------------------------


def simulated(seed: int) -> list[World]:
    """Return the tables of a simulation run at several moments, with a few deliveries damaged if the seed is odd."""
    with Simulation(seed) as simulation:
        simulation.run(400)
        simulation.heal()
    tables, rng = lineage_of(simulation), random.Random(seed)
    world = World({name: pa.Table.to_pylist(tables.rows(name)) for name in TABLES})
    if seed % 2 and len(world["deliveries"]) > 2:
        one = rng.choice(world["deliveries"][len(world["deliveries"]) // 2 :])
        other = rng.choice([row for row in world["deliveries"] if row["nonce"] == one["nonce"]])
        column = rng.choice(["delivery_index", "delivery_index", "g", "offset", "tag"])
        one[column], other[column] = other[column], one[column]
    last = max((row["batch"] for row in world["batches"]), default=0)
    ends = sorted(rng.choices(range(last + 1), k=7))
    states = []
    for batch in ends:  # Receipts arrive in the order of their offsets, whatever their positions.
        arrived = sorted(world["deliveries"], key=lambda row: row["receipt_time"])
        count = len(arrived) * batch // max(last, 1)
        states.append(World(through(world, batch).tables | {"deliveries": arrived[:count]}))
    return [*states, world]


@pytest.mark.long
@pytest.mark.parametrize("seed", [8, *range(100, 120)])
def test_each_run_agrees_with_a_full_audit_of_a_simulation(seed: int) -> None:
    evidence = MemoryEvidence()
    for state in simulated(seed):
        outcome = run(evidence, state)
        assert found(outcome.results).keys() == in_full(state).keys()
