"""Tests small reads from many partitions: a paused partition must resume promptly and at the right offset."""

import random
import time
from collections.abc import Callable, Iterator

import pytest
from builders.event_topics import CODECS, Place, World, chunks, plan_of, reader_of, rows_of, whole

from totalorder.jobs.reading.ranges import ReadPlan
from totalorder.jobs.reading.reader import RangeReader
from totalorder.local.broker import LocalBroker

NewTopic = Callable[..., str]
NOW_MS = int(time.time() * 1000) - 10_000_000
SILENCE_S = 20.0
"""Short enough that a partition that is never fetched again raises an error before the test times out."""


class Live:
    """Partitions that receive writes while they are read. `reached` holds the offsets that batches have reached."""

    def __init__(self, world: World, places: list[Place], chance: random.Random) -> None:
        self.world, self.places, self.chance = world, places, chance
        self.reached = dict.fromkeys(places, 0)

    def plan(self, max_places: int) -> ReadPlan:
        """Writes to some partitions, sometimes in committed or aborted transactions, and plans all unread records."""
        chosen = self.chance.sample(self.places, self.chance.randint(1, max_places))
        count = self.chance.choice([len(chosen), 3 * len(chosen)])
        rows = [(self.chance.choice(chosen), self.chance.randbytes(9), NOW_MS) for _ in range(count)]
        outcome = self.chance.choice(["plain", "plain", "plain", "commit", "abort"])
        self.world.write(self.chance.choice(CODECS), rows, outcome=outcome)
        wanted = {place: end for place, end in self.world.ends.items() if end > self.reached[place]}
        ranges = [whole(*place, self.reached[place], end) for place, end in wanted.items()]
        self.reached |= wanted
        return plan_of(self.world.servers, ranges, silence_s=SILENCE_S)


@pytest.fixture
def live(broker: LocalBroker, new_topic: NewTopic) -> Live:
    topics = [new_topic("wide", partitions=40) for _ in range(3)]
    return Live(
        World(broker.bootstrap_servers),
        [(topic, partition) for topic in topics for partition in range(40)],
        random.Random(23),
    )


@pytest.fixture
def readers(broker: LocalBroker) -> Iterator[list[RangeReader]]:
    with reader_of(broker.bootstrap_servers) as one, reader_of(broker.bootstrap_servers) as other:
        yield [one, other]


@pytest.mark.long
@pytest.mark.broker
def test_batch_is_complete_whichever_reader_read_the_previous_one(live: Live, readers: list[RangeReader]) -> None:
    """As with Spark's workers, one reader gets most batches and finds that another has advanced its partitions."""
    for _ in range(60):
        plan = live.plan(60)
        reader = live.chance.choice([readers[0], readers[0], readers[0], readers[1]])
        assert rows_of(chunks(plan, reader)) == live.world.expected(plan)


@pytest.mark.broker
def test_a_partition_that_was_paused_is_read_from_anywhere(live: Live, readers: list[RangeReader]) -> None:
    place, world, reader = live.places[0], live.world, readers[0]
    world.write("none", [(place, b"%d" % at, NOW_MS) for at in range(50)])
    for begin, end in ((0, 10), (40, 50), (10, 20), (20, 50), (3, 4), (4, 5)):
        plan = plan_of(world.servers, [whole(*place, begin, end)], silence_s=SILENCE_S)
        assert rows_of(chunks(plan, reader)) == world.expected(plan)
