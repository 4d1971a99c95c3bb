"""Runs one simulation from its seed, and shrinks a failing run."""

import signal
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType

from sim.checker import Checker
from sim.lineage import check_lineage
from sim.live import restate
from sim.outcomes import check_outcomes
from sim.process import passed_over
from sim.readers import check_readers
from sim.receipts import receipts_of
from sim.simulation import FAULTS, Simulation

from totalorder.sequencer.wire import invariants
from totalorder.subscriber import Lost

STEPS = 400
LINEAGE_EVERY = 10
"""Lineage is built and checked for one in this many runs."""
READERS_EVERY = 5
"""Readers are checked for one in this many runs."""
WALKS_EVERY = 5
"""The full state check (sequencer/wire/invariants.py) runs at one in this many opportunities."""
LIMIT_S = 100
"""The CPU time limit of a run. A correct run needs far less."""


@dataclass(frozen=True)
class Case:
    """The parameters that determine a run."""

    seed: int
    steps: int = STEPS
    without: tuple[str, ...] = ()

    @property
    def command(self) -> str:
        """The command that reproduces the run."""
        options = f" WITHOUT={','.join(self.without)}" if self.without else ""
        return f"make simulate FROM={self.seed} SEEDS=1 STEPS={self.steps}{options}"


@dataclass(frozen=True)
class Outcome:
    """The result of a run. `failure` is a traceback, or empty if all guarantees held."""

    case: Case
    delivered: int = 0
    lost: int = 0
    redelivered: int = 0
    leaps: int = 0
    """The number of stamp-gap notices."""
    snapshots: int = 0
    """The number of recoveries that started from a snapshot."""
    compacted: int = 0
    """The number of events that subscribers skipped as compacted."""
    live: int = 0
    """The number of events that subscribers delivered before their stamps."""
    failure: str = ""


def run(case: Case) -> Outcome:
    """Run one simulation and check it."""
    try:
        walks = invariants.checking(WALKS_EVERY)
        with _limited(LIMIT_S), walks, Simulation(case.seed, without=case.without) as sim:
            sim.run(case.steps)
            sim.heal()
            check_outcomes(sim)
            checker = Checker(sim)
            restate(checker)
            delivered = checker.check()
            sim.live_readers.check(checker.truth)
            sim.tenants.check(checker.truth)
            if case.seed % LINEAGE_EVERY == 0:
                check_lineage(sim, checker.truth)
            if case.seed % READERS_EVERY == 0 and not sim.cleaner.removed:  # followers check Readers of those
                check_readers(sim, checker.truth)
    except Exception:
        return Outcome(case, failure=traceback.format_exc())
    events = [event for process in sim.by_nonce.values() for event in process.events]
    lost = sum(isinstance(event, Lost) for event in events)
    redelivered = sum(event.tag is not None for event in events)
    leaps = sum(passed_over(event) is not None for event in events)
    compacted = (
        sum(one.compacted for slot in sim.slots for one in receipts_of(sim.kafka, slot.id))
        if sim.cleaner.removed
        else 0
    )
    live = sum(process.delivered_live for process in sim.by_nonce.values())
    return Outcome(case, delivered, lost, redelivered, leaps, sim.sequencer.snapshot_recoveries, compacted, live)


def shrink(failed: Outcome, report: Callable[[str], None] = lambda _: None) -> Outcome:
    """Find the fewest steps and faults that still fail. Any failure counts, as one bug can have several symptoms."""
    while True:
        before = failed
        for smaller in _smaller(failed.case):
            outcome = run(smaller)
            if outcome.failure:
                report(f"still fails: {smaller.command}")
                failed = outcome
                break
        if failed is before:
            return failed


def _smaller(case: Case) -> Iterator[Case]:
    part = case.steps // 2
    while part:
        yield Case(case.seed, case.steps - part, case.without)
        part //= 2
    for name in FAULTS:
        if name not in case.without and Simulation(case.seed, without=case.without).has(name):
            yield Case(case.seed, case.steps, (*case.without, name))


@contextmanager
def _limited(seconds: int) -> Iterator[None]:
    """Raise TimeoutError if the block uses more CPU time than this."""

    def over(number: int, frame: FrameType | None) -> None:
        raise TimeoutError(f"the run did not finish within {seconds} s of CPU time")

    former = signal.signal(signal.SIGVTALRM, over)
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, former)
