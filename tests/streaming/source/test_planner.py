"""Tests the planner on a simulated log, against a record-by-record reference and against its guarantees."""

import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise, zip_longest

import numpy as np
import pytest
from builders.slices import key_value, layout_of, sample_value
from hypothesis import given, strategies as st

from totalorder.jobs.reading.chunk import Ints
from totalorder.streaming.checkpoint.offset_log import BatchEnd, laid_out, slices_of
from totalorder.streaming.source.by_time import splitter
from totalorder.streaming.source.by_time.search import MAX_REQUESTS
from totalorder.streaming.source.by_time.splitter import MAX_SEARCHES
from totalorder.streaming.source.planner import PlannedBatch, plan
from totalorder.streaming.source.slice_queue import PendingSlices, SliceQueue

NOW_MS = 1_790_000_000_000
Place = tuple[int, int]


@pytest.fixture(autouse=True, scope="module")
def no_record_is_misdated() -> Iterator[None]:
    """The reference here only caps times at the present. by_time/test_splitter.py has the one for misdated records."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(splitter, "CLOCK_TOLERANCE_MS", 10**16)
        patch.setattr(splitter, "_LEAST_READ", 10)
        yield


class Samples:
    """A slice log in which every slice may be split. `sources` must be sorted."""

    def __init__(self, sources: list[Place]) -> None:
        self._shape = dict(Counter(number for number, _ in sources))
        self._layout = layout_of({f"t{number}": count for number, count in self._shape.items()}, backlog_above=1)
        self._zeros = np.zeros(len(sources), np.int64)
        self._values = [key_value(0, self._layout, self._zeros)]

    def add(self, ends: Ints) -> None:
        self._values.append(sample_value(self._layout, dict(enumerate(ends.tolist()))))

    def since(self, begin: BatchEnd) -> PendingSlices:
        queue = SliceQueue(self._shape, self._layout.sources, laid_out(begin.ends, self._shape, self._zeros))
        for offset, value in enumerate(self._values):
            queue.add(offset, value)
        return queue.pending()


@dataclass
class SimLog:
    """Partitions with record timestamps. It answers lookups as Kafka does, by index into `sources`."""

    records: dict[Place, list[int]] = field(default_factory=dict)
    sources: list[Place] = field(default_factory=list)
    asked: int = 0

    def offsets_at(self, places: Sequence[int], time_ms: int) -> Ints:
        assert time_ms >= 0
        assert len(places)
        self.asked += 1
        return np.array([self.first_at(self.sources[place], time_ms) for place in places], dtype=np.int64)

    def timestamps(self, ranges: Mapping[int, range]) -> Iterator[tuple[int, Ints, Ints]]:
        for index, offsets in ranges.items():
            yield index, np.array(offsets), np.array(self.records[self.sources[index]][offsets.start : offsets.stop])

    def first_at(self, place: Place, time_ms: int) -> int:
        return next((offset for offset, t in enumerate(self.records[place]) if t >= time_ms), -1)

    def running(self, now_ms: int, origins: Sequence[int] = ()) -> dict[Place, list[int]]:
        """Returns running maxima from `origins` on, clamped to between -1 (Kafka's lowest time) and now."""
        found = {}
        for place, origin in zip_longest(self.sources, origins, fillvalue=0):
            maxima = accumulate(self.records[place][origin:], max, initial=-1)
            found[place] = [-1] * origin + [min(largest, now_ms) for largest in maxima][1:]
        return found

    def ends(self) -> Ints:
        return np.array([len(self.records[place]) for place in self.sources], dtype=np.int64)


class FastLog:
    """A faster simulated log for many records, which searches the running maxima."""

    def __init__(self, records: dict[Place, Ints]) -> None:
        self.sources = sorted(records)
        self.running = [np.maximum.accumulate(records[place]) for place in self.sources]
        self.asked = 0

    def offsets_at(self, places: Sequence[int], time_ms: int) -> Ints:
        self.asked += 1
        found = [int(np.searchsorted(self.running[place], time_ms)) for place in places]
        return np.array([-1 if f == len(self.running[p]) else f for p, f in zip(places, found, strict=True)])

    def timestamps(self, ranges: Mapping[int, range]) -> Iterator[tuple[int, Ints, Ints]]:
        for index, offsets in ranges.items():
            yield index, np.array(offsets), self.running[index][offsets.start : offsets.stop]

    def ends(self) -> Ints:
        return np.array([len(running) for running in self.running], dtype=np.int64)


def one_by_one(
    log: SimLog, waiting: PendingSlices, limit: int, now_ms: int, tie_order: list[int], origins: Sequence[int] = ()
) -> list[tuple[Place, int]]:
    """The reference: the first slice's records by running timestamp and tie order, up to the limit."""

    running = log.running(now_ms, origins)

    def key(record: tuple[Place, int]) -> tuple[int, ...]:
        (number, partition), offset = record
        rank = tie_order.index(number) if number in tie_order else len(tie_order)
        return (running[number, partition][offset], rank, number, partition, offset)

    first = zip(waiting.sources, waiting.begins.tolist(), waiting.ends_after(1).tolist(), strict=True)
    return sorted(((place, offset) for place, b, e in first for offset in range(b, e)), key=key)[:limit]


def times_of(rng: random.Random, count: int, kind: str) -> list[int]:
    """Generates timestamps in patterns that real producers create."""
    start = NOW_MS - rng.choice([10, 5_000, 10**7, 10**9])
    steps: dict[str, Callable[[int], int]] = {
        "rising": lambda t: t + rng.randint(0, 50),
        "coarse": lambda t: t // 1000 * 1000 + rng.choice([0, 0, 0, 1000]),
        "jumping": lambda t: t + rng.choice([-5000, -3, 0, 1, 2, 100_000]),
        "falling": lambda t: t - rng.randint(0, 50),
        "future": lambda t: t + rng.choice([0, 1, 10**10]),
        "same": lambda t: t,
        "zero": lambda t: 0,
        "none": lambda t: -1,
        "small": lambda t: rng.randint(0, 9),
    }
    result = []
    for _ in range(count):
        start = steps[kind](start)
        result.append(start)
    return result


KINDS = ["rising", "coarse", "jumping", "falling", "future", "same", "zero", "none", "small"]


class Story:
    """Grows a log, samples it and plans batches until none is left. `taken` has each record's (batch, slice).

    In a wild run, the clock jumps in both directions, and the planner may get the hints of a different batch.
    """

    def __init__(self, seed: int, *, limit: int, remembers: bool = True, is_wild: bool = False) -> None:
        self.rng = random.Random(seed)
        self.limit = limit
        self.remembers = remembers
        self.is_wild = is_wild
        self.plans: list[PlannedBatch] = []
        self.now_ms = NOW_MS
        self.log = SimLog()
        self.seen: list[dict[Place, int]] = []
        self.tie_order = self.rng.sample(range(3), self.rng.randint(0, 3))
        self.begin = BatchEnd(cut=0, order=-1, ends={})
        self.taken: dict[tuple[Place, int], tuple[int, int]] = {}
        for place in sorted({(self.rng.randint(0, 2), 0) for _ in range(3)} | {(0, 0), (0, 1)}):
            self.log.records[place] = []
            self.log.sources.append(place)
        self.looks = Samples(self.log.sources)

    def grow(self, most: int) -> None:
        for times in self.log.records.values():
            times += times_of(self.rng, self.rng.randint(0, most), self.rng.choice(KINDS))

    def look(self) -> None:
        ends = self.log.ends()
        self.looks.add(ends)
        self.seen.append(dict(zip(self.log.sources, ends.tolist(), strict=True)))

    def batch(self) -> bool:
        waiting = self.looks.since(self.begin)
        self.now_ms += self.rng.randint(0, 5000)
        if self.is_wild and self.rng.random() < 0.3:
            self.now_ms = NOW_MS + self.rng.choice([-(10**9), -5000, -20, 0, 10**8])
        last = self.plans[-1] if self.plans and self.remembers else None
        if self.is_wild and self.plans and self.rng.random() < 0.2:
            last = self.rng.choice(self.plans)
        self.log.asked = 0
        planned = plan(
            self.begin,
            waiting,
            limit=self.limit,
            times=self.log,
            now_ms=self.now_ms,
            tie_order=self.tie_order,
            last=last,
        )
        assert planned.requests <= MAX_SEARCHES * MAX_REQUESTS
        assert self.log.asked <= MAX_SEARCHES * (MAX_REQUESTS + 1) + 1
        if not len(waiting.sizes):
            assert planned.end is self.begin
            return False
        self.check(waiting, planned)
        self.note(planned.end)
        self.begin = planned.end
        self.plans.append(planned)
        return True

    def note(self, end: BatchEnd) -> None:
        for span in slices_of(self.begin, end, {}):
            at = span.begin
            for number, until in span.slices:
                for offset in range(at, until):
                    assert ((span.number, span.partition), offset) not in self.taken
                    self.taken[(span.number, span.partition), offset] = (end.cut, number)
                at = until

    def check(self, waiting: PendingSlices, planned: PlannedBatch) -> None:
        assert planned.end.cut == self.begin.cut + 1
        assert planned.end.times == waiting.times[: len(planned.end.looks) + 1]
        taken = sum(planned.end.flat.tolist()) - sum(waiting.begins.tolist())
        assert planned.taken == taken
        assert planned.waiting == sum(waiting.counts.tolist())
        assert 0 < taken <= self.limit
        whole = [
            sum(waiting.ends_after(k).tolist()) - sum(waiting.begins.tolist()) for k in range(len(waiting.sizes) + 1)
        ]
        fit = max(k for k, count in enumerate(whole) if count <= self.limit)
        if fit:
            assert planned.end.flat.tolist() == waiting.ends_after(fit).tolist()
            assert len(planned.end.looks) == fit - 1
            assert planned.requests == 0
            return
        origins = planned.splitter.origins.tolist()
        ordered = one_by_one(self.log, waiting, self.limit, self.now_ms, self.tie_order, origins)[:taken]
        for place, begin, end in zip(waiting.sources, waiting.begins.tolist(), planned.end.flat.tolist(), strict=True):
            assert sorted(offset for p, offset in ordered if p == place) == list(range(begin, end))
        assert taken >= 0.8 * self.limit


@pytest.mark.slow
@given(st.integers(0, 2**32), st.integers(1, 60), st.booleans(), st.booleans())
def test_batches_match_the_reference_and_respect_sample_boundaries(
    seed: int, limit: int, remembers: bool, is_wild: bool
) -> None:
    """A slice is taken in running timestamp order, and no record is taken before one from an earlier sample."""
    story = Story(seed, limit=limit, remembers=remembers, is_wild=is_wild)
    for _ in range(story.rng.randint(1, 4)):
        for _ in range(story.rng.choice([1, 1, 5])):
            story.grow(story.rng.choice([0, 1, 3, 3, 40]))
            story.look()
        for _ in range(story.rng.randint(0, 3)):
            story.batch()
    while story.batch():
        pass
    everything = {(place, o) for place, times in story.log.records.items() for o in range(len(times))}
    assert story.taken.keys() == everything
    for seen in story.seen:
        inside = [at for (place, o), at in story.taken.items() if o < seen[place]]
        outside = [at for (place, o), at in story.taken.items() if o >= seen[place]]
        assert not inside or not outside or max(inside) < min(outside)


@pytest.mark.slow
@given(st.integers(0, 2**32), st.integers(1, 40))
def test_a_backlog_comes_in_the_order_of_running_timestamps(seed: int, limit: int) -> None:
    """The order is exact across all batches: no event precedes one that is even a millisecond older."""
    story = Story(seed, limit=limit)
    story.grow(40)
    story.look()
    before: list[int] = []
    while story.batch():
        running = story.log.running(story.now_ms)
        batch = [running[place][offset] for (place, offset), (cut, _) in story.taken.items() if cut == story.begin.cut]
        assert not before or max(before) <= min(batch)
        before += batch


def test_a_partial_slice_is_finished_before_the_next_starts() -> None:
    story = Story(1, limit=10)
    story.log.records = {place: [NOW_MS - 5 + o for o in range(8)] for place in story.log.records}
    story.look()
    story.batch()
    story.log.records = {place: [*times, 5] for place, times in story.log.records.items()}
    story.look()
    while story.batch():
        pass
    old = [at for (_, offset), at in story.taken.items() if offset < 8]
    new = [at for (_, offset), at in story.taken.items() if offset == 8]
    assert max(old) < min(new)


def test_cached_backlog_is_not_used_after_its_slice_has_grown() -> None:
    """This happens when the slice log starts again. The added records can be older than the end of the last batch."""
    log = SimLog(sources=[(0, 0), (0, 1)], records={(0, 0): [NOW_MS - 500 + o for o in range(100)], (0, 1): []})
    begin = BatchEnd(cut=0, order=-1, ends={0: (0, 0)})
    last = None
    for _ in range(2):
        looks = Samples(log.sources)
        looks.add(log.ends())
        last = plan(begin, looks.since(begin), limit=20, times=log, now_ms=NOW_MS, last=last)
        begin = last.end
        log.records[0, 1] = [NOW_MS - 900 + o for o in range(100)]
    assert last is not None
    assert 16 <= begin.ends[0][0] <= 20
    assert 16 <= begin.ends[0][1] <= 20


@pytest.mark.parametrize(
    ("is_begun_anew", "back_ms", "limit"), [(True, 0, 10), (False, 12, 20), (False, 12, 70), (False, 12, 80)]
)
def test_cached_backlog_is_not_used_after_replanning_or_a_backward_clock_step(
    is_begun_anew: bool, back_ms: int, limit: int
) -> None:
    times = [NOW_MS - 500 + 5 * o for o in range(100)]
    log = SimLog(sources=[(0, 0), (0, 1)], records={(0, 0): times, (0, 1): times})
    looks = Samples(log.sources)
    looks.add(log.ends())
    begin = BatchEnd(cut=0, order=-1, ends={0: (0, 0)})
    last = plan(begin, looks.since(begin), limit=20, times=log, now_ms=NOW_MS)
    now_ms = NOW_MS if is_begun_anew else times[last.end.flat[0]] + back_ms
    begin = begin if is_begun_anew else last.end
    waiting = looks.since(begin)
    end = plan(begin, waiting, limit=limit, times=log, now_ms=now_ms, last=last).end
    taken = int((end.flat - waiting.begins).sum())
    assert 0.8 * limit <= taken <= limit
    ordered = one_by_one(log, waiting, limit, now_ms, [])[:taken]
    assert [sum(p == place for p, _ in ordered) for place in log.sources] == (end.flat - waiting.begins).tolist()


def fast_story(
    records: dict[Place, Ints], limit: int, *, remembers: bool = True, most: int = 10_000
) -> list[PlannedBatch]:
    """Plans the first batches of a backlog that is all in one sample."""
    log = FastLog(records)
    looks = Samples(log.sources)
    looks.add(log.ends())
    begin = BatchEnd(cut=0, order=-1, ends={})
    plans: list[PlannedBatch] = []
    while len(plans) < most:
        waiting = looks.since(begin)
        last = plans[-1] if plans and remembers else None
        planned = plan(begin, waiting, limit=limit, times=log, now_ms=NOW_MS, last=last)
        if planned.end is begin:
            break
        plans.append(planned)
        begin = planned.end
    return plans


@pytest.mark.parametrize("limit", [100, 10_000])
def test_topics_of_very_different_sizes_advance_together_in_time(limit: int) -> None:
    rng = np.random.default_rng(1)
    week_ms = 7 * 24 * 3600 * 1000
    records = {
        (number, 0): np.sort(rng.integers(NOW_MS - week_ms, NOW_MS, count)) for number, count in ((0, 200_000), (1, 2))
    }
    plans = fast_story(records, limit, most=200)
    for one, other in pairwise(plans):
        for number in (0, 1):
            times = records[number, 0][one.end.ends[number][0] : other.end.ends[number][0]]
            before = [records[n, 0][one.end.ends[n][0] - 1] for n in (0, 1) if one.end.ends[n][0]]
            assert not len(times) or times.min() >= max(before)


@pytest.mark.parametrize("stamp", [-1, 0, 7, NOW_MS - 1, NOW_MS, NOW_MS + 10**12])
def test_where_all_times_are_one_the_limit_is_filled_by_the_order_of_ties(stamp: int) -> None:
    log = SimLog()
    log.sources = [(0, 0), (0, 1), (1, 0), (2, 0)]
    log.records = {place: [stamp] * 10 for place in log.sources}
    looks = Samples(log.sources)
    looks.add(log.ends())
    begin = BatchEnd(cut=0, order=-1, ends={})
    seen, last = [], None
    while True:
        waiting = looks.since(begin)
        last = plan(begin, waiting, limit=15, times=log, now_ms=NOW_MS, tie_order=[2, 0], last=last)
        if last.end is begin:
            break
        begin = last.end
        seen.append(begin.flat.tolist())
    assert seen == [[5, 0, 0, 10], [10, 10, 0, 10], [10, 10, 10, 10]]


def test_one_clock_far_ahead_is_now_and_not_later() -> None:
    story = Story(3, limit=4)
    story.log.records = {place: [NOW_MS - 10, 10**15, NOW_MS - 9] for place in story.log.records}
    story.look()
    cuts = 0
    while story.batch():
        cuts += 1
    assert cuts == -(-3 * len(story.log.records) // 4)


def backlog(partitions: int, records: int, kind: str) -> dict[Place, Ints]:
    """Generates a week of even, bursty or whole-second timestamps. Partition sizes differ by up to 1,000 times."""
    rng = np.random.default_rng(partitions)
    share = rng.pareto(1.0, partitions) + 0.01
    sizes = np.maximum(1, (records * share / share.sum()).astype(int))
    week_ms = 7 * 24 * 3600 * 1000
    start_ms = NOW_MS - week_ms
    bursts = rng.integers(start_ms, NOW_MS, 20)
    result = {}
    for partition, size in enumerate(sizes.tolist()):
        times = rng.integers(start_ms, NOW_MS, size)
        if kind == "bursts":
            times = rng.choice(bursts, size) + rng.exponential(60_000, size).astype(np.int64)
        if kind == "seconds":
            times = times // 1000 * 1000
        result[partition % 10, partition // 10] = np.sort(times)
    return result


@pytest.mark.parametrize(("kind", "median", "median_anew"), [("even", 1, 12), ("seconds", 1, 12), ("bursts", 10, 20)])
def test_few_requests_find_the_end_of_a_batch(kind: str, median: int, median_anew: int) -> None:
    records = backlog(4, 30_000, kind)
    for remembers, most in ((True, median), (False, median_anew)):
        requests = sorted(planned.requests for planned in fast_story(records, 1000, remembers=remembers))
        assert requests[len(requests) // 2] <= most
        assert requests[-1] <= 30
