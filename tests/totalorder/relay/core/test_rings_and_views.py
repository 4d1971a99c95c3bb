"""Rings and views, checked against a plain list of the whole order."""

import random

import pytest

from totalorder.relay.core.rings import Outcome, RingStore
from totalorder.relay.core.spans import WHOLE_DOMAIN, EventEntry, LossEntry, Span, size_of
from totalorder.relay.core.views import View

TOPICS = ("a", "b", "c", "idle")


def event(g, topic="a", value=b"1"):
    return EventEntry(g, topic, g, topic, "id", 0, g, None, value, (), 0)


def loss(g, topic, partition=0):
    return LossEntry(g, topic, None, "k", "id", partition, 0, 5)


class LongValues:
    def matches(self, *, topic, key, value, headers):
        return len(value) > 100


def random_order(rng):
    order, g = [], 0
    for _ in range(150):
        g += rng.choice((1, 1, 3))
        if rng.random() < 0.1:
            topic = rng.choice(("a", None))
            order += [loss(g, topic, partition) for partition in range(rng.randint(1, 3))]
        else:
            order.append(event(g, rng.choice(TOPICS[:3]), b"x" * rng.randrange(300)))
    return order


@pytest.mark.parametrize("seed", range(30))
def test_pages_are_the_order_restricted_to_the_view_whatever_spans_arrive(seed):
    rng = random.Random(seed)
    order, rings, pages = random_order(rng), RingStore(rng.choice((5_000, 30_000, 10**6))), 0
    end, trees = order[-1].g, (*TOPICS, WHOLE_DOMAIN)
    while any(tree not in rings or rings[tree].high < end for tree in trees):
        tree = rng.choice(trees)
        after = min(end, max(0, (rings[tree].high if tree in rings else 0) + rng.randint(-10, 2)))
        through = min(end, after + rng.randrange(25))
        entries = [e for e in order if after < e.g <= through and (tree == "*" or e.topic in (tree, None))]
        span = Span(tree, after, through, entries)
        assert span.is_well_formed()
        rings.add(span, oldest=rng.random() < 0.1)
        held = [e for ring in rings.values() for e in ring.span().entries]
        assert rings.size == sum(map(size_of, held)) <= rings.max_bytes

        topics = frozenset(rng.sample(TOPICS, rng.randint(1, 3)))
        view = View(rng.choice((topics, frozenset("*"))), topics, rng.choice((None, LongValues())))
        if (bounds := view.bounds(rings)) is None:
            continue
        cursor = max(0, rng.randint(min(bounds) - 2, max(bounds)))
        page = view.page(rings, cursor, rng.choice((1, 3_000, 10**6)))
        assert (page is not None) == (not view.needs_replay(rings, cursor) and cursor < bounds[1])
        if page is not None:
            pages += 1
            assert page.through > cursor
            assert page.entries == [
                e
                for e in order
                if cursor < e.g <= page.through
                and e.topic in (*topics, None)
                and (view.where is None or isinstance(e, LossEntry) or len(e.value) > 100)
            ]
    assert pages


def test_a_span_that_leaves_a_gap_is_ignored_unless_it_is_the_senders_oldest():
    rings = RingStore(10**6)
    assert rings.add(Span("a", 0, 2, [event(2)])) is Outcome.ADVANCED
    assert rings.add(Span("a", 0, 2, [event(2)])) is Outcome.KNOWN
    assert rings.add(Span("a", 3, 4, [event(4)])) is Outcome.GAP
    assert rings["a"].span() == Span("a", 0, 2, [event(2)])
    assert rings.add(Span("a", 3, 4, [event(4)]), oldest=True) is Outcome.RESTARTED
    assert rings["a"].span() == Span("a", 3, 4, [event(4)])


def test_the_entries_that_are_first_in_the_order_are_evicted_first():
    rings = RingStore(3 * size_of(event(1)))
    rings.add(Span("a", 0, 9, [event(1), event(8)]))
    rings.add(Span("b", 0, 9, [event(2, "b"), event(3, "b"), event(9, "b")]))
    assert (rings["a"].low, rings["b"].low) == (1, 2)


def test_a_span_for_another_relay_ends_at_the_size_limit():
    rings = RingStore(10**6)
    rings.add(Span("a", 0, 9, [event(1), event(2), event(3), event(4)]))
    assert rings["a"].span(1, size_of(event(1))) == Span("a", 1, 3, [event(2), event(3)])
    assert rings["a"].span(3, 1) == Span("a", 3, 9, [event(4)])
    assert rings["a"].span(12) == Span("a", 9, 9, [])


@pytest.mark.parametrize(
    "span",
    [
        Span("a", 3, 2),
        Span("a", 1, 5, [event(1)]),
        Span("a", 1, 5, [event(6)]),
        Span("a", 1, 5, [event(3), event(2)]),
        Span("a", 1, 5, [event(3, "b")]),
    ],
)
def test_malformed_spans_are_recognised(span):
    assert not span.is_well_formed()
