"""The delay between an event and the fetch of its slice."""

import random

from totalorder.kafka.fetching.resting import SliceDelay


def delays(delay, gaps_s, *, rest_s=0.05, is_held=False):
    """Returns the delay for each event, whose slice exists after its gap. A fetch that `is_held` is never early."""
    found = []
    for gap_s in gaps_s:
        delay.note_rest(0)
        found.append(delay.after_event(rest_s))
        for _ in range(1 if is_held or found[-1] >= gap_s else 2):
            delay.note_slices()
    return found


def test_the_delay_settles_where_few_fetches_are_early_and_ends_with_the_other_traffic():
    rng, delay = random.Random(1), SliceDelay()
    settled = delays(delay, [rng.uniform(0.004, 0.012) for _ in range(1_000)])[500:]
    assert 0.009 < sum(settled) / len(settled) < 0.011
    assert set(delays(delay, [0.008] * 10, rest_s=1)) == {0}
    assert delays(delay, [0.008] * 200, is_held=True)[-1] == 0


def test_slow_slices_do_not_make_the_delay_long():
    assert max(delays(SliceDelay(), [1] * 1_000)) == 0.015
