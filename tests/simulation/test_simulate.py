"""Tests the simulation itself: it must find a bug, shrink the run, and print how to reproduce it."""

import importlib.util
from pathlib import Path
from types import ModuleType

import pytest
from sim.run import Case, run, shrink

from totalorder.subscriber.delivery.order import Line

pytestmark = pytest.mark.slow

STEPS = 120


def ungated(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plant a bug: the delivery machine no longer waits for stamps that have not arrived."""
    monkeypatch.setattr(Line, "_certain", lambda _self, rows, last: int((rows.g <= last).sum()))


@pytest.mark.long
def test_violated_guarantee_is_found_shrunk_and_reproducible(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not run(Case(1, STEPS)).failure
    ungated(monkeypatch)
    found = next(outcome for outcome in (run(Case(seed, STEPS)) for seed in range(20)) if outcome.failure)
    smallest = shrink(found)
    assert smallest.case.steps < STEPS
    assert smallest.case.without
    assert run(smallest.case).failure == smallest.failure
    assert smallest.case.command == (
        f"make simulate FROM={found.case.seed} SEEDS=1 STEPS={smallest.case.steps} "
        f"WITHOUT={','.join(smallest.case.without)}"
    )


@pytest.fixture(scope="module")
def command() -> ModuleType:
    """Load scripts/simulate.py as a module."""
    path = Path(__file__).resolve().parents[2] / "scripts" / "simulate.py"
    spec = importlib.util.spec_from_file_location("simulate", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize("jobs", [1, 2])
def test_command_runs_simulations_and_prints_a_summary(
    command: ModuleType, capsys: pytest.CaptureFixture[str], jobs: int
) -> None:
    assert command.main(["--seeds=2", "--steps=30", f"--jobs={jobs}"]) == 0
    assert "2 of 2 runs" in capsys.readouterr().out


@pytest.mark.parametrize("wrong", ["--without=rain", "--seeds=0"])
def test_command_refuses_invalid_arguments(command: ModuleType, wrong: str) -> None:
    with pytest.raises(SystemExit) as ended:
        command.main([wrong])
    assert ended.value.code == 2


def test_command_reports_a_failure_and_how_to_reproduce_it(
    command: ModuleType, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "shrink", lambda failed, report: failed)
    ungated(monkeypatch)
    assert command.main(["--seeds=20", f"--steps={STEPS}", "--jobs=1"]) == 1
    assert "Repeat it: make simulate FROM=" in capsys.readouterr().out
