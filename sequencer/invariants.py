"""Expensive checks of a step's result. Only tests and the simulation enable them (see wire/invariants.py)."""

import numpy as np

from totalorder.sequencer.state import State, with_counts
from totalorder.sequencer.state_validation import check_state


def check_step(before: State, after: State, events: int) -> None:
    """Checks that a step produced a valid successor state. `events` is the number that it stamped."""
    hot, former = after.hot, before.hot
    try:
        check_state(after, former.batch + 1)
    except ValueError as error:
        raise AssertionError(f"batch {hot.batch} produced an invalid state: {error}") from error
    counted = len(former.clocks)
    assert (hot.clocks[:counted] >= former.clocks).all(), "a topic's clock decreased"
    assert int(hot.clocks.sum()) == int(former.clocks.sum()) + events, (
        "the clocks did not count each event exactly once"
    )
    seen = hot.last_g[hot.last_g > 0]
    assert len(np.unique(seen)) == len(seen), "the last events of two topics have the same position"
    assert after.cold.counts == with_counts(after).cold.counts, "the group counts do not match the subscriptions"
