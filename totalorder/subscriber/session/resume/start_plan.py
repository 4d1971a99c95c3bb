"""Decides where a process starts. Uses no clock and no I/O.

The first rule that applies wins. docs/internals/architecture.md has the steps that surround the decision.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple


class StartFacts(NamedTuple):
    """What a process knows once its request is granted or predicted."""

    has_start: bool = False
    """Whether `start` is anything but "saved"."""
    has_initial: bool = False
    """Whether `initial` is anything but "now"."""
    has_group: bool = False
    has_store: bool = False
    has_row: bool = False
    """Whether the store has a row for the id."""
    is_predicted: bool = False
    is_saved: bool = False
    """Whether a previous process has saved a position in Kafka."""
    is_reset_pending: bool = False
    """Whether that process was about to reset the store to it."""


class Basis(Enum):
    """What gives the position."""

    START = auto()
    PREDICTION = auto()
    """The saved position, with what was finished beyond the stamps. The job has not responded yet."""
    SAVED = auto()
    GROUP = auto()
    INITIAL = auto()
    FIRST_GRANT = auto()
    """The id's first grant. That is this process's own, unless previous ones have exited before they saved."""


class Rule(NamedTuple):
    """When a basis applies, and whether its position then replaces the store's."""

    basis: Basis
    applies: Callable[[StartFacts], bool]
    resets_store: Callable[[StartFacts], bool] = lambda _: False


RULES = (
    Rule(Basis.START, lambda facts: facts.has_start, resets_store=lambda _: True),
    Rule(Basis.PREDICTION, lambda facts: facts.is_predicted),
    Rule(Basis.SAVED, lambda facts: facts.is_saved, resets_store=lambda facts: facts.is_reset_pending),
    # A reset saves in Kafka first. A row without that position would be out of date once the group has moved on.
    Rule(Basis.GROUP, lambda facts: facts.has_group, resets_store=lambda facts: not facts.has_row),
    Rule(Basis.INITIAL, lambda facts: facts.has_initial),
    Rule(Basis.FIRST_GRANT, lambda _: True),
)


class StartPlan(NamedTuple):
    """The decision."""

    basis: Basis
    resets_store: bool
    claims_row: bool
    """Whether the store's row has yet to be checked and claimed, because the process resumes after it."""
    keeps_subscription: bool
    """Whether a failed start stays subscribed. The basis applies only until the first save, so a withdrawal after that
    would leave a gap."""


def plan_start(facts: StartFacts) -> StartPlan:
    """Apply RULES."""
    assert not facts.is_predicted or (facts.is_saved and not facts.has_start), "only a saved position is predicted"
    rule = next(rule for rule in RULES if rule.applies(facts))
    resets_store = facts.has_store and rule.resets_store(facts)
    return StartPlan(
        basis=rule.basis,
        resets_store=resets_store,
        claims_row=facts.has_store and not resets_store and not facts.is_predicted,
        keeps_subscription=rule.basis in (Basis.GROUP, Basis.INITIAL),
    )
