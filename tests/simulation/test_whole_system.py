"""The whole system from one seed. A failure prints the command that reproduces it; `make simulate` runs more seeds."""

from dataclasses import replace

import pytest
from sim.run import Case, run

RARE = (2489, 16355)
"""Runs that reach rare cases. 2489: an unsigned request to retire a topic arrives in the batch with the topic's first
events, and must change nothing (the engine). 16355: with m = 2, two stamps partitions name offsets of a new partition
in descending order within one batch (`ready_batch` of the delivery machine). If a change to the simulation alters these
runs, find replacements by breaking the rule and running many seeds.
"""
FAILED_ONCE = (1379, 2470, 2635, 5531, 5645, 6870, 7335, 8785, 9632)
CAME_LATER = ("tenants", "rekeys", "outruns")
"""Faults that those runs did not have. Enabling them would change the schedule."""
REKEYED = 2861
"""The checkpoint is lost during a batch that rejects a former key's request. Stamps show it, and grants do not yet."""
FORGOTTEN = 5190
"""Compaction removes a grant of more topics before anyone has read it, and the audit `gaps` misses their events."""
OUTRUN = 1458
"""A stamps partition starts with a stale duplicate, and batches after it are missing."""
MINIMISED = (
    Case(4376, 295, ("pauses", "bytes", "stands")),  # retention overtakes a gap skip that found a partition empty
    Case(7145, 218, ("bytes",)),  # two versions of the last cut differ only by a claim
    Case(8057, 32, ("anew", "bytes", "stands", "fails")),  # two splits before the first batch
    Case(9955, 23, ("pauses", "mixes")),  # a Reader stops at a loss in a batch that another partition has deleted
)
_FOUND = (
    *map(Case, (REKEYED, FORGOTTEN)),
    *(Case(seed, without=CAME_LATER) for seed in (*RARE, *FAILED_ONCE)),
    Case(OUTRUN, without=("tenants", "rekeys")),
    *MINIMISED,
)
COMPACTED_BEFORE = Case(419, 128, ("changes", "drops", "pauses", "fails"))
"""With m = 2 and topics by key, a compacted event's stamp arrives after that of a later offset of its partition."""
STALE_FIRST_CUT = Case(172)
"""Retention leaves a stale duplicate of cut 1 at the start of the cuts topic, but not cut 2."""
LIVE = (Case(924), Case(1024), Case(281), Case(371), Case(28))
"""924: stamps deliver the rest of a slice whose first event is never stamped. 1024: a live process closes with
unconfirmed events, whose positions are higher than it expected. 281: the frontier must pass lost events. 371: the
log is read behind a checkpoint without landmarks. 28: an expiry is read before its batch, and must still count in the
bound on g."""
_NEWER = ("supersedes", "live", "narrow", "divides", "triggers")
REGRESSIONS = tuple(replace(case, without=(*case.without, *_NEWER)) for case in _FOUND)
GROUPS = [
    pytest.param((*map(Case, (*range(20), 28)), *REGRESSIONS), id="21 seeds"),  # Few runs deliver live. 28 does.
    # This includes the first group, because the coverage totals below need the runs that reach rare cases.
    pytest.param((*map(Case, range(200)), *REGRESSIONS), id="200 seeds", marks=pytest.mark.long),
]


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("cases", GROUPS)
def test_guarantees_hold_in_every_simulation_run(cases) -> None:
    delivered = lost = redelivered = leaps = snapshots = compacted = live = 0
    for case in cases:
        outcome = run(case)
        if outcome.failure:
            pytest.fail(f"{outcome.case.command}\n{outcome.failure}", pytrace=False)
        delivered, compacted = delivered + outcome.delivered, compacted + outcome.compacted
        lost, redelivered = lost + outcome.lost, redelivered + outcome.redelivered
        live += outcome.live
        leaps, snapshots = leaps + outcome.leaps, snapshots + outcome.snapshots
    assert delivered - lost > 50 * len(cases)
    assert lost > len(cases)
    assert live > 0.5 * len(cases)
    assert redelivered > len(cases)
    assert leaps > 0.1 * len(cases)
    assert snapshots > 0.1 * len(cases)
    assert compacted > len(cases)


@pytest.mark.slow
@pytest.mark.parametrize("case", [COMPACTED_BEFORE, STALE_FIRST_CUT, *LIVE], ids=lambda case: case.seed)
def test_runs_that_failed_with_compaction_or_live_delivery(case) -> None:
    assert not run(replace(case, without=(*case.without, "narrow", "outages", "divides", "triggers"))).failure


@pytest.mark.slow
def test_a_successor_delivers_the_late_notice_of_a_loss() -> None:
    assert not run(Case(1059, without=("triggers",))).failure
