"""Tests the expensive invariant checks of a step, and when they run."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from builders.engine_input import engine_config, rows_of, run
from models.reference import Change, Event, Item

from totalorder.sequencer import groups
from totalorder.sequencer.invariants import check_step
from totalorder.sequencer.state import State
from totalorder.sequencer.wire.invariants import checking, due

ITEMS: list[Item] = [Change("s", frozenset("ab")), Event("a"), Event("a"), Event("b"), Event("a")]


def test_invariants_are_checked_every_nth_call_counted_per_run() -> None:
    for _ in range(2):
        with checking(3):
            assert [due() for _ in range(7)] == [False, False, True, False, False, True, False]


def test_invariants_are_not_checked_when_disabled() -> None:
    with checking(0):
        assert not any(due() for _ in range(100))


def states() -> tuple[State, State]:
    rows = rows_of(ITEMS)
    config = engine_config(partitions=1)
    return run([rows[:4]], config)[0], run([rows[:4], rows[4:]], config)[0]


BREAKS: dict[str, dict[str, Any]] = {
    "a topic's clock decreased": {"clocks": np.array([1, 3])},
    "did not count each event exactly once": {"clocks": np.array([3, 2])},
    "the last events of two topics have the same position": {"last_g": np.array([5, 5])},
    "it belongs to batch 7": {"batch": 7},
    "an unknown topic has pending entries": {"rekey": frozenset({8})},
}


@pytest.mark.parametrize("named", BREAKS)
def test_broken_invariant_is_named(named: str) -> None:
    before, after = states()
    check_step(before, after, 1)
    broken = replace(after, hot=replace(after.hot, **BREAKS[named]))
    with pytest.raises(AssertionError) as failed:
        check_step(before, broken, 1)
    assert named in str(failed.value)


def test_wrong_group_counts_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(groups, "_lower", lambda *_: [])
    changes = [*ITEMS, Change("s", frozenset("a"))]
    with checking(1), pytest.raises(AssertionError, match="group counts do not match the subscriptions"):
        run([rows_of(changes)], engine_config(partitions=1))
