"""The reader of a changing set of trees."""

import asyncio
import random

import pytest
from relay_server.memory_feed import MemoryFeed
from waiting import BOUND_S, async_wait_until

from totalorder.relay.core.rings import Outcome, RingStore
from totalorder.relay.server.root import RootReader


class Sink:
    def __init__(self):
        self.rings, self.outcomes, self.current = RingStore(10**9), set(), set()

    def deliver(self, span, *, oldest=False):
        assert span.is_well_formed()
        outcome = self.rings.add(span, oldest=oldest)
        self.outcomes.add(outcome)
        return outcome

    def beat(self, tree, *, current=True):
        if current:
            self.current.add(tree)

    def fail(self, tree, error):
        self.outcomes.add(error)


@pytest.mark.parametrize("seed", range(3))
def test_rings_stay_complete_while_trees_come_and_go(order, seed):
    rng, trees = random.Random(seed), ["a", "b", "c", "*"]

    async def run():
        feed, sink = MemoryFeed(order, chunk=7), Sink()
        root, starts = RootReader(feed, sink), {}
        for step in range(30):
            order.add(rng.choice("abc"), count=rng.randint(1, 9))
            if rng.random() < 0.2:
                order.lose(rng.choice(("a", None)), partitions=2)
            tree = rng.choice(trees)
            if tree not in root.trees:
                starts[tree] = rng.choice((None, rng.randrange(order.end)))
                root.read(tree, starts[tree])
            elif step < 25:
                root.stop(tree)
                sink.rings.drop(tree)
            await asyncio.sleep(rng.choice((0, 0.005, 0.03)))
        await async_wait_until(
            lambda: all(tree in sink.rings and sink.rings[tree].high == order.end for tree in root.trees),
            "all trees reach the end",
            bound_s=BOUND_S,
        )
        await async_wait_until(
            lambda: feed.reading == 1 and sink.current >= root.trees, "all trees are current", bound_s=BOUND_S
        )
        assert set(sink.rings) == root.trees
        for tree, ring in sink.rings.items():
            assert ring.low <= (starts[tree] or 0)
            expected = [e for e in order.entries if e.g > ring.low and (tree == "*" or e.topic in (tree, None))]
            assert ring.span().entries == expected
        assert sink.outcomes <= {Outcome.ADVANCED, Outcome.KNOWN}
        await root.close()
        assert feed.reading == 0

    asyncio.run(run())


def test_a_tree_whose_position_has_expired_restarts_near_the_present(order):
    order.add("a", count=10, age_s=100)
    order.add("a")
    order.expired_through = 5

    async def run():
        sink = Sink()
        root = RootReader(MemoryFeed(order), sink)
        root.read("a", 2)
        await async_wait_until(lambda: "a" in sink.current, "the tree is current", bound_s=BOUND_S)
        await root.close()
        assert (sink.rings["a"].low, sink.rings["a"].high) == (10, 11)

    asyncio.run(run())
