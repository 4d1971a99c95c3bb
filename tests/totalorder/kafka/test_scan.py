"""The cache of a search's reads."""

from hypothesis import given, strategies as st

from totalorder.kafka.scan import RangeCache
from totalorder.kafka.transport import Record

OFFSETS = st.integers(0, 60)


class Log:
    """Each read also returns the records of the next `surplus` offsets."""

    def __init__(self, offsets, surplus):
        self.offsets, self.surplus, self.reads = sorted(offsets), surplus, 0

    def read_onward(self, start, end):
        self.reads += 1
        found = (at for at in self.offsets if start <= at < end + self.surplus)
        return [Record("log", 0, at, None, b"%d" % at, (), 0) for at in found]


@given(st.sets(OFFSETS), OFFSETS, st.lists(st.tuples(OFFSETS, OFFSETS)))
def test_it_returns_each_range_as_the_log_has_it(offsets, surplus, ranges):
    cache = RangeCache(Log(offsets, surplus).read_onward)
    for start, end in ranges:
        assert cache(start, end) == [(at, b"%d" % at) for at in sorted(offsets) if start <= at < end]


def test_ranges_within_one_fetch_need_one_read():
    cache = RangeCache((log := Log(range(10_000), surplus=4_000)).read_onward)
    for start in (1_000, 3_000, 2_000, 1_500):
        assert len(cache(start, start + 500)) == 500
    assert log.reads == 1
    assert (len(cache(900, 1_100)), len(cache(5_000, 6_000)), log.reads) == (200, 1_000, 3)
