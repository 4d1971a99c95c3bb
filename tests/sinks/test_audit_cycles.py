"""A cycle is found exactly when a topological sort fails."""

from collections.abc import Callable
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from unittest.mock import patch

from hypothesis import given, settings, strategies as st

from totalorder.sinks.audit import cycles
from totalorder.sinks.audit.cycles import CycleFinder, CycleLink, find_circle

Received = dict[str, list[str]]
received = st.dictionaries(
    st.sampled_from("rstuv"), st.lists(st.sampled_from("abcdefgh"), unique=True, max_size=6), max_size=5
)


def has_circle(received: Received) -> bool:
    """The reference implementation: the standard library's topological sort."""
    graph: TopologicalSorter[str] = TopologicalSorter()
    for events in received.values():
        for earlier, later in pairwise(events):
            graph.add(later, earlier)
    try:
        graph.prepare()
    except CycleError:
        return True
    return False


def found_on_disk(received: Received) -> list[CycleLink]:
    function = CycleFinder()
    with patch.object(cycles, "IN_MEMORY", 1), patch.object(cycles, "find_circle", side_effect=AssertionError):
        for subscriber, events in {"first": ["y", "z"], **received}.items():
            for event in events:
                function.eval({"subscriber": subscriber, "event": event})
                assert len(function._rows) <= 1
        return list(function.terminate())


@settings(deadline=None)
@given(received, st.sampled_from([find_circle, found_on_disk]))
def test_cycle_is_found_if_one_exists(received: Received, find: Callable[[Received], list[CycleLink]]) -> None:
    circle = find(received)
    assert bool(circle) == has_circle(received)
    for link, following in zip(circle, [*circle[1:], *circle[:1]], strict=True):
        events = received[link.subscriber]
        assert events.index(link.earlier) < events.index(link.later)
        assert link.later == following.earlier


def test_cycle_lists_only_the_events_where_the_subscriber_changes() -> None:
    circle = {"r": ["a", "w", "x", "b"], "s": ["b", "y", "c"], "t": ["c", "z", "a"]}
    assert sorted(find_circle(circle)) == [("r", "a", "b"), ("s", "b", "c"), ("t", "c", "a")]
    assert sorted(find_circle({"r": ["a", "w", "x", "b"], "s": ["b", "a"]})) == [("r", "a", "b"), ("s", "b", "a")]


def test_cycle_search_works_as_a_table_function() -> None:
    function = CycleFinder()
    for subscriber, event in (("r", "a"), ("r", "b"), ("s", "b"), ("s", "a")):
        function.eval({"subscriber": subscriber, "event": event})  # type: ignore[arg-type]
    assert sorted(function.terminate()) == [("r", "a", "b"), ("s", "b", "a")]
