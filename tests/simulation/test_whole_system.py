"""The whole system from one seed. A failure tells the command that repeats it; for more seeds: `make simulate`."""

import pytest
from sim.run import Case, run

RARE = (2489, 16355)
"""Worlds that show what few do. 2489: a request to retire a topic, which is not signed as it must be, comes in the
batch that has the first events of that topic, and changes nothing (`_topics_shown` of the engine). 16355: of a
partition that is new to a subscriber with m = 2, one stamps partition names an offset before another one names an
earlier, in the same batch (`ready_batch` of the delivery machine). When a change of the simulation makes another world
of it, look for one: break that rule, and run many.
"""
FAILED_ONCE = (1379, 2470, 2635, 5531, 5645, 6870, 7335, 8785, 9632)
CAME_LATER = ("tenants", "rekeys", "outruns")
"""Faults that those worlds did not have, and that would make others of them."""
REKEYED = 2861
"""The checkpoint is lost amid a batch that refuses a former key's request; stamps show that, and grants do not yet."""
FORGOTTEN = 5190
"""Compaction takes a grant of more topics that nobody has seen, and the audit `gaps` misses their events."""
OUTRUN = 1458
"""A log of stamps begins with a late copy, behind which batches are missing."""
LATER = (
    Case(4376, 295, ("pauses", "bytes", "stands")),  # retention outruns a leap that has found a partition empty
    Case(7145, 218, ("bytes",)),  # two contents of the last cut differ by a claim alone
    Case(8057, 32, ("anew", "bytes", "stands", "fails")),  # two splits before the first batch
    Case(9955, 23, ("pauses", "mixes")),  # a Reader stops at a loss in a batch that another partition has no more
)
"""Found among 10,000, and made small."""
CASES = (
    *map(Case, (*range(200), REKEYED, FORGOTTEN)),
    *(Case(seed, without=CAME_LATER) for seed in (*RARE, *FAILED_ONCE)),
    Case(OUTRUN, without=("tenants", "rekeys")),
    *LATER,
)


@pytest.mark.timeout(1200)
def test_promise_holds_in_every_world() -> None:
    delivered = lost = redelivered = leaps = snapshots = 0
    for case in CASES:
        outcome = run(case)
        if outcome.failure:
            pytest.fail(f"{outcome.case.command}\n{outcome.failure}", pytrace=False)
        delivered += outcome.delivered
        lost, redelivered = lost + outcome.lost, redelivered + outcome.redelivered
        leaps, snapshots = leaps + outcome.leaps, snapshots + outcome.snapshots
    assert delivered - lost > 50 * len(CASES)
    assert lost > len(CASES)
    assert redelivered > len(CASES)
    assert leaps > 0.1 * len(CASES)
    assert snapshots > 0.1 * len(CASES)
