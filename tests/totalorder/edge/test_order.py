import pytest

from totalorder.edge.core.events import Place
from totalorder.edge.core.order import OrderQueue, fanout


@pytest.mark.parametrize(("members", "peers"), [(1, 0), (2, 1), (16, 15), (100, 17), (500, 19), (10_000, 23)])
def test_fanout_is_the_papers(members, peers):
    assert fanout(members) == peers


def test_a_young_key_holds_back_a_stable_key_with_the_same_time():
    queue = OrderQueue(hold=2)
    queue.add((5, 2), age=2)
    queue.add((5, 1))
    queue.tick()
    assert queue.release() == []
    queue.tick()
    assert queue.release() == [((5, 1), False), ((5, 2), False)]


def test_a_key_whose_turn_has_passed_is_late_at_once_even_at_a_barrier():
    queue = OrderQueue(hold=2, last=(5, 2))
    queue.add((5, 1))
    queue.add((6, 1), age=2)
    assert queue.release(barrier=(0, 0)) == [((5, 1), True)]
    assert queue.release(barrier=(6, 1)) == [((6, 1), False)]


def test_a_key_added_twice_keeps_the_greater_age():
    queue = OrderQueue(hold=3)
    for age in (1, 3, 0):
        queue.add((1, 1), age)
    assert queue.release() == [((1, 1), False)]
    assert not queue


def test_the_text_of_a_place_sorts_like_the_place():
    places = [Place(9, 2**62, 1), Place(10, 9, 100), Place(10, 10, 9), Place(10, 10, 10)]
    assert [Place.parse(text) for text in sorted(map(str, places))] == places
