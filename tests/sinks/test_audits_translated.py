"""Runs the audits without Spark, as the simulation does. Each must be able to fail, with the correct rows."""

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import Mock

import pyarrow as pa
import pytest
from builders.audit_faults import FAULTS, FAULTS_OF_LOSSES, Planted, lossy_world
from builders.audit_tables import World, history, honest_world
from sim.audits import DuckAuditor, ask_all, check_audits, rows_of
from sim.lineage import lineage_of
from sim.run import STEPS
from sim.simulation import Simulation

from totalorder.sinks.audit.auditor import Result, choose
from totalorder.sinks.schema import TABLES

PLANTED = [
    *((partial(honest_world, history(1)), *fault) for fault in FAULTS),
    *((lossy_world, *fault) for fault in FAULTS_OF_LOSSES),
]


def ask(world: World, name: str) -> Result:
    with DuckAuditor(world.arrow()) as auditor:
        return ask_all(auditor, [name])[0]


def test_each_audit_that_judges_has_a_planted_fault() -> None:
    assert {name for _, name, _ in PLANTED} == {audit.name for audit in choose(()) if audit.judges != "never"}


def test_all_audits_hold_on_correct_tables() -> None:
    with DuckAuditor(honest_world(history(1)).arrow()) as auditor:
        assert {result.verdict for result in ask_all(auditor) if result.audit.judges != "never"} == {"holds"}


@pytest.mark.slow
@pytest.mark.parametrize(("honest", "name", "plant"), PLANTED, ids=[plant.__name__ for *_, plant in PLANTED])
def test_a_planted_fault_is_found_and_nothing_else(honest: Callable[[], World], name: str, plant: Planted) -> None:
    world = honest()
    expected = plant(world)
    result = ask(world, name)
    assert result.verdict == "violated"
    found = rows_of(result)
    assert [sum(fields.items() <= row.items() for row in found) > 0 for fields in expected] == [True] * len(found), (
        found
    )


@pytest.mark.parametrize("first", [1, 4])
def test_first_batch_without_positions_is_not_a_gap(first: int) -> None:
    """Its events name no topic, so it repeats the previous g: 0, or one from before the tables started."""
    world = honest_world(history(1))
    g = max((row["g"] for row in world["batches"] if row["batch"] < first), default=0)
    for table in ("events", "batches", "subscriptions"):
        world.tables[table] = [row | {"batch": row["batch"] + 1} for row in world[table] if row["batch"] >= first]
    idle = {"batch": first, "g": g, "control_g": 0, "events": 0}
    world["batches"].extend([row | idle for row in world["batches"] if row["batch"] == first + 1])
    assert ask(world, "positions").verdict == "holds"
    last = max(row["g"] for row in world["batches"])
    world["events"].remove(world.find("events", g=last))
    assert ask(world, "positions").rows == ((last, "the last of a batch, and missing", None),)


@pytest.mark.slow
def test_gap_is_excused_only_if_a_process_without_receipts_delivered_the_event() -> None:
    sim, tables, gap = next(filter(None, map(with_planted_gap, range(10))))
    with pytest.raises(AssertionError, match="the audit gaps finds"):
        check_audits(sim, tables)

    sim.by_nonce[gap["nonce"]].receipts = False
    check_audits(sim, tables)

    for process in sim.by_nonce.values():
        process.deliveries = [delivery for delivery in process.deliveries if delivery.event.g != gap["g"]]
    with pytest.raises(AssertionError, match="the audit gaps finds"):
        check_audits(sim, tables)


def with_planted_gap(seed: int) -> tuple[Simulation, dict[str, pa.Table], dict[str, Any]] | None:
    """Returns a simulation run, its tables without one delivery, and that row, if `gaps` finds just that."""
    with Simulation(seed, without=("live",)) as sim:
        sim.run(STEPS)
        sim.heal()
    lineage = lineage_of(sim)
    tables = {name: lineage.rows(name) for name in TABLES}
    rows = tables["deliveries"].to_pylist()
    for at in [at for at, row in enumerate(rows) if row["outcome"] == "acknowledged" and row["tag"] is None][1:6]:
        planted = tables | {"deliveries": tables["deliveries"].filter([other != at for other in range(len(rows))])}
        with DuckAuditor(planted) as auditor:
            if [gap["g"] for gap in rows_of(ask_all(auditor, ["gaps"])[0])] == [rows[at]["g"]]:
                return sim, planted, rows[at]
    return None


def test_without_deliveries_there_is_no_latency() -> None:
    """For the empty grouping set, DuckDB returns a row even without input, and Spark does not."""
    world = lossy_world()
    world["deliveries"].clear()
    assert ask(world, "latency").rows == ()


def test_ctrl_c_during_a_query_stays_an_interrupt() -> None:
    with DuckAuditor({}) as auditor:
        auditor.engine._duck = Mock(
            wraps=auditor.engine._duck, **{"execute.side_effect": RuntimeError("Query interrupted")}
        )
        with pytest.raises(KeyboardInterrupt):
            auditor.query("SELECT 1")
