"""A StepLog gives the same values as a list, and stays small."""

import random
import tracemalloc

import numpy as np
import pytest

from totalorder.subscriber.receipts import step_log
from totalorder.subscriber.receipts.step_log import StepLog


@pytest.mark.parametrize("seed", range(25, 45))
def test_values_equal_those_of_a_list(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(step_log, "_CHUNK", rng.choice([1, 3, 50]))
    log, values, kept = StepLog(), [0], 0

    for _ in range(300):
        values += values[-1:] * rng.choice([0, 0, 1, 7])
        values[-1] = rng.choice([0, 1, rng.randrange(2**45)])
        log.set(len(values) - 1, values[-1])
        if rng.random() < 0.2:
            first = rng.randrange(kept, len(values))
            last = rng.randrange(first, len(values))
            assert np.full(last - first + 1, log.between(first, last)).tolist() == values[first : last + 1]
        if rng.random() < 0.05:
            kept = rng.randrange(kept, len(values))
            log.forget(kept - 1)


def test_a_time_for_each_event_of_a_long_outage_takes_two_bytes():
    rng, log, time_ms, count = random.Random(1), StepLog(), 1_800_000_000_000, 100_000
    tracemalloc.start()
    try:
        for number in range(1, count + 1):
            log.set(number, time_ms := time_ms + rng.randint(1, 40))
        size = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert size < 2 * count
    assert log.between(count, count) == time_ms
