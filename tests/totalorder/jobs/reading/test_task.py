"""Tests on a real broker that the reader returns every committed record of a range once and in order."""

import random
import time
from collections.abc import Iterator

import pytest
from builders.event_topics import CODECS, World, chunks, plan_of, reader_of, rows_of
from hypothesis import HealthCheck, given, settings, strategies as st

from totalorder.jobs.reading.ranges import Range, ReadPlan, SliceEnd
from totalorder.jobs.reading.reader import RangeReader
from totalorder.local.broker import LocalBroker

pytestmark = pytest.mark.broker
PARTITIONS = 3
NOW_MS = int(time.time() * 1000) - 10_000_000
"""A time that is recent enough for retention, which uses record timestamps, to keep the records."""


@pytest.fixture(scope="module")
def warm(broker: LocalBroker) -> Iterator[RangeReader]:
    with reader_of(broker.bootstrap_servers) as made:
        yield made


@pytest.fixture(scope="module")
def written(broker: LocalBroker, kafka_admin: object, _unique: Iterator[int]) -> World:
    """Two topics of three partitions, with records in every codec and with committed and aborted transactions."""
    chance = random.Random(17)
    world = World(broker.bootstrap_servers)
    topics = [f"mixed-{next(_unique)}" for _ in range(2)]
    kafka_admin.create_topics({name: {"num_partitions": PARTITIONS} for name in topics})  # type: ignore[attr-defined]
    kafka_admin.wait_for_topics(topics)  # type: ignore[attr-defined]
    places = [(topic, partition) for topic in topics for partition in range(PARTITIONS)]
    for _ in range(60):
        chosen = chance.sample(places, chance.randint(1, 4))
        count = chance.choice([1, 3, 40, 300])
        rows = [(chance.choice(chosen), value(chance), NOW_MS + chance.randint(-9, 9)) for _ in range(count)]
        world.write(chance.choice(CODECS), rows, outcome=chance.choice(["plain", "plain", "commit", "abort"]))
    return world


def value(chance: random.Random) -> bytes | None:
    return chance.choice([None, b"", chance.randbytes(chance.randint(1, 400))])


def test_fixture_has_records_and_offset_gaps(written: World) -> None:
    assert len(written.ends) == 2 * PARTITIONS
    for place, end in written.ends.items():
        assert len(written.records[place]) > 100
        assert end > len(written.records[place]) + 5, "no gaps"


@st.composite
def stories(draw: st.DrawFn, world: World) -> list[ReadPlan]:
    """Draws a series of plans. Most partitions continue where they ended, some jump, and some are left out."""
    at = dict.fromkeys(sorted(world.ends), 0)
    plans = []
    for _ in range(draw(st.integers(1, 6))):
        ranges = []
        for place in draw(st.lists(st.sampled_from(sorted(at)), min_size=1, unique=True)):
            if draw(st.integers(0, 4)) == 0:
                at[place] = draw(st.integers(0, world.ends[place]))
            end = draw(st.one_of(st.integers(at[place], world.ends[place]), st.just(world.ends[place])))
            cuts = sorted(draw(st.sets(st.integers(at[place], end), max_size=5)) | {end})
            numbers = sorted(draw(st.sets(st.integers(0, 50), min_size=len(cuts), max_size=len(cuts))))
            slices = tuple(SliceEnd(number, cut) for number, cut in zip(numbers, cuts, strict=True))
            ranges.append(
                Range(topic=place[0], topic_id="", partition=place[1], begin=at[place], end=end, slices=slices)
            )
            at[place] = end
        plans.append(plan_of(world.servers, ranges))
    return plans


@settings(max_examples=25, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(data=st.data())
def test_ranges_read_in_any_order_match_the_log(written: World, warm: RangeReader, data: st.DataObject) -> None:
    """The reader returns exactly the records in the log, regardless of what it read before."""
    for plan in data.draw(stories(written)):
        assert rows_of(chunks(plan, warm)) == written.expected(plan)
