"""An event that is later by more than one offset sample never comes first, whatever the producers' clocks show.

Only the test knows the real time, in µs. The total order uses slices and record timestamps, which are decades off.
"""

import random
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from hypothesis import given, strategies as st

from totalorder.sequencer.order import pi_order

Source = tuple[int, int]
"""Rank and partition."""
SOURCES: list[Source] = [(-1, 0), (0, 0), (0, 1), (1, 0)]
DECADES_MS = 10**12
END_US = 100
BATCH_MS = 1_700_000_000_000


@dataclass(frozen=True)
class Append:
    """A record and the real time at which it was appended."""

    at_us: int
    source: Source
    timestamp_ms: int
    offset: int


@dataclass(frozen=True)
class Look:
    """One offset sample: the time at which each source's end offset was requested."""

    asked_us: dict[Source, int]

    @property
    def begin_us(self) -> int:
        return min(self.asked_us.values())

    @property
    def end_us(self) -> int:
        return max(self.asked_us.values())


CLOCKS_MS = [0, 0, 2, -2, -2_000, DECADES_MS, -DECADES_MS]


def appends(rng: random.Random, count: int) -> list[Append]:
    """Returns appends in real-time order. Each source's producer has its own clock, which sometimes jumps."""
    clock = {source: rng.choice(CLOCKS_MS) for source in SOURCES}
    ends = dict.fromkeys(SOURCES, 0)
    found = []
    for at_us in sorted(rng.sample(range(END_US), count)):
        source = rng.choice(SOURCES)
        off_ms = clock[source] if rng.random() < 0.8 else rng.choice(CLOCKS_MS)
        ends[source] += rng.randint(1, 2)  # some offsets hold no record
        found.append(Append(at_us, source, BATCH_MS + at_us + off_ms, ends[source]))
    return found


def looks_at(rng: random.Random) -> list[Look]:
    """Returns consecutive samples of random duration, from before the first append until after the last."""
    found: list[Look] = []
    longest, pause = rng.choice([0, 3, 20]), rng.choice([1, 12])
    now = -longest - rng.randint(0, 10)
    while not found or found[-1].begin_us <= END_US:
        found.append(Look({source: now + rng.randint(0, longest) for source in SOURCES}))
        now = found[-1].end_us + rng.randint(1, pause)
    return found


def slice_of(record: Append, looks: list[Look]) -> int:
    """Returns the number of the first sample that includes the record."""
    return next(number for number, look in enumerate(looks) if record.at_us < look.asked_us[record.source])


def in_pi(slices: list[list[Append]], divided: dict[int, dict[Source, int]]) -> list[Append]:
    """Orders the records batch by batch. A batch ends inside each divided slice, after a given count per source."""
    order: list[Append] = []
    batch: list[list[Append]] = []
    for number, records in enumerate(slices):
        if number in divided:
            part = [r for at, r in enumerate(records) if place(records, at) < divided[number][r.source]]
            order += sorted_batch([*batch, part])
            batch, records = [], [record for record in records if record not in part]
        batch.append(records)
    return order + sorted_batch(batch)


def place(records: list[Append], at: int) -> int:
    """Returns the number of earlier records from the same source."""
    return sum(record.source == records[at].source for record in records[:at])


def sorted_batch(slices: list[list[Append]]) -> list[Append]:
    rows = [(number, record) for number, records in enumerate(slices) for record in records]

    def column(values: list[int]) -> np.ndarray:
        return np.array(values, dtype=np.int64)

    order = pi_order(
        slice_=column([number for number, _ in rows]),
        rank=column([record.source[0] for _, record in rows]),
        precedence=column([-record.source[0] if record.source[0] >= 0 else -9 for _, record in rows]),
        partition=column([record.source[1] for _, record in rows]),
        offset=column([record.offset for _, record in rows]),
        timestamp_ms=column([record.timestamp_ms for _, record in rows]),
        time_ms=BATCH_MS,
    )
    return [rows[row][1] for row in order.tolist()]


@given(seed=st.integers(0, 2**32), count=st.integers(0, 40))
def test_events_more_than_one_offset_sample_apart_keep_their_order(seed: int, count: int) -> None:
    rng = random.Random(seed)
    records, looks = appends(rng, count), looks_at(rng)
    slices = [[record for record in records if slice_of(record, looks) == number] for number in range(len(looks))]
    bounds = rng.sample(range(len(looks)), rng.randint(0, 4))
    order = in_pi(slices, {bound: {source: rng.randint(0, 3) for source in SOURCES} for bound in bounds})
    assert sorted(order, key=lambda record: record.at_us) == records
    period_us = max(later.begin_us - look.begin_us for look, later in pairwise(looks))
    duration_us = max(look.end_us - look.begin_us for look in looks)
    for at, earlier in enumerate(order):
        for later in order[at + 1 :]:
            assert later.at_us + period_us + duration_us >= earlier.at_us, (period_us, duration_us)


def test_events_closer_than_the_bound_may_be_reordered() -> None:
    """One sample just misses the parent. The next one includes it and, at its very end, also the child."""
    first, second = SOURCES[1], SOURCES[3]
    looks = [Look(dict.fromkeys(SOURCES, 5)), Look(dict.fromkeys(SOURCES, 15) | {second: 19})]
    parent, child = Append(5, first, BATCH_MS, 0), Append(18, second, BATCH_MS - 1, 0)
    assert [slice_of(record, looks) for record in (parent, child)] == [1, 1]
    assert in_pi([[], [parent, child]], {}) == [child, parent]
    # The sample started before the parent was appended, and reached the child's partition after the child.
    looks = [Look(dict.fromkeys(SOURCES, 5) | {second: 9}), Look(dict.fromkeys(SOURCES, 10))]
    parent, child = Append(5, first, BATCH_MS, 0), Append(8, second, BATCH_MS, 0)
    assert [slice_of(record, looks) for record in (parent, child)] == [1, 0]
    assert in_pi([[child], [parent]], {}) == [child, parent]
